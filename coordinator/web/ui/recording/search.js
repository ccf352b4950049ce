// Lists calls, lines, system calls, accesses or traps, each with its values.

/** @import {Hit} from "../types.js" */
/** @import {Place} from "./place.js" */

import { address } from "../api.js";
import { functionName, needsReplayer, sourceLine, valueList } from "../code.js";
import { fill, h } from "../dom.js";
import { counted, grouped } from "../format.js";
import { asking, card, empty, facts, table } from "../widgets.js";
import { form } from "./fields.js";

/** The number of hits in a full reply. */
const HITS_MAX = 100;
/**
 * The placeholder of the name for each question.
 * @type {Record<string, string>}
 */
const QUESTIONS = {
  calls: "Function",
  line: "File:line",
  syscalls: "System calls (all)",
  writes: "Variable or address",
  reads: "Variable or address",
  traps: "",
};
const KEYS = /** @type {const} */ (["question", "name", "print", "if", "process"]);

/**
 * `onLeave` is called when the user goes to the moment of a hit.
 * @type {(place: Place, onLeave: () => void) => HTMLElement}
 */
export function searchCard(place, onLeave) {
  if (!place.context.session.is_replayer) return card("Search", null, needsReplayer("A search"));
  /** @type {(label: string, placeholder: string) => HTMLInputElement} */
  const field = (label, placeholder) =>
    /** @type {HTMLInputElement} */ (h("input", { "aria-label": label, placeholder, spellcheck: "false" }));
  const options = Object.keys(QUESTIONS).map((question) => h("option", null, question));
  const fields = {
    question: /** @type {HTMLSelectElement} */ (h("select", { "aria-label": "Question", change: explain }, options)),
    name: field("Name to search for", ""),
    print: field("Expressions to print", "Print, such as len, dev->state"),
    if: field("Condition", "If, such as retval < 0"),
    process: field("Process or task", "Process or task"),
  };
  function explain() {
    const question = fields.question.value;
    fields.name.placeholder = QUESTIONS[question] ?? "";
    fields.name.disabled = question === "traps";
    fields.name.required = question !== "syscalls";
  }
  const body = h("div");
  /** @param {Hit} hit */
  function row({ icount, cpu, at, syscall, text, value, kind, values }) {
    function click() {
      place.set({ at: icount, cpu, write: null });
      onLeave();
    }
    const code = at && (at.function ? [functionName(at), " ", sourceLine(at)] : h("code", null, at.pc));
    const detail = kind !== "call" && facts(kind, text ?? value);
    return [
      h("button.link", { click }, grouped(icount)),
      syscall ? h("code.name", null, syscall) : h("div", null, code, detail),
      valueList(values),
    ];
  }
  /** @param {Hit[]} hits */
  function render(hits) {
    const last = hits.at(-1);
    if (!last) return empty("No hits");
    // One instruction can have several hits, so the next page repeats the last one.
    const since = Math.max(last.icount, (place.number("since") ?? 0) + 1);
    const more = hits.length === HITS_MAX && h("button", { click: () => place.set({ since }) }, "Later hits");
    const list = table(["Instruction.number", "Where", "Values.wide"], hits.map(row));
    return [h("div.scroll.tall", null, list), h("div.body.title", null, facts(counted(hits.length, "hit")), more)];
  }
  place.watch([...KEYS, "since"], (signal) => {
    for (const key of KEYS) fields[key].value = place.text(key) ?? "";
    fields.question.value ||= "calls";
    explain();
    if (!place.text("question")) return fill(body);
    const parameters = {
      ...Object.fromEntries(KEYS.map((key) => [key, place.text(key)])),
      from: place.number("since"),
    };
    fill(body, asking(address(["recordings", place.id, "hits"], parameters), signal, { doing: "Searching", render }));
  });
  const submit = () =>
    place.set({ ...Object.fromEntries(KEYS.map((key) => [key, fields[key].value.trim()])), since: null });
  const controls = form(submit, Object.values(fields), h("button", null, "Find hits"));
  return card("Search", null, h("div.body.question", null, controls), body);
}
