// The local variables at the selected moment, and the values of the user's expressions.

/** @import {NamedValue, State, Variables} from "../types.js" */
/** @import {Place} from "./place.js" */

import { address } from "../api.js";
import { valueText } from "../code.js";
import { fill, h } from "../dom.js";
import { asking, failure } from "../widgets.js";
import { form } from "./fields.js";

/**
 * All frames before `frame` must have been inlined into it.
 * @type {(place: Place, state: State, frame: number, signal: AbortSignal) => HTMLElement}
 */
export function variables(place, { icount }, frame, signal) {
  const attributes = {
    "aria-label": "Expressions",
    placeholder: "Expressions, such as lock->count",
    spellcheck: "false",
  };
  const input = /** @type {HTMLInputElement} */ (h("input", { ...attributes, "data-key": "watch" }));
  const body = h("div");
  /** @param {NamedValue} value */
  const row = (value) => [h("dt", null, h("code", null, value.name)), h("dd", null, h("code", null, valueText(value)))];
  /** @param {Variables} reply */
  const render = ({ locals, printed, error }) => [
    error !== null && failure(error),
    printed.length > 0 && h("dl.variables.printed", null, ...printed.map(row)),
    locals.length > 0
      ? h("dl.variables.scroll.compact", null, ...locals.map(row))
      : h("p.body.facts", null, "No parameter or local variable is in scope here."),
  ];
  /** @param {AbortSignal} current */
  function show(current) {
    input.value = place.text("watch") ?? "";
    const parameters = { at: icount, cpu: place.number("cpu"), frame, print: place.text("watch") };
    const path = address(["recordings", place.id, "variables"], parameters);
    fill(body, asking(path, current, { doing: "Reading the variables", render }));
  }
  place.watch(["watch"], show, signal);
  const controls = form(() => place.set({ watch: input.value.trim() }), input);
  return h("section.part", null, h("header", null, h("h3", null, "Variables"), controls), body);
}
