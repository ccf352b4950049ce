// Searches the recordings by selector and console text.

/** @import {Context, Recording} from "../types.js" */

import { address } from "../api.js";
import { h } from "../dom.js";
import { capitalized, compact, counted, grouped, withoutColours } from "../format.js";
import { labels, lastReplay, outcome, verification } from "../results.js";
import { empty, heading, navigate, page, searching, table, time } from "../widgets.js";

/** @param {Context} context */
export function recordings({ query, signal, command }) {
  const asked = { selector: query.get("selector") ?? "", console: query.get("console") ?? "" };
  const isFiltered = asked.selector !== "" || asked.console !== "" || query.has("after");
  const none = () =>
    isFiltered
      ? empty(
          `No ${query.has("after") ? "older " : ""}recording matches`,
          "Selectors and console text are case-sensitive.",
        )
      : empty("No recordings yet", "Make one with ", h("code", null, command("record builtin --name first")), ".");
  const list = searching(address(["recordings"], { ...asked, after: query.get("after") }), signal, {
    results: (/** @type {Recording[]} */ found) => results(found, asked.console),
    none,
    progress: (searched) => `Searched ${counted(searched, "recording")}`,
    next: (after) => page(["recordings"], { ...asked, after }),
  });
  return [heading("Recordings"), form(asked), h("section.card", null, list)];
}

/** @param {{selector: string, console: string}} asked */
function form(asked) {
  const input = (/** @type {string} */ value, /** @type {string} */ placeholder) =>
    /** @type {HTMLInputElement} */ (
      h("input", { type: "search", value, placeholder, spellcheck: "false", autocapitalize: "off" })
    );
  const selector = input(asked.selector, "suite=nightly,result=diverged,age<2d");
  const printed = input(asked.console, "Kernel panic");
  /** @param {Event} event */
  function submit(event) {
    event.preventDefault();
    navigate(page(["recordings"], { selector: selector.value.trim(), console: printed.value }));
  }
  const fields = [
    h("label.field", null, "Selector or name", selector),
    h("label.field", null, "Console text", printed),
  ];
  return h("form.query", { submit, role: "search" }, fields, h("button.primary", null, "Search"));
}

/** @type {(recordings: Recording[], wanted: string) => HTMLElement} */
function results(recordings, wanted) {
  const row = (/** @type {Recording} */ recording) => {
    const { id, name, console_hit: hit, failure, committed_icount } = recording;
    const pieces = withoutColours(hit?.text ?? "").split(wanted);
    const line = pieces.map((piece, at) => [at > 0 && h("mark", null, wanted), piece]);
    return [
      [
        h("a.name", { href: page(["recordings", id]) }, name),
        failure && h("p.muted", null, capitalized(failure)),
        labels(recording),
        hit && h("pre", { title: `Printed at instruction ${grouped(hit.icount)}` }, line),
      ],
      outcome(recording),
      verification(recording),
      lastReplay(recording),
      h("span", { title: grouped(committed_icount) }, compact(committed_icount)),
      time(recording.created_unix_ms),
    ];
  };
  const columns = [
    "Recording.wide",
    "Outcome.tight",
    "Verification.tight",
    "Last replay.tight",
    "Instructions.number.minor",
    "Made.number",
  ];
  return table(columns, recordings.map(row));
}
