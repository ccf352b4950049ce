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

/**
 * Formats a number in the largest unit that `largest` reaches, with enough digits to show a difference of `step`.
 * @type {(value: number, step: number, largest: number, units: string[]) => string}
 */
function inUnits(value, step, largest, units) {
  const power = Math.min(units.length - 1, Math.floor(Math.log10(Math.max(largest, 1)) / 3));
  const digits = Math.max(0, 3 * power - Math.floor(Math.log10(Math.max(step, 1))));
  const options = { minimumFractionDigits: digits, maximumFractionDigits: digits };
  return `${(value / 1000 ** power).toLocaleString("en-US", options)} ${units[power]}`.trim();
}

/** @type {(ns: number, step?: number, largest?: number) => string} */
export const guestTime = (ns, step = ns / 100, largest = ns) => inUnits(ns, step, largest, ["ns", "µs", "ms", "s"]);

/** @type {(count: number, step: number, largest: number) => string} */
export const scaled = (count, step, largest) =>
  step < 1000 ? grouped(count) : inUnits(count, step, largest, ["", "k", "M", "G"]);

/** @type {(part: number, whole: number) => string} */
export const percent = (part, whole) => `${((100 * part) / Math.max(whole, 1)).toFixed(1)}%`;

/** @param {number} unixMs */
export function age(unixMs) {
  const minutes = Math.trunc((Date.now() - unixMs) / 60_000);
  if (minutes === 0) return "just now";
  if (minutes > 0 && minutes < 60) return `${minutes} min ago`;
  if (minutes > 0 && minutes < 48 * 60) return `${Math.floor(minutes / 60)} h ago`;
  return new Date(unixMs).toLocaleDateString(undefined, { dateStyle: "medium" });
}

const ESCAPE = "\x1b";
const TERMINAL_CODES = new RegExp(`${ESCAPE}(\\[[\\d;?]*[A-Za-z]|c)|\r(?=\n|$)`, "g");

/**
 * Removes the colour codes, terminal resets and carriage returns of console output.
 * @param {string} text
 */
export const withoutColours = (text) => text.replace(TERMINAL_CODES, "");
