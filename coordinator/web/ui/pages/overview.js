// The overview: failed and flaky tests, the cluster's health, its batches and nodes, and recent findings.

/** @import {Context, Health, Overview, Task, TestGrid, WorkerNode} from "../types.js" */

import { h } from "../dom.js";
import { compact, counted, size } from "../format.js";
import { batchList, findingList, recordingLink } from "../results.js";
import { failureList, testGrid } from "../test-grid.js";
import { badge, card, empty, facts, heading, live, page, time, toneOf } from "../widgets.js";

/** @type {Record<string, string>} */
const LEVELS = { ok: "OK", unused: "Not used" };
/** The number of tests, and of messages, that the overview lists. */
const [TESTS_MAX, MESSAGES_MAX] = [8, 4];

/** @param {Context} context */
export function overview({ signal, command }) {
  return [
    heading("Overview"),
    live("tests?failed=true", signal, failedTests, () => 5000),
    live("health", signal, tiles, () => 5000),
    live(
      "overview",
      signal,
      (/** @type {Overview} */ reply) => columns(reply, command),
      () => 1500,
    ),
  ];
}

/** @param {TestGrid} grid */
function failedTests(grid) {
  const { tests, failures } = grid;
  /** @type {(hidden: number, text: string) => HTMLElement} */
  const link = (hidden, text) => h("a", { href: page(["tests"]) }, hidden > 0 ? `${hidden} more` : text);
  const hasUnread = grid.total > grid.page_rows;
  const none = hasUnread
    ? "The tests that failed last have passed since."
    : "No test has failed in its latest stored run.";
  return [
    card(
      "Failed and flaky tests",
      link(hasUnread ? 0 : tests.length - TESTS_MAX, "All tests"),
      tests.length > 0 ? testGrid(tests.slice(0, TESTS_MAX), grid) : h("p.body.muted", null, none),
    ),
    failures.length > 0 &&
      card(
        "Failures by message",
        failures.length > MESSAGES_MAX && link(failures.length - MESSAGES_MAX, ""),
        failureList(failures.slice(0, MESSAGES_MAX)),
      ),
  ];
}

/** @param {Health[]} parts */
function tiles(parts) {
  const tile = (/** @type {Health} */ { part, level, summary, at_unix_ms, bytes, problems }) =>
    h(
      `section.tile.${toneOf(level)}`,
      null,
      h("header", null, h("h2", null, part), badge(level, LEVELS[level])),
      facts([summary, at_unix_ms !== null && [" ", time(at_unix_ms)]], bytes !== null && bytes > 0 && size(bytes)),
      problems.map((problem) => h("p", null, problem)),
    );
  return h("div.tiles", null, parts.map(tile));
}

/** @type {(overview: Overview, command: Context["command"]) => HTMLElement} */
function columns({ running, ended, findings, has_more_findings, nodes, tasks, waiting_tasks }, command) {
  const start = ["Start one with ", h("code", null, command("replay -l KEY=VALUE")), "."];
  const hasDiverged = ended.some((batch) => batch.diverged > 0);
  const noFindings = hasDiverged
    ? "The recent failures are not divergences of a replay."
    : "A replay in a batch that differs from its recording appears here.";
  const slots = nodes.reduce((sum, node) => sum + (node.state === "ready" ? node.slots : 0), 0);
  const busy = nodes.reduce((sum, node) => sum + node.busy, 0);
  const load = `${busy} of ${counted(slots, "slot")} busy${waiting_tasks > 0 ? `, ${counted(waiting_tasks, "task")} waiting` : ""}`;
  const left = [
    card(
      "Recent findings",
      has_more_findings && "The batches below have more",
      findings.length > 0 ? findingList(findings) : empty("No recent findings", noFindings),
    ),
    running.length > 0 && card("Running batches", null, batchList(running)),
    card(
      "Recent batches",
      h("a", { href: page(["batches"]) }, "All batches"),
      ended.length > 0 ? batchList(ended) : empty("No batch has ended yet", ...start),
    ),
  ];
  const list = h(
    "ul.list",
    null,
    nodes.map((node) => nodeItem(node, tasks)),
  );
  const right = card("Nodes", load, nodes.length > 0 ? list : empty("No nodes", "Jobs wait until a node registers."));
  return h("div.columns", null, h("div.stack", null, left), right);
}

/** @type {(node: WorkerNode, tasks: Task[]) => HTMLElement} */
function nodeItem({ name, state, slots, busy, done }, tasks) {
  const own = tasks.filter((task) => task.node === name);
  const line = (/** @type {Task} */ { kind, recording, from_icount, to_icount }) => {
    const span = to_icount > from_icount && `instructions ${compact(from_icount)} to ${compact(to_icount)}`;
    return h("div.task", null, facts([`${kind} `, recording && recordingLink(recording)], span));
  };
  return h(
    "li",
    null,
    h("div.title.spread", null, h("span.name", null, name), badge(state)),
    facts(
      busy > 0 ? `${busy} of ${counted(slots, "slot")} busy` : state === "ready" && "Idle",
      `${counted(done, "task")} done`,
    ),
    own.map(line),
  );
}
