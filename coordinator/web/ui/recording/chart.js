// Draws the timeline: instructions against guest time, and below that one lane for each thread role and each CPU.

/** @import {Point, TaskLanes, Timeline} from "../types.js" */

import { h, visible } from "../dom.js";
import { guestTime, scaled } from "../format.js";
import { taskAt, taskColours } from "./tasks.js";

/**
 * @typedef {[number, number]} Interval
 * @typedef {object} Scene
 * @property {Timeline} data The latest reply, which may be for other times than `view`.
 * @property {Interval} view The visible times.
 * @property {TaskLanes | null} tasks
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
const HEIGHT = LANES_TOP + 7 * ROW + 2 * ROLE_GAP + 2;
const TASK_ROW = 20;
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
 * Returns the CPU whose lane lies at this distance from the top of the chart.
 * @type {(tasks: TaskLanes | null, y: number) => string | undefined}
 */
export const cpuAt = (tasks, y) => Object.keys(tasks?.cpus ?? {})[Math.floor((y - HEIGHT) / TASK_ROW)];

/**
 * Draws the task that each CPU runs at each pixel, and a key for the tasks with the most pixels.
 * @type {(scene: Scene, tasks: TaskLanes) => {parts: Element[], keys: Element[]}}
 */
function taskLanes({ data, view, width }, tasks) {
  const [left, right] = edges(width);
  const time = scale([0, right - left], view);
  const icounts = Array.from({ length: right - left }, (_, pixel) =>
    Math.round(interpolate(data.points, TIME, time(pixel + 0.5), ICOUNT)),
  );
  const rowsOfTasks = Object.keys(tasks.cpus).map((cpu) => ({
    cpu,
    running: icounts.map((icount) => taskAt(tasks, cpu, icount)),
  }));
  const shown = rowsOfTasks.flatMap(({ running }) => running.flatMap((task) => task?.name ?? []));
  const colours = taskColours(tasks, shown);
  const drawn = rowsOfTasks.flatMap(({ cpu, running }, row) => {
    const top = HEIGHT + row * TASK_ROW;
    /** @type {Interval} */
    const rows = [top, top + TASK_ROW - 3];
    const parts = [path("track", [box([left, right], rows)]), label("end", left - 8, top + 12, `CPU ${cpu}`)];
    if (row === 0 && width >= 600) parts.push(label("role", 0, top + 12, "Processes"));
    let start = left;
    for (const [pixel, task] of running.entries()) {
      if (task === running[pixel + 1]) continue;
      const end = left + pixel + 1;
      if (task) parts.push(path(`task-${colours.get(task.name) ?? "other"}`, [box([start, end], rows)]));
      const letters = Math.floor((end - start - 3) / LETTER_PIXELS);
      if (task && letters >= 4) {
        const name = visible(task.name);
        const text = name.length > letters ? `${name.slice(0, letters - 1)}…` : name;
        parts.push(label("task", start + 3, top + 12, text));
      }
      start = end;
    }
    return parts;
  });
  const keys = [...colours].map(([name, colour]) => h(`span.key.task-${colour}`, null, name));
  if (shown.some((name) => !colours.has(name))) keys.push(h("span.key.task-other", null, "others"));
  return { parts: drawn, keys };
}

/**
 * Returns the contents of the main chart, its height, and the keys of its tasks.
 * @param {Scene} scene
 */
export function chart(scene) {
  const { data, view, width, moment, range, tasks } = scene;
  const height = HEIGHT + Object.keys(tasks?.cpus ?? {}).length * TASK_ROW;
  const [left, right] = edges(width);
  const processes = tasks ? taskLanes(scene, tasks) : { parts: [], keys: [] };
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
  const consoleTop = HEIGHT - ROW - 2;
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
    ...lanes(scene, x),
    path("track", [box([left, right], [consoleTop + 4, HEIGHT - 6])]),
    label("end", left - 8, consoleTop + 11, width < 600 ? "Console" : "lines shown"),
    width >= 600 && label("role", 0, consoleTop + 11, "Console"),
    band("lines", scene.console, [consoleTop + 4, HEIGHT - 6]),
    ...processes.parts,
    band("range", range, [CURVE.top, height - 2]),
    band("moment", moment, [CURVE.top - 8, height - 2]),
  ];
  return { parts, height, keys: processes.keys };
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
