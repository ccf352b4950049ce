// Shows tests against their recent runs, and their failures by message.

/** @import {FailureGroup, Run, Test, TestGrid} from "./types.js" */

import { h } from "./dom.js";
import { counted, grouped } from "./format.js";
import { withLabel } from "./results.js";
import { badge, facts, page, time, toneIcon, toneOf } from "./widgets.js";

/** @param {Run} run */
const wordOf = (run) => (run.is_recording ? "recording" : (run.outcome ?? "unknown"));

/** @param {Run} run */
function cell(run) {
  const word = wordOf(run);
  const text = `${run.name}, ${new Date(run.created_unix_ms).toLocaleString()}: ${word}`;
  const attributes = {
    href: page(["recordings", run.id]),
    "aria-label": text,
    title: run.message ? `${text}\n${run.message}` : text,
  };
  return h(`a.cell.${toneOf(word)}`, attributes, toneIcon(word));
}

/** @param {Test} test */
function row({ name, term, status, runs, has_older_runs }) {
  const href = withLabel(...term);
  const counts = [...Map.groupBy(runs, wordOf)].sort().map(([word, own]) => `${grouped(own.length)} ${word}`);
  const latest = runs[0] && time(runs[0].created_unix_ms);
  return h(
    "li.test",
    null,
    badge(status),
    h("div", null, h(href ? "a.name" : "span.name", { href }, name), facts(counts.join(", "), latest)),
    h(
      "div.cells",
      null,
      has_older_runs && h("a.muted", { href, title: "Older runs" }, "…"),
      runs.toReversed().map(cell),
    ),
  );
}

/** @type {(tests: Test[], grid: TestGrid) => HTMLElement[]} */
export function testGrid(tests, { scanned }) {
  const limit =
    scanned && ` The tests are those of the newest ${grouped(scanned)} recordings, and as many failed ones.`;
  const meaning =
    "Each cell is a stored run, the newest last. The counts are not failure rates, because --repeat and --keep fail delete most passing runs.";
  return [h("ul.list.dense", null, tests.map(row)), h("p.body.facts.caption", null, meaning, limit || null)];
}

/** @param {FailureGroup[]} groups */
export function failureList(groups) {
  /** @param {FailureGroup} group */
  function item({ latest, runs, varies, tests }) {
    const links = Object.entries(tests).map(([name, id]) => h("a", { href: page(["recordings", id]) }, name));
    return h(
      "li",
      null,
      h("code.message", null, latest.message ?? "No message"),
      facts(counted(runs, "run") + (varies ? ", whose numbers differ" : ""), time(latest.created_unix_ms), ...links),
    );
  }
  return h("ul.list", null, groups.map(item));
}
