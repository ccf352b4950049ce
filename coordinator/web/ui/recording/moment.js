// The machine at the selected moment: its backtrace, code and registers.

/** @import {State} from "../types.js" */
/** @import {Place} from "./place.js" */

import { address } from "../api.js";
import { backtraceTable, listing, needsReplayer, withoutSymbols } from "../code.js";
import { fill, h } from "../dom.js";
import { grouped, guestTime } from "../format.js";
import { asking, card, copyable, empty, facts, note } from "../widgets.js";
import { form, icountField } from "./fields.js";
import { memoryCard } from "./memory.js";
import { taskText } from "./tasks.js";

/**
 * Returns the card of the moment, and the element that holds the cards of its memory and registers.
 * @param {Place} place
 */
export function moment(place) {
  const [body, details, field] = [h("div"), h("div.columns.halves"), icountField(place, "Instruction")];
  const { session, command } = place.context;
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

  place.watch(["at", "cpu", "memory"], (signal) => {
    const at = place.number("at");
    field.write(at);
    // The old values stay in view while the new ones load, so that the page does not jump.
    details.classList.add("stale");
    if (at === null) {
      const end = h("button.link", { click: () => place.select(place.end) }, "go to the end");
      fill(details);
      const invalid =
        place.text("at") && note(`The address has "${place.text("at")}" in place of a number of instructions.`);
      return fill(body, invalid, empty("No moment is selected", "Click the timeline or a console line, or ", end, "."));
    }
    const debug = h("div.body", null, copyable(command(`debug ${place.id.slice(0, 8)} --at ${at}`)));
    if (!session.is_replayer) return fill(body, needsReplayer("The machine's state"), debug);
    /** @param {State} state */
    function render(state) {
      fill(
        details,
        memoryCard(place, state, signal, () => field.input.focus()),
        registersCard(place, state),
      );
      details.classList.remove("stale");
      const stack = state.backtrace.length > 0 ? backtraceTable(state.backtrace) : withoutSymbols(place.id, command);
      return [summary(place, state), h("div.scroll.compact", null, stack), listing(state)];
    }
    const parameters = { at, cpu: place.number("cpu"), memory: place.text("memory") };
    const path = address(["recordings", place.id, "state"], parameters);
    fill(body, asking(path, signal, { doing: `Replaying to instruction ${grouped(at)}`, render, delayMs: 150 }), debug);
  });
  return { card: card("Moment", controls, body), details };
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
