// The machine at the selected moment: its source, variables, backtrace, code and registers.

/** @import {Frame, State, StepEnd} from "../types.js" */
/** @import {Place} from "./place.js" */

import { address } from "../api.js";
import { backtraceTable, listing, needsReplayer, withoutSymbols } from "../code.js";
import { fill, h } from "../dom.js";
import { grouped, guestTime } from "../format.js";
import { asking, card, copyable, empty, facts, note } from "../widgets.js";
import { form, icountField } from "./fields.js";
import { memoryCard } from "./memory.js";
import { SourceView } from "./source.js";
import { taskText } from "./tasks.js";
import { variables } from "./variables.js";

/** @type {[direction: string, text: string, help: string][]} */
const LINE_STEPS = [
  ["back", "Previous line", "Go back to the start of this line or, from there, of the previous one"],
  ["next", "Next line", "Go to the next line of this thread, and step over calls"],
  ["into", "Into call", "Like Next line, but stop in a called function"],
];

/**
 * Returns the card of the moment, and the element that holds the cards of its memory and registers.
 * @param {Place} place
 */
export function moment(place) {
  const [status, body, details] = [h("div.status"), h("div"), h("div.columns.halves")];
  const field = icountField(place, "Instruction");
  const { session, command } = place.context;
  const parts = { source: new SourceView(place), stepper: new LineStepper(place) };
  /** @type {(text: string, name: string, distance: number) => HTMLElement} */
  function step(text, name, distance) {
    const click = () => place.select(Math.min(Math.max((place.number("at") ?? 0) + distance, 0), place.end));
    return h("button", { type: "button", click, "aria-label": name, title: name }, text);
  }
  function go() {
    const icount = field.read();
    if (icount !== null) place.select(icount);
  }
  const controls = form(go, step("‹", "Previous instruction", -1), field.input, step("›", "Next instruction", 1));
  const debug = h("div.body");

  place.watch(["at", "cpu", "memory"], (signal) => {
    const at = place.number("at");
    field.write(at);
    parts.stepper.element.hidden = at === null || !session.is_replayer;
    fill(debug, at !== null && copyable(command(`debug ${place.id.slice(0, 8)} --at ${at}`)));
    // The old values stay in view while the new ones load, so that the page does not jump.
    for (const part of [body, details]) part.classList.add("stale");
    if (at === null) {
      const end = h("button.link", { click: () => place.select(place.end) }, "go to the end");
      for (const part of [body, details]) fill(part);
      const invalid =
        place.text("at") && note(`The address has "${place.text("at")}" in place of a number of instructions.`);
      return fill(
        status,
        invalid,
        empty("No moment is selected", "Click the timeline or a console line, or ", end, "."),
      );
    }
    if (!session.is_replayer) return fill(status, needsReplayer("The machine's state"));
    /** @param {State} state */
    function render(state) {
      fill(
        details,
        memoryCard(place, state, signal, () => field.input.focus()),
        registersCard(place, state),
      );
      const stack = state.backtrace.length > 0 ? h("div") : withoutSymbols(place.id, command);
      fill(body, summary(place, state), stack, listing(state));
      if (state.backtrace.length > 0) showFrames(stack, { place, state, signal, ...parts });
      for (const part of [body, details]) part.classList.remove("stale");
      return null;
    }
    const parameters = { at, cpu: place.number("cpu"), memory: place.text("memory") };
    const path = address(["recordings", place.id, "state"], parameters);
    fill(status, asking(path, signal, { doing: `Replaying to instruction ${grouped(at)}`, render, delayMs: 150 }));
  });
  return { card: card("Moment", controls, parts.stepper.element, status, body, debug), details };
}

/** The buttons that step by line. */
class LineStepper {
  /** The number of the frame in which to step. */
  frame = 0;
  #status = h("div.status");
  #running = new AbortController();
  /** Whether the moment is changing because a step has ended, so that the step's notes must stay. */
  #isArriving = false;
  /**
   * The direction of the running step, and those of the clicks since its start.
   * @type {string[]}
   */
  #queue = [];
  #place;

  /** @param {Place} place */
  constructor(place) {
    this.#place = place;
    const buttons = LINE_STEPS.map(([direction, text, title]) =>
      h("button", { click: () => this.step(direction), title }, text),
    );
    this.element = h("div", null, h("div.inline.toolbar", null, buttons), this.#status);
    place.watch(["at", "cpu"], () => {
      this.frame = 0;
      if (this.#isArriving) return;
      this.#running.abort();
      this.#queue = [];
      fill(this.#status);
    });
  }

  /** @param {string} direction */
  step(direction) {
    // A step that has failed or was stopped has no progress any more.
    if (!this.#status.querySelector(".asking")) this.#queue = [];
    if (this.#queue.push(direction) === 1) this.#start(direction);
  }

  /** @param {string} direction */
  #start(direction) {
    const place = this.#place;
    this.#running = new AbortController();
    /** @param {StepEnd | null} end */
    const render = (end) => {
      if (!end)
        return note(`This thread runs no ${direction === "back" ? "earlier" : "later"} line in these functions.`);
      this.#isArriving = true;
      place.set({ at: end.icount, cpu: end.cpu, frame: end.frame || null, write: null });
      this.#isArriving = false;
      this.frame = end.frame;
      this.#queue.shift();
      // The next step would hide a doubt about this one.
      if (this.#queue[0] && !this.#status.querySelector(".note")) this.#start(this.#queue[0]);
      return null;
    };
    const parameters = { at: place.number("at"), cpu: place.number("cpu"), frame: this.frame, direction };
    const path = address(["recordings", place.id, "step"], parameters);
    const signal = AbortSignal.any([this.#running.signal, place.context.signal]);
    fill(this.#status, asking(path, signal, { doing: "Stepping", render }));
  }
}

/**
 * Fills `parent` with the source and the variables of the chosen frame, and the backtrace.
 * @param {HTMLElement} parent
 * @param {{place: Place, state: State, signal: AbortSignal, source: SourceView, stepper: LineStepper}} parts
 */
function showFrames(parent, { place, state, signal, source, stepper }) {
  const { backtrace } = state;
  const [above, values, stack] = [h("div"), h("div"), h("div.scroll.compact")];
  fill(parent, above, source.element, values, h("section.part", null, stack));
  /** @param {AbortSignal} current */
  function show(current) {
    if (signal.aborted) return;
    const { number, file, line } = chosenFrame(place, backtrace);
    stepper.frame = Math.max(number, 0);
    fill(above, number < 0 && note("This line is not in the backtrace at this moment."));
    if (file !== null && line !== null) source.show(file, line, current);
    else fill(source.element);
    const back = h("button.link", { click: () => stepper.step("back") }, "go to the start of this line");
    const hasVariables = backtrace.slice(0, stepper.frame).every((frame) => frame.inlined);
    const hint = h("p.body.facts", null, "To see this function's variables, ", back, ".");
    fill(values, hasVariables ? variables(place, state, stepper.frame, current) : hint);
    fill(
      stack,
      backtraceTable(backtrace, (other) => place.set({ frame: other || null }), number),
    );
  }
  place.watch(["frame"], show, signal);
}

/**
 * Returns the frame that the address names. Its number is -1 for a line that the backtrace lacks.
 * @type {(place: Place, backtrace: Frame[]) => {number: number, file: string | null, line: number | null}}
 */
function chosenFrame(place, backtrace) {
  const [, file, digits] = /^(.+):(\d+)$/.exec(place.text("frame") ?? "") ?? [];
  if (file !== undefined) {
    const line = Number(digits);
    return { number: backtrace.findIndex((frame) => frame.file === file && frame.line === line), file, line };
  }
  const number = Math.min(place.number("frame") ?? 0, backtrace.length - 1);
  return { number, file: backtrace[number]?.file ?? null, line: backtrace[number]?.line ?? null };
}

/** @type {(place: Place, state: State) => HTMLElement} */
function summary(place, { icount, pc, task, mode, clock_ns, cpu, cpus }) {
  const choice = (/** @type {number} */ other) =>
    h("button", { click: () => place.set({ cpu: other }), "aria-pressed": String(other === cpu) }, `CPU ${other}`);
  return h(
    "div.body.title.spread",
    null,
    facts(
      `After ${grouped(icount)} instructions`,
      clock_ns !== null && `clock ${guestTime(clock_ns, 1)}`,
      task && taskText(task),
      mode && `${mode} mode`,
      h("code", null, `pc ${pc}`),
    ),
    cpus > 1 && h("div.legend", null, ...Array.from({ length: cpus }, (_, other) => choice(other))),
  );
}

/** @type {(place: Place, state: State) => HTMLElement} */
function registersCard(place, { registers }) {
  /** @param {[string, string]} register */
  const item = ([name, value]) =>
    h(
      "div.register",
      null,
      h("code.muted", null, name),
      h("button.word", { click: () => place.set({ memory: value, write: null }), "data-key": name }, value),
    );
  const list = h("div.scroll", null, h("div.body.registers", null, registers.map(item)));
  return card("Registers", "Click one to see the memory there", list);
}
