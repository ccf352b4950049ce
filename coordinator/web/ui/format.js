// Formats numbers, sizes and times as text.

/** @param {number} number */
export const grouped = (number) => number.toLocaleString("en-US");

/** @param {number} number */
export const compact = (number) => number.toLocaleString("en-US", { notation: "compact", maximumSignificantDigits: 3 });

/** @type {(count: number, noun: string) => string} */
export const counted = (count, noun) => `${grouped(count)} ${noun}${count === 1 ? "" : "s"}`;

/**
 * Capitalizes the first word, unless it looks like a name or an id.
 * @param {string} text
 */
export const capitalized = (text) => text.replace(/^[a-z](?=[a-z]*([ ,;]|$))/, (letter) => letter.toUpperCase());

/** @param {number} bytes */
export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return `${(bytes / 1024 ** power).toFixed(power ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** @param {number} seconds */
export function duration(seconds) {
  if (seconds < 1) return `${Math.round(seconds * 1000)} ms`;
  if (seconds < 60) return `${seconds.toFixed(1)} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min ${Math.floor(seconds % 60)} s`;
  return `${Math.floor(seconds / 3600)} h ${Math.floor((seconds % 3600) / 60)} min`;
}

/** @param {number} unixMs */
export function age(unixMs) {
  const minutes = Math.trunc((Date.now() - unixMs) / 60_000);
  if (minutes === 0) return "just now";
  if (minutes > 0 && minutes < 60) return `${minutes} min ago`;
  if (minutes > 0 && minutes < 48 * 60) return `${Math.floor(minutes / 60)} h ago`;
  return new Date(unixMs).toLocaleDateString(undefined, { dateStyle: "medium" });
}

/**
 * Removes the colour codes and carriage returns of console output.
 * @param {string} text
 */
export const withoutColours = (text) => text.replace(/[^\P{Cc}\t\n\r]\[[\d;?]*[A-Za-z]|\r(?=\n|$)/gu, "");
