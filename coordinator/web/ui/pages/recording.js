// One recording: its timeline and the machine at any moment, its properties, and the history of its replays.

/** @import {Child} from "../dom.js" */
/** @import {Context, Recording, Result} from "../types.js" */

import { address } from "../api.js";
import { fill, h } from "../dom.js";
import { counted, grouped, size } from "../format.js";
import { ConsoleView } from "../recording/console.js";
import { diffCard } from "../recording/diff.js";
import { flameGraph } from "../recording/flame-graph.js";
import { moment } from "../recording/moment.js";
import { Place } from "../recording/place.js";
import { searchCard } from "../recording/search.js";
import { taskListCard } from "../recording/task-list.js";
import { timeline } from "../recording/timeline.js";
import { labels, lastReplay, outcome, resultDetail, verification } from "../results.js";
import {
  badge,
  card,
  copyable,
  empty,
  facts,
  heading,
  live,
  page,
  properties,
  searching,
  table,
  time,
  tlsHint,
} from "../widgets.js";

/** The length up to which a failed run is explained without a request. That takes a dozen replays. */
const SHORT_RUN_INSTRUCTIONS = 1_000_000_000;

/** @param {Context} context */
export function recording(context) {
  const interval = (/** @type {Recording} */ reply) => (reply.state === "recording" ? 3000 : null);
  /** @type {HTMLElement | undefined} */
  let history;
  /** @param {Recording} reply */
  function show(reply) {
    history ??= searching(address(["recordings", reply.id, "history"]), context.signal, {
      results: historyTable,
      none: () => empty("No replay is listed", "Results expire after the coordinator's --keep-days."),
      progress: (searched) => `Searched ${grouped(searched)} of the batches`,
    });
    return render(reply, history, context);
  }
  document.title = "Recording · Heddle";
  return live(address(["recordings", ...context.path]), context.signal, show, interval);
}

/**
 * Returns the parts of the page that look inside the recording, and connects them.
 * @type {(recording: Recording, context: Context) => Child}
 */
function inside({ id, state, outcome, committed_events, committed_icount }, context) {
  if (state === "recording") {
    return card("Timeline", null, empty("The guest is still running", "The timeline appears when the recording ends."));
  }
  if (committed_events === 0) return card("Timeline", null, empty("The recording has no events"));
  const place = new Place(id, committed_icount, context);
  const [output, selected, events] = [new ConsoleView(place), moment(place), h("div")];
  /** @type {import("../recording/timeline.js").TimelineView | undefined} */
  let chart;
  /** @type {number[]} */
  let hits = [];
  place.revealMoment = () => {
    const { top } = selected.card.getBoundingClientRect();
    if (top < 0 || top > innerHeight / 2) selected.card.scrollIntoView();
  };
  const flames = flameGraph(place, (icounts) => chart?.zoomTo(icounts));
  const top = timeline(place, (view) => {
    chart = view;
    view.onFlames = () => {
      flames.querySelector("input")?.focus({ preventScroll: true });
      flames.scrollIntoView();
    };
    view.onView = (icounts) => output.showRange(icounts);
    output.onScroll = (icounts) => view.markConsole(icounts);
    output.showRange(view.visibleIcounts);
    view.markHits(hits);
    fill(events, view.events);
  });
  const search = searchCard(place, (icounts) => {
    hits = icounts;
    chart?.markHits(hits);
  });
  const middle = h("div.columns.beside", null, selected.card, h("div.stack", null, search, output.element, events));
  const hasFailed = outcome === "failed";
  const isExplained = hasFailed && committed_icount <= SHORT_RUN_INSTRUCTIONS;
  const tasks = taskListCard(place, isExplained);
  const parts = [top, middle, selected.details];
  if (hasFailed) return [h("div.columns.halves", null, tasks, diffCard(place, isExplained)), ...parts, flames];
  return [...parts, tasks, flames];
}

/** @type {(recording: Recording, history: HTMLElement, context: Context) => Child} */
function render(recording, history, context) {
  const { command } = context;
  const { id, archived, proved_by, proved_unix_ms } = recording;
  const top = heading(recording.name, {
    parents: [["Recordings", page(["recordings"])]],
    status: [outcome(recording), verification(recording)].flat(),
    below: [
      recording.failure && h("code.message", null, recording.failure),
      facts(h("code", null, id), time(recording.created_unix_ms)),
      labels(recording),
    ],
  });
  const details = properties([
    ["Unreplayable", recording.unreplayable_reason],
    ["Damage", recording.archive_damage],
    ["Emulator", h("code", null, recording.build)],
    ["Instructions", grouped(recording.committed_icount)],
    ["Log", `${counted(recording.committed_events, "event")} in ${size(recording.bytes_stored)}`],
    ["Snapshots", grouped(recording.snapshots)],
    ["Archive", archived && (archived.is_here ? "Archived, and still on the replicas" : "Only in the archive")],
    ["Last replay", lastReplay(recording)],
    ["Last match", proved_unix_ms !== undefined && [time(proved_unix_ms), " on ", h("code", null, proved_by)]],
  ]);
  const commands = [`replay ${id.slice(0, 8)}`, `debug ${id.slice(0, 8)} --at end`].map((words) =>
    copyable(command(words)),
  );
  const right = [
    card("Details", null, details),
    card("Commands", null, h("div.body.stack", null, commands, tlsHint())),
  ];
  const bottom = h("div.columns", null, card("Verification history", null, history), h("div.stack", null, right));
  return [top, h("div.stack", null, inside(recording, context)), bottom];
}

/** @param {Result[]} results */
function historyTable(results) {
  const row = (/** @type {Result} */ result) => {
    const { job, batch, verdict, against, ended_unix_ms } = result;
    const source = batch
      ? h("a", { href: page(["batches", batch]) }, batch)
      : job.startsWith("verify-")
        ? "verification"
        : job;
    return [
      badge(verdict),
      [h("div", null, resultDetail(result)), facts(source, h("code", null, against))],
      time(ended_unix_ms),
    ];
  };
  const newestFirst = results.toSorted((a, b) => b.ended_unix_ms - a.ended_unix_ms);
  return table(["Verdict.tight", "Replay.wide", "Ended.number"], newestFirst.map(row));
}
