// Lets the user zoom and pan the timeline, and select a moment or a range on it.

/** @import {TaskLanes, Timeline} from "../types.js" */
/** @import {Interval} from "./chart.js" */
/** @import {Place} from "./place.js" */

import { address, answer, get, sleep } from "../api.js";
import { fill, h } from "../dom.js";
import { capitalized, counted, grouped, guestTime, percent } from "../format.js";
import { asking, card, empty, facts, failure, note, table } from "../widgets.js";
import { chart, edges, ICOUNT, IDLE, interpolate, OVERVIEW_HEIGHT, overview, TIME, taskLaneAt } from "./chart.js";
import { taskText, turns } from "./tasks.js";

/** The shortest view. An instruction takes at least a nanosecond. */
const VIEW_NS_MIN = 20;
/** The distance from which a press of the pointer is a drag instead of a click. */
const DRAG_PIXELS = 4;
const HELP =
  "Click to select a moment, drag to select a range, and scroll to zoom. Keys: + and − zoom, ← and → pan, 0 shows " +
  "everything, and Enter selects the middle.";

export class TimelineView {
  /** Called with the visible icounts after each change, or with null if the whole recording is visible. */
  onView = (/** @type {Interval | null} */ _icounts) => {};
  /** Called when the user wants to see the flame graph. */
  onFlames = () => {};
  events = h("div");
  #toFlames = h("button.link", { click: () => this.onFlames() }, "Flame graph of the range ↓");
  #chart = h("svg.chart", { tabindex: 0, role: "application", "aria-label": `Timeline. ${HELP}` });
  #strip = h("svg.chart.strip", { height: OVERVIEW_HEIGHT, "aria-hidden": "true" });
  #summary = h("div");
  #pointer = h("span.pointer");
  #problem = h("div");
  /** @type {Interval | null} */
  #moment = null;
  /** @type {Interval | null} */
  #dragged = null;
  /** @type {Interval | null} */
  #consoleIcounts = null;
  /** @type {TaskLanes | null} */
  #tasks = null;
  /**
   * The task of each lane.
   * @type {number[]}
   */
  #lanes = [];
  /** @type {number[]} */
  #hits = [];
  #omittedTasks = h("div.facts");
  #taskStatus = h("div");
  #taskButton = h("button", { click: () => this.#place.set({ tasks: this.#wantsTasks ? 0 : 1 }) }, "Tasks");
  #place;
  #whole;
  #data;

  /**
   * @param {Place} place
   * @param {Timeline} whole
   */
  constructor(place, whole) {
    this.#place = place;
    this.#whole = whole;
    this.#data = whole;
    this.#listen();
    const resizing = new ResizeObserver(() => requestAnimationFrame(() => this.#draw()));
    resizing.observe(this.#chart);
    place.context.signal.addEventListener("abort", () => resizing.disconnect());
    place.watch(["from", "to"], (signal) => this.#report(this.#showView(signal), signal));
    place.watch(["at"], (signal) => this.#report(this.#showMoment(signal), signal));
    place.watch(["tasks"], (signal) => this.#showTasks(signal));
    place.watch(["after", "before"], () => {
      this.#toFlames.hidden = place.number("after") === null && place.number("before") === null;
      this.#draw();
    });
  }

  get element() {
    /** @type {(text: string, name: string, click: () => void) => Element} */
    const button = (text, name, click) => h("button", { click, "aria-label": name, title: name }, text);
    const buttons = [
      this.#place.context.session.is_replayer && this.#taskButton,
      button("−", "Zoom out", () => this.#zoom(3)),
      button("+", "Zoom in", () => this.#zoom(1 / 3)),
      button("All", "Show the whole recording", () => this.#setView([0, Infinity])),
    ];
    const key = (/** @type {string} */ name, /** @type {string} */ text) => h(`span.key.${name}`, null, text);
    const legend = h(
      "div.legend",
      null,
      key("idle", "idle (warp)"),
      key("snapshot", "snapshot"),
      this.#toFlames,
      this.#pointer,
    );
    return card(
      "Timeline",
      [this.#summary, h("div.inline", null, buttons)],
      this.#whole.caveat && note(`${capitalized(this.#whole.caveat)}.`),
      this.#problem,
      this.#taskStatus,
      h(
        "div.body.timeline",
        null,
        this.#chart,
        this.#strip,
        this.#omittedTasks,
        legend,
        h("p.facts.minor", null, HELP),
      ),
    );
  }

  /** @param {Interval | null} icounts */
  markConsole(icounts) {
    this.#consoleIcounts = icounts;
    this.#draw();
  }

  /** @param {number[]} icounts */
  markHits(icounts) {
    this.#hits = icounts;
    this.#draw();
  }

  /** @param {Interval} icounts */
  async zoomTo(icounts) {
    const zoom = async () => {
      const [first, last] = await Promise.all(icounts.map((at) => this.#timesOf(at, this.#place.context.signal)));
      if (first && last) this.#setView([first[0], last[0]]);
      this.#chart.focus();
    };
    await this.#report(zoom(), this.#place.context.signal);
  }

  /** @returns {Interval | null} */
  get visibleIcounts() {
    const [from, to] = this.#view;
    return from === 0 && to === this.#end ? null : [this.#icountAt(from), this.#icountAt(to)];
  }

  get #wantsTasks() {
    return this.#place.context.session.is_replayer && (this.#place.text("tasks") ?? "0") !== "0";
  }

  get #end() {
    return Math.max(this.#whole.end_ns, VIEW_NS_MIN);
  }

  get #view() {
    return this.#limited([this.#place.number("from") ?? 0, this.#place.number("to") ?? Infinity]);
  }

  /** @type {(view: Interval) => Interval} */
  #limited = ([from, to]) => {
    const length = Math.round(Math.min(Math.max((to === Infinity ? this.#end : to) - from, VIEW_NS_MIN), this.#end));
    const start = Math.round(Math.max(0, Math.min(from, this.#end - length)));
    return [start, start + length];
  };

  /** @param {Interval} view */
  #setView(view) {
    const [from, to] = this.#limited(view);
    this.#place.set(to - from === this.#end ? { from: null, to: null } : { from, to });
  }

  /**
   * Zooms around a time. The default is the selected moment if that is visible, and otherwise the middle.
   * @param {number} factor
   * @param {number} [around]
   */
  #zoom(factor, around) {
    const [from, to] = this.#view;
    const selected = this.#moment?.find((ns) => ns >= from && ns <= to);
    const fixed = around ?? selected ?? (from + to) / 2;
    const limited = Math.max(factor, VIEW_NS_MIN / (to - from));
    this.#setView([fixed - (fixed - from) * limited, fixed + (to - fixed) * limited]);
  }

  /** @param {number} share */
  #pan(share) {
    const [from, to] = this.#view;
    this.#setView([from + share * (to - from), to + share * (to - from)]);
  }

  /** @param {number} ns */
  #icountAt(ns) {
    const isKnown = ns >= this.#data.from_ns && ns <= this.#data.to_ns;
    return Math.round(interpolate((isKnown ? this.#data : this.#whole).points, TIME, ns, ICOUNT));
  }

  /** @type {(icounts: Interval | null) => Interval | null} */
  #times = (icounts) => {
    const time = (/** @type {number} */ icount) => {
      const ns = interpolate(this.#data.points, ICOUNT, icount, TIME);
      const isKnown = ns > this.#data.from_ns && ns < this.#data.to_ns;
      return isKnown ? ns : interpolate(this.#whole.points, ICOUNT, icount, TIME);
    };
    return icounts && [time(icounts[0]), time(icounts[1])];
  };

  /** @type {(at: number, signal: AbortSignal) => Promise<Interval>} */
  #timesOf = (at, signal) => get(address(["recordings", this.#place.id, "time"], { at }), signal);

  /** @type {(work: Promise<void>, signal: AbortSignal) => Promise<void>} */
  #report = (work, signal) =>
    work.then(
      () => fill(this.#problem),
      (error) => (signal.aborted ? undefined : fill(this.#problem, failure(error))),
    );

  /**
   * Redraws with the known data at once, and fetches finer data when the user pauses.
   * @param {AbortSignal} signal
   */
  async #showView(signal) {
    const [from, to] = this.#view;
    const isWhole = to - from === this.#end;
    if (isWhole || from < this.#data.from_ns || to > this.#data.to_ns) this.#data = this.#whole;
    this.#draw();
    this.#chart.ariaBusy = "true";
    if (!isWhole) {
      await sleep(80, signal);
      this.#data = await answer(address(["recordings", this.#place.id, "timeline"], { from, to }), signal);
    }
    this.#chart.ariaBusy = null;
    this.#draw();
    this.#describe();
    this.onView(this.visibleIcounts);
  }

  /** @param {AbortSignal} signal */
  async #showMoment(signal) {
    const at = this.#place.number("at");
    const isFirst = !this.#chart.isConnected;
    this.#moment = this.#times(at === null ? null : [at, at]);
    this.#draw();
    if (at === null) return;
    this.#moment = await this.#timesOf(at, signal);
    const [from, to] = this.#view;
    const isHidden = this.#moment[1] < from || this.#moment[0] > to;
    // A shared address keeps its own view.
    if (isHidden && !isFirst) this.#pan((this.#moment[0] - from) / (to - from) - 0.5);
    this.#draw();
  }

  /**
   * Fetches the lanes of tasks only on request, because they cost a replay.
   * @param {AbortSignal} signal
   */
  #showTasks(signal) {
    const isWanted = this.#wantsTasks;
    this.#taskButton.ariaPressed = String(isWanted);
    /** @param {TaskLanes | null} tasks */
    const render = (tasks) => {
      this.#tasks = tasks;
      this.#draw();
      if (tasks?.tasks.length === 0) return note("The guest never starts a task.");
      return tasks?.end
        ? note(`There are too many switches, so the lanes end at instruction ${grouped(tasks.end)}.`)
        : null;
    };
    render(null);
    const path = address(["recordings", this.#place.id, "tasks"]);
    fill(this.#taskStatus, isWanted && asking(path, signal, { doing: "Following the tasks", render }));
  }

  #draw() {
    const width = this.#chart.clientWidth;
    if (edges(width)[1] <= edges(width)[0]) return;
    const [after, before] = [this.#place.number("after"), this.#place.number("before")];
    const range = after === null && before === null ? null : this.#times([after ?? 0, before ?? this.#place.end]);
    const { parts, height, shown, omitted } = chart({
      data: this.#data,
      tasks: this.#tasks,
      // A hit follows any idle time at its icount.
      hits: this.#hits.flatMap((icount) => this.#times([icount + 1, icount + 1])?.[0] ?? []),
      view: this.#view,
      width,
      moment: this.#moment,
      range: this.#dragged ?? range,
      console: this.#times(this.#consoleIcounts),
    });
    this.#chart.setAttribute("height", String(height));
    this.#chart.replaceChildren(...parts.filter((part) => part instanceof Element));
    this.#lanes = shown;
    fill(this.#omittedTasks, omitted > 0 && `Zoom in to see the lanes of ${counted(omitted, "more task")}.`);
    this.#strip.replaceChildren(...overview(this.#whole, this.#view, width));
  }

  #describe() {
    const { from_ns, to_ns, points, events, listed } = this.#data;
    const idle_ns = interpolate(points, TIME, to_ns, IDLE) - interpolate(points, TIME, from_ns, IDLE);
    const length = to_ns - from_ns;
    fill(this.#summary, facts(guestTime(length), `${percent(idle_ns, length)} idle`, counted(events, "event")));
    const rows = listed.map(({ index, ns, icount, role, text }) => [
      h("span", { title: `Event ${grouped(index)}` }, guestTime(ns, length / 1000, to_ns)),
      h("button.link", { click: () => this.#place.select(icount) }, grouped(icount)),
      role,
      h("code", null, text),
    ]);
    const list = table(["Time.number.minor", "Instruction.number", "Thread.tight", "What happened"], rows);
    const hint =
      events === 0
        ? empty("No event in view", "Here the guest only computes or sleeps.")
        : empty(`${grouped(events)} events in view`, "Zoom in to list them.");
    const aside = listed.length > 0 && listed.length < events && `the first ${listed.length} of ${grouped(events)}`;
    fill(this.events, card("Events", aside, rows.length > 0 ? h("div.scroll.compact", null, list) : hint));
  }

  /** @type {(event: MouseEvent, view: Interval) => number} */
  #timeAt = (event, [from, to]) => {
    const [left, right] = edges(this.#chart.clientWidth);
    const share = (event.clientX - this.#chart.getBoundingClientRect().left - left) / (right - left);
    return from + Math.min(Math.max(share, 0), 1) * (to - from);
  };

  #listen() {
    /** @type {PointerEvent | null} */
    let pressed = null;
    const endDrag = () => {
      [pressed, this.#dragged] = [null, null];
      this.#draw();
    };
    this.#chart.addEventListener("pointerdown", (event) => {
      pressed = event.button === 0 ? event : null;
      this.#chart.setPointerCapture(event.pointerId);
    });
    this.#chart.addEventListener("pointermove", (event) => {
      const [from, to] = this.#view;
      const ns = this.#timeAt(event, this.#view);
      const icount = this.#icountAt(ns);
      const lanes = this.#tasks;
      const running = lanes ? [...turns(lanes, icount, icount)].flatMap(({ task }) => lanes.tasks[task] ?? []) : [];
      const parts = [...running.map(taskText), guestTime(ns, (to - from) / 1000), `instruction ${grouped(icount)}`];
      fill(this.#pointer, parts.join(" · "));
      if (!pressed || (!this.#dragged && Math.abs(event.clientX - pressed.clientX) < DRAG_PIXELS)) return;
      const start = this.#timeAt(pressed, this.#view);
      this.#dragged = [Math.min(start, ns), Math.max(start, ns)];
      this.#draw();
    });
    this.#chart.addEventListener("pointerup", (event) => {
      const [after, before] = (this.#dragged ?? []).map((ns) => this.#icountAt(ns));
      if (after !== before) this.#place.set({ after, before });
      else if (pressed) this.#selectAt(event);
      endDrag();
    });
    this.#chart.addEventListener("pointercancel", endDrag);
    this.#chart.addEventListener("pointerleave", () => this.#pointer.replaceChildren());
    this.#chart.addEventListener("wheel", (event) => this.#onWheel(event), { passive: false });
    this.#chart.addEventListener("keydown", (event) => this.#onKey(event));
    const follow = (/** @type {PointerEvent} */ event) => {
      if (event.buttons !== 1) return;
      this.#strip.setPointerCapture(event.pointerId);
      const [from, to] = this.#view;
      this.#pan((this.#timeAt(event, [0, this.#end]) - from) / (to - from) - 0.5);
    };
    this.#strip.addEventListener("pointerdown", follow);
    this.#strip.addEventListener("pointermove", follow);
  }

  /**
   * Selects the moment under the pointer. In a task's lane, that is the nearest one at which the task runs.
   * @param {PointerEvent} event
   */
  #selectAt(event) {
    const [from, to] = this.#view;
    const ns = this.#timeAt(event, this.#view);
    const icount = this.#icountAt(ns);
    const task = this.#lanes[taskLaneAt(event.clientY - this.#chart.getBoundingClientRect().top)];
    const reach = ((to - from) * DRAG_PIXELS) / this.#chart.clientWidth;
    const near = this.#tasks ? [...turns(this.#tasks, this.#icountAt(ns - reach), this.#icountAt(ns + reach))] : [];
    const own = near.filter((turn) => turn.task === task);
    const [nearest] = own
      .map(({ cpu, start, end }) => ({ cpu, at: Math.min(Math.max(icount, start), end - 1) }))
      .sort((a, b) => Math.abs(a.at - icount) - Math.abs(b.at - icount));
    this.#place.select(nearest?.at ?? icount, nearest?.cpu);
  }

  /** @param {WheelEvent} event */
  #onWheel(event) {
    const isSideways = event.shiftKey || Math.abs(event.deltaX) > Math.abs(event.deltaY);
    // Where there is nothing to zoom out to, the wheel scrolls the page.
    if (!isSideways && !event.ctrlKey && event.deltaY > 0 && !this.visibleIcounts) return;
    event.preventDefault();
    if (isSideways) this.#pan((event.deltaX || event.deltaY) / 800);
    else this.#zoom(2 ** (event.deltaY / 150), this.#timeAt(event, this.#view));
  }

  /** @param {KeyboardEvent} event */
  #onKey(event) {
    const [from, to] = this.#view;
    /** @type {Record<string, () => void>} */
    const actions = {
      "+": () => this.#zoom(1 / 3),
      "=": () => this.#zoom(1 / 3),
      "-": () => this.#zoom(3),
      0: () => this.#setView([0, Infinity]),
      ArrowLeft: () => this.#pan(-0.2),
      ArrowRight: () => this.#pan(0.2),
      Enter: () => this.#place.select(this.#icountAt((from + to) / 2)),
    };
    const action = actions[event.key];
    if (!action || event.ctrlKey || event.metaKey || event.altKey) return;
    event.preventDefault();
    action();
  }
}

/**
 * Loads the timeline of the whole recording, and passes its view to `onLoad`.
 * @type {(place: Place, onLoad: (view: TimelineView) => void) => HTMLElement}
 */
export function timeline(place, onLoad) {
  const slot = h("div");
  /** @param {Timeline} whole */
  function render(whole) {
    const view = new TimelineView(place, whole);
    fill(slot, view.element);
    onLoad(view);
    return null;
  }
  const path = address(["recordings", place.id, "timeline"]);
  fill(slot, card("Timeline", null, asking(path, place.context.signal, { doing: "Reading the log", render })));
  return slot;
}
