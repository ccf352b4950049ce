// Shows batches, findings, results and recordings in lists.

/** @import {Batch, Finding, Recording, RecordingLink, Result} from "./types.js" */

import { h } from "./dom.js";
import { capitalized, counted, duration, grouped, withoutColours } from "./format.js";
import { badge, facts, page, time, toneOf } from "./widgets.js";

/** @param {RecordingLink} recording */
export const recordingLink = ({ id, name, exists }) =>
  exists
    ? h("a", { href: page(["recordings", id]) }, name)
    : h("span.muted", { title: "Deleted, or in the trash" }, name);

/** @param {Batch} batch */
export function batchTitle({ name, kind, selector }) {
  if (name.startsWith("policy_")) return capitalized(selector);
  return `${kind === "record" ? "Run" : capitalized(kind)} ${selector}`.trim();
}

/** @param {Batch} batch */
export function batchFacts({ name, user, against, waived, created_unix_ms: created, ended_unix_ms: ended }) {
  const candidate = against !== null && ["against ", h("code", null, against)];
  const waivers = waived.length > 0 && `waived: ${waived.join(", ")}`;
  const took = ended > 0 && duration((ended - created) / 1000);
  return facts(candidate, waivers, h("code", null, name), user && `by ${user}`, time(created), took);
}

/**
 * Returns the counts of a batch that are not zero, each with its verdict and its label.
 * @param {Batch} batch
 */
function shares({ kind, state, matched, diverged, known, failed, left }) {
  const checksNothing = kind === "index" || kind === "archive";
  const [good, bad] = kind === "record" ? ["passed", "failed"] : ["matched", "diverged"];
  /** @type {[number, string, string][]} */
  const all = [
    [diverged - known, "diverged", bad],
    [failed, "error", checksNothing ? "failed" : "without a verdict"],
    [known, "known", "with known findings"],
    [matched, "match", checksNothing ? "done" : good],
    [left, "left", state === "running" ? "left" : "not run"],
  ];
  return all.filter(([count]) => count > 0);
}

/** @param {Batch} batch */
export function progress(batch) {
  const segments = shares(batch).map(([count, word]) => {
    const segment = h(`span.${word === "left" ? "left" : toneOf(word)}`);
    segment.style.flexGrow = String(count / batch.jobs);
    return segment;
  });
  const counts = shares(batch).map(([count, word, label]) => badge(word, `${grouped(count)} ${label}`));
  return h("div.progress", null, h("div.meter", { "aria-hidden": "true" }, segments), h("div.legend", null, counts));
}

/** @param {Batch[]} batches */
export function batchList(batches) {
  const item = (/** @type {Batch} */ batch) => {
    const link = h("a.name", { href: page(["batches", batch.name]) }, batchTitle(batch));
    const title = h("div.title", null, link, batch.state !== "done" && badge(batch.state));
    return h("li.batch", null, h("div", null, title, batchFacts(batch)), progress(batch));
  };
  return h("ul.list", null, batches.map(item));
}

/** @param {Finding} finding */
export function findingTitle({ kind, instruction, differs, device, pc }) {
  const place = device ? ` (${device})` : "";
  if (instruction !== null) return differenceTitle(kind, differs, instruction) + place;
  return `${capitalized(kind)} divergence${place || (pc ? ` at pc ${pc}` : "")}`;
}

/** @type {(kind: string, names: string[], instruction: string) => string} */
export function differenceTitle(kind, names, instruction) {
  if (kind !== "state") return `${capitalized(kind)} divergence${instruction && ` at ${instruction}`}`;
  const listed = names.slice(0, 3).join(", ") + (names.length > 3 ? ` and ${names.length - 3} more` : "");
  return `${listed || "The state"} ${names.length > 1 ? "differ" : "differs"}${instruction && ` after ${instruction}`}`;
}

/**
 * @param {Finding[]} findings
 * @param {string} [shownBatch] The batch that the page is about, which needs no link.
 */
export function findingList(findings, shownBatch) {
  const item = (/** @type {Finding} */ finding) => {
    const { batch, standing, recordings, examples, first } = finding;
    const href = first && page(["findings", batch], { recording: first[0], at: first[1] });
    const names = examples.join(", ") + (recordings > examples.length ? ", …" : "");
    const isGone = standing === "fixed" || standing === "absent";
    const count = counted(recordings, "recording") + (isGone ? " matched" : "");
    const source = h("a", { href: page(["batches", batch]) }, batch);
    const details = [
      facts(count, names, batch !== shownBatch && [isGone && "accepted in ", source]),
      standing === "absent" && facts("This does not show a fix, because the fault was in another emulator."),
    ];
    return h(
      "li.finding",
      null,
      badge(standing),
      h("div", null, h("a.name", { href }, findingTitle(finding)), details),
    );
  };
  const groups = findings.flatMap((finding) => {
    const members = findings.filter((other) => other.operation !== null && other.operation === finding.operation);
    if (members.length < 2) return [item(finding)];
    const title = h("div.title", null, h("code", null, finding.operation), facts(counted(members.length, "finding")));
    return members[0] === finding ? [h("li", null, title, h("ul.list", null, members.map(item)))] : [];
  });
  return h("ul.list", null, groups);
}

/** @param {Result} result */
export function resultDetail({ job, detail, console, has_divergence }) {
  if (has_divergence) return h("a", { href: page(["findings", job]) }, detail);
  if (!console) return detail;
  return h("details", null, h("summary", null, detail), h("pre", null, withoutColours(console)));
}

/**
 * Shows the outcome of a run with the word of `heddle get recordings`.
 * @param {Recording} recording
 */
export function outcome({ state, outcome }) {
  if (state === "recording") return badge("recording");
  return [badge(outcome ?? "unknown"), state === "cut" && badge("cut")];
}

/**
 * Shows whether a recording replays. Only a problem has a colour, because green would look like a passed run.
 * @param {Recording} recording
 */
export function verification({ verified, archive_damage }) {
  if (archive_damage) return badge("damaged", "Damaged in the archive");
  if (verified === "unreplayable") return badge(verified);
  return h("span.muted", null, verified === "yes" ? "Verified" : "Not verified");
}

/** @param {Recording} recording */
export const lastReplay = ({ result }) =>
  result === "match" ? h("span.muted", null, "Match") : result && badge(result);

/**
 * Returns the address of the recordings with a label, or null if no selector can express its value.
 * @type {(key: string, value: string) => string | null}
 */
export const withLabel = (key, value) =>
  /^[^,\s]([^,]*[^,\s])?$/.test(value) ? page(["recordings"], { selector: `${key}=${value}` }) : null;

/** @param {Recording} recording */
export function labels(recording) {
  const link = (/** @type {[string, string]} */ [key, value]) => {
    const href = withLabel(key, value) ?? page(["recordings"], { selector: key });
    return h("a.label", { href }, value ? `${key}=${value}` : key);
  };
  const all = Object.entries(recording.labels);
  return all.length > 0 && h("div.labels", null, all.map(link));
}
