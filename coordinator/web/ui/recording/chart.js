// Draws the timeline: instructions against guest time, and below that one lane for each thread role or each task.

/** @import {Point, TaskLanes, Timeline} from "../types.js" */

import { h, visible } from "../dom.js";
import { guestTime, scaled } from "../format.js";
import { taskNames, turns } from "./tasks.js";

/**
 * @typedef {[number, number]} Interval
 * @typedef {object} Scene
 * @property {Timeline} data The latest reply, which may be for other times than `view`.
 * @property {Interval} view The visible times.
 * @property {TaskLanes | null} tasks
 * @property {number[]} hits The times of the search's hits.
 * @property {number} width
 * @property {Interval | null} moment The times of the selected icount. They differ if the guest is idle there.
 * @property {Interval | null} range
 * @property {Interval | null} console The times of the lines that the console shows.
 */

export const [TIME, ICOUNT, IDLE] = /** @type {const} */ ([0, 1, 2]);
export const CURVE = { top: 22, bottom: 172 };
export const OVERVIEW_HEIGHT = 30;
const LANES_TOP = 198;
const ROW = 15;
const ROLE_GAP = 8;
const TASK_ROW = 17;
const TASK_LANES_MAX = 24;
const TASK_COLOURS = 7;
const LETTER_PIXELS = 6.5;
const CLASSES = { checkpoint: "checkpoints", async: "async", other: "other" };

/**
 * Returns the left and the right edge of the plot.
 * @type {(width: number) => Interval}
 */
export const edges = (width) => [width < 600 ? 76 : 148, width - 12];

/**
 * Reads one coordinate of the curve where another one first reaches `value`.
 * @type {(points: Point[], known: 0 | 1, value: number, wanted: 0 | 1 | 2) => number}
 */
export function interpolate(points, known, value, wanted) {
  const index = points.findIndex((point) => point[known] >= value);
  const [left, right] = [points[index - 1], points.at(index)];
  if (!left || !right) return right?.[wanted] ?? 0;
  return left[wanted] + ((value - left[known]) / (right[known] - left[known])) * (right[wanted] - left[wanted]);
}

/**
 * Returns at most about `count` round numbers in an interval, and their distance.
 * @type {(interval: Interval, count: number) => {values: number[], step: number}}
 */
function ticks([low, high], count) {
  const rough = Math.max((high - low) / count, 1);
  const power = 10 ** Math.floor(Math.log10(rough));
  const step = power * ([1, 2, 5].find((factor) => power * factor >= rough) ?? 10);
  const [first, last] = [Math.ceil(low / step), Math.floor(high / step)];
  return { values: Array.from({ length: last - first + 1 }, (_, index) => (first + index) * step), step };
}

/** @type {(from: Interval, to: Interval) => (value: number) => number} */
const scale = (from, to) => (value) => to[0] + ((value - from[0]) / (from[1] - from[0] || 1)) * (to[1] - to[0]);

/** @type {(name: string, parts: string[]) => Element} */
const path = (name, parts) => h(`path.${name}`, { d: parts.join("") });

/** @type {(name: string, x: number, y: number, text: string) => Element} */
const label = (name, x, y, text) => h(`text.${name}`, { x, y }, text);

/** @type {(x: Interval, y: Interval) => string} */
const box = ([left, right], [top, bottom]) => `M${left} ${top}H${Math.max(right, left + 1)}V${bottom}H${left}z`;

/**
 * Returns the part of the curve between two times.
 * @type {(points: Point[], view: Interval) => Point[]}
 */
function clipped(points, [from, to]) {
  /** @type {(ns: number) => Point} */
  const at = (ns) => [ns, interpolate(points, TIME, ns, ICOUNT), interpolate(points, TIME, ns, IDLE)];
  return [at(from), ...points.filter(([ns]) => ns > from && ns < to), at(to)];
}

/**
 * Shades the times during which the guest is mostly idle.
 * @type {(points: Point[], x: (ns: number) => number, y: Interval) => Element}
 */
function idleBands(points, x, y) {
  const bands = points.slice(1).map((point, index) => {
    const [ns, , idle] = points[index] ?? point;
    const isIdle = point[IDLE] - idle > (point[TIME] - ns) / 2;
    return isIdle ? `M${x(ns)} ${y[0]}H${x(point[TIME])}V${y[1]}H${x(ns)}z` : "";
  });
  return path("idle", bands);
}

/** @type {(points: Point[], x: (ns: number) => number, y: (icount: number) => number) => Element} */
const curve = (points, x, y) =>
  path(
    "curve",
    points.map(([ns, icount], index) => `${index ? "L" : "M"}${x(ns).toFixed(1)} ${y(icount).toFixed(1)}`),
  );

/** @type {(scene: Scene, x: (ns: number) => number) => Element[]} */
function lanes({ data, view, width }, x) {
  const [left, right] = edges(width);
  const time = scale([0, data.columns], [data.from_ns, data.to_ns + 1]);
  const most = Math.max(...data.lanes.flatMap((lane) => lane.counts), 2);
  return data.lanes.flatMap((lane, row) => {
    const top = LANES_TOP + row * ROW + (row < 3 ? 0 : ROLE_GAP);
    const marks = lane.counts.map((count, column) => {
      const ns = time(column);
      if (count === 0 || ns < view[0] || ns > view[1]) return "";
      const height = 5 + ((ROW - 7) * Math.log(count)) / Math.log(most);
      return `M${x(ns).toFixed(1)} ${top + ROW - 1}v${-height.toFixed(1)}`;
    });
    const role = lane.role === "vcpu" ? "vCPU" : lane.role;
    const name = width < 600 ? `${lane.role === "vcpu" ? role : "I/O"} ${lane.class.slice(0, 5)}` : CLASSES[lane.class];
    return [
      path("track", [box([left, right], [top + 1, top + ROW - 1])]),
      path(`marks.${lane.role}`, marks),
      label("end", left - 8, top + 11, name),
      ...(row % 3 === 0 && width >= 600 ? [label("role", 0, top + 11, role)] : []),
    ];
  });
}

/**
 * Returns the number of the task lane at this distance from the top of the chart.
 * @param {number} y
 */
export const taskLaneAt = (y) => Math.floor((y - LANES_TOP) / TASK_ROW);

/**
 * Returns the runs of pixels at which each task has a CPU. Even the shortest turn gets a pixel.
 * @type {(scene: Scene, lanes: TaskLanes) => Map<number, Interval[]>}
 */
function taskPixels({ data, view, width }, lanes) {
  const [left, right] = edges(width);
  const time = scale([left, right], view);
  const icountAt = (/** @type {number} */ x) => Math.floor(interpolate(data.points, TIME, time(x), ICOUNT));
  /** @type {Map<number, Interval[]>} */
  const pixels = new Map();
  for (let [x, first] = [left, icountAt(left)]; x < right; x++) {
    const last = icountAt(x + 1);
    for (const { task } of turns(lanes, first, last)) {
      const runs = pixels.get(task) ?? [];
      const previous = runs.at(-1);
      if (previous && previous[1] >= x) previous[1] = x + 1;
      else runs.push([x, x + 1]);
      pixels.set(task, runs);
    }
    first = last;
  }
  return pixels;
}

/**
 * Draws a lane for each task. If there are too many, it prefers those that run longest in view.
 * @type {(scene: Scene, lanes: TaskLanes) => {parts: Element[], shown: number[], omitted: number}}
 */
function taskLanes(scene, lanes) {
  const [left, right] = edges(scene.width);
  const pixels = taskPixels(scene, lanes);
  const all = [...lanes.tasks.keys()].filter((task) => lanes.tasks[task]?.address !== "0x0");
  const length = (/** @type {number} */ task) =>
    (pixels.get(task) ?? []).reduce((sum, [from, to]) => sum + to - from, 0);
  const wanted = all.length <= TASK_LANES_MAX ? all : [...pixels.keys()].sort((a, b) => length(b) - length(a));
  const shown = wanted.slice(0, TASK_LANES_MAX).sort((a, b) => a - b);
  const names = taskNames(shown.flatMap((task) => lanes.tasks[task] ?? []));
  const letters = Math.floor((left - 8) / LETTER_PIXELS);
  const parts = shown.flatMap((task, row) => {
    const top = LANES_TOP + row * TASK_ROW;
    /** @type {Interval} */
    const rows = [top + 1, top + TASK_ROW - 2];
    const name = visible(names[row] ?? "");
    // Keep the end, which has the id or the address.
    const text = name.length > letters ? `${name.slice(0, letters >> 1)}…${name.slice(-((letters - 1) >> 1))}` : name;
    const boxes = (pixels.get(task) ?? []).map((run) => box(run, rows));
    return [
      path("track", [box([left, right], rows)]),
      path(`task-${task % TASK_COLOURS}`, boxes),
      label("end.task", left - 8, top + 12, text),
    ];
  });
  return { parts, shown, omitted: wanted.length - shown.length };
}

/**
 * Returns the contents of the main chart, its height, the task of each lane, and the number of tasks without a lane.
 * @param {Scene} scene
 */
export function chart(scene) {
  const { data, view, width, moment, range, tasks } = scene;
  const [left, right] = edges(width);
  const byTask = tasks?.tasks.length ? taskLanes(scene, tasks) : null;
  const consoleTop = LANES_TOP + (byTask ? byTask.shown.length * TASK_ROW : 6 * ROW + ROLE_GAP) + ROLE_GAP;
  const hitsTop = consoleTop + ROW;
  const height = hitsTop + (scene.hits.length > 0 ? ROW : 0) + 2;
  const points = clipped(data.points, view);
  const [low, high] = [points[0]?.[ICOUNT] ?? 0, points.at(-1)?.[ICOUNT] ?? 0];
  /** @type {Interval} */
  const icounts = high - low < 2 ? [Math.max(low - 1, 0), high + 1] : [low, high];
  const [x, y] = [scale(view, [left, right]), scale(icounts, [CURVE.bottom, CURVE.top])];
  const times = ticks(view, (right - left) / (view[1] > 1000 * (view[1] - view[0]) ? 130 : 80));
  const levels = ticks(icounts, 4);
  /** @type {(name: string, interval: Interval | null, rows: Interval) => Element | false | null} */
  const band = (name, interval, rows) =>
    interval &&
    interval[1] >= view[0] &&
    interval[0] <= view[1] &&
    path(name, [box([x(Math.max(interval[0], view[0])), x(Math.min(interval[1], view[1]))], rows)]);
  const snapshots = data.snapshots
    .filter((icount) => icount >= low && icount <= high)
    .map((icount) => `M${x(interpolate(points, ICOUNT, icount, TIME))} ${y(icount) - 5}l5 5-5 5-5-5z`);
  const hits = scene.hits
    .filter((ns) => ns >= view[0] && ns <= view[1])
    .map((ns) => `M${x(ns).toFixed(1)} ${hitsTop + 2}l4 10h-8z`);
  const hitLane = [
    path("track", [box([left, right], [hitsTop + 1, hitsTop + ROW - 2])]),
    path("hits", hits),
    label("end", left - 8, hitsTop + 11, width < 600 ? "Hits" : "hits listed"),
    width >= 600 && label("role", 0, hitsTop + 11, "Search"),
  ];
  const parts = [
    idleBands(points, x, [CURVE.top, CURVE.bottom]),
    path("grid", [
      ...times.values.map((ns) => `M${x(ns)} ${CURVE.top}V${CURVE.bottom + 4}`),
      ...levels.values.map((icount) => `M${left} ${y(icount)}H${right}`),
      `M${left} ${CURVE.bottom}H${right}`,
    ]),
    ...times.values.map((ns) => {
      const anchor = x(ns) > right - 30 ? "end" : x(ns) < left + 30 ? "start" : "middle";
      return label(anchor, Math.min(x(ns), right), CURVE.bottom + 17, guestTime(ns, times.step, view[1]));
    }),
    ...levels.values.map((icount) => label("end", left - 8, y(icount) + 4, scaled(icount, levels.step, high))),
    width >= 600 && label("role", 0, 9, "Instructions"),
    width >= 600 && label("role", 0, CURVE.bottom + 17, "Guest time"),
    curve(points, x, y),
    path("snapshot", snapshots),
    ...(byTask?.parts ?? lanes(scene, x)),
    path("track", [box([left, right], [consoleTop + 4, hitsTop - 4])]),
    label("end", left - 8, consoleTop + 11, width < 600 ? "Console" : "lines shown"),
    width >= 600 && label("role", 0, consoleTop + 11, "Console"),
    band("lines", scene.console, [consoleTop + 4, hitsTop - 4]),
    ...(scene.hits.length > 0 ? hitLane : []),
    band("range", range, [CURVE.top, height - 2]),
    band("moment", moment, [CURVE.top - 8, height - 2]),
  ];
  return { parts, height, shown: byTask?.shown ?? [], omitted: byTask?.omitted ?? 0 };
}

/**
 * Returns the contents of the strip that shows where the visible times lie in the whole recording.
 * @type {(whole: Timeline, view: Interval, width: number) => Element[]}
 */
export function overview(whole, view, width) {
  const x = scale([0, whole.end_ns], edges(width));
  const y = scale([whole.first_icount, whole.last_icount], [OVERVIEW_HEIGHT - 4, 4]);
  /** @type {Interval} */
  const rows = [1, OVERVIEW_HEIGHT - 1];
  return [
    label("end", edges(width)[0] - 8, 19, width < 600 ? "All" : "whole recording"),
    path("track", [box(edges(width), rows)]),
    curve(whole.points, x, y),
    path("range", [box([x(view[0]), x(view[1])], rows)]),
  ];
}
