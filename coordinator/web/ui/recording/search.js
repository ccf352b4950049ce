// Lists calls, lines, system calls, accesses or traps, each with its values.

/** @import {Hit} from "../types.js" */
/** @import {Place} from "./place.js" */

import { address } from "../api.js";
import { backtraceTable, functionName, needsReplayer, sourceLine, valueList } from "../code.js";
import { fill, h } from "../dom.js";
import { counted, grouped } from "../format.js";
import { asking, card, empty, facts, note, table } from "../widgets.js";
import { form, icountField } from "./fields.js";

/** The number of hits in a full reply: one page, and the start of the next. */
const HITS_MAX = 101;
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
 * Offers the search for the code that has overwritten a return address.
 * @type {(place: Place, hit: Hit) => HTMLElement | null}
 */
function overwrittenNote(place, { overwritten, icount }) {
  if (!overwritten) return null;
  const { is_write, memory, pid } = overwritten;
  const search = { question: is_write ? "writes" : "reads", name: memory, process: pid, until: icount, last: 1 };
  const click = () => place.set({ ...search, print: null, if: null, start: null, since: null });
  return note(
    "A return address seems overwritten. ",
    h("button.link", { click }, is_write ? "Find the writer" : "Find the return"),
  );
}

/**
 * `onHits` is called with the icounts of the listed hits.
 * @type {(place: Place, onHits: (icounts: number[]) => void) => HTMLElement}
 */
export function searchCard(place, onHits) {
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
  const start = icountField(place, "Hits from");
  const until = icountField(place, "Hits before");
  const checkbox = () => /** @type {HTMLInputElement} */ (h("input", { type: "checkbox" }));
  const latestFirst = checkbox();
  const backtraces = checkbox();
  function explain() {
    const question = fields.question.value;
    fields.name.placeholder = QUESTIONS[question] ?? "";
    fields.name.disabled = question === "traps";
    backtraces.disabled = question === "traps";
    fields.name.required = question !== "syscalls";
  }
  const body = h("div");
  const isSelected = (/** @type {number} */ icount) => String(icount === place.number("at"));
  place.watch(["at"], () => {
    for (const link of body.querySelectorAll("[data-key]"))
      link.ariaCurrent = isSelected(Number(link.getAttribute("data-key")));
  });
  /**
   * @param {Hit} hit
   * @param {boolean} showsCpu
   * @param {boolean} isOpen Whether the backtrace starts expanded.
   */
  function row(hit, showsCpu, isOpen) {
    const { icount, cpu, at, related, syscall, text, value, kind, backtrace } = hit;
    const click = () => place.goTo(icount, cpu);
    const code = at && (at.function ? [functionName(at), " ", sourceLine(at, true)] : h("code", null, at.pc));
    const caller = !syscall && related && [`from ${related.function ?? related.pc} `, sourceLine(related, true)];
    const details = facts(showsCpu && `CPU ${cpu}`, ...(kind === "call" ? [caller] : [kind, text ?? value]));
    return [
      h("button.link", { click, "data-key": icount, "aria-current": isSelected(icount) }, grouped(icount)),
      h(
        "div",
        null,
        syscall ? h("code.name", null, syscall) : code,
        details,
        valueList(hit),
        overwrittenNote(place, hit),
        backtrace.length > 0 &&
          h("details", { open: isOpen }, h("summary", null, "Backtrace"), backtraceTable(backtrace)),
      ),
    ];
  }
  /** @param {Hit[]} reply */
  function render(reply) {
    const isBackward = place.text("last") !== null;
    if (isBackward) reply.sort((a, b) => b.icount - a.icount);
    const last = reply.at(-1);
    if (!last) return empty("No hits", place.text("process") && "Press Tasks on the timeline to see their names.");
    // One instruction can have several hits, so a full reply leaves its last instruction to the next page.
    const isFull = reply.length === HITS_MAX;
    const isCut = isFull && last.icount !== reply[0]?.icount;
    const hits = isCut ? reply.filter((hit) => hit.icount !== last.icount) : reply;
    const next = { since: last.icount + Number(isBackward ? isCut : !isCut) };
    const more = isFull && h("button", { click: () => place.set(next) }, isBackward ? "Earlier hits" : "Later hits");
    onHits(hits.map((hit) => hit.icount));
    const showsCpu = hits.some((hit) => hit.cpu);
    const list = table(
      ["Instruction.number", "Where, and values.wide"],
      hits.map((hit, index) => row(hit, showsCpu, index === 0 && (isBackward || hits.length === 1))),
    );
    const unmatched = [...new Set(hits.flatMap((hit) => hit.unmatched ?? []))].join(", ");
    return [
      unmatched && note(`No attached symbol file matches the code of ${unmatched}.`),
      h("div.scroll.tall", null, list),
      h("div.body.title", null, facts(counted(hits.length, "hit")), more),
    ];
  }
  place.watch([...KEYS, "start", "until", "last", "backtrace", "since"], (signal) => {
    for (const key of KEYS) fields[key].value = place.text(key) ?? "";
    fields.question.value ||= "calls";
    start.write(place.number("start"));
    until.write(place.number("until"));
    latestFirst.checked = place.text("last") !== null;
    backtraces.checked = place.text("backtrace") !== null;
    explain();
    onHits([]);
    if (!place.text("question")) return fill(body);
    const parameters = {
      ...Object.fromEntries(KEYS.map((key) => [key, place.text(key)])),
      from: (latestFirst.checked ? null : place.number("since")) ?? place.number("start"),
      before: (latestFirst.checked ? place.number("since") : null) ?? place.number("until"),
      last: String(latestFirst.checked),
      backtrace: String(backtraces.checked),
    };
    fill(body, asking(address(["recordings", place.id, "hits"], parameters), signal, { doing: "Searching", render }));
  });
  function submit() {
    const [from, before] = [start, until].map(({ input, read }) => input.value.trim() && read());
    if (from === null || before === null) return;
    place.set({
      ...Object.fromEntries(KEYS.map((key) => [key, fields[key].value.trim()])),
      start: from,
      until: before,
      last: latestFirst.checked ? 1 : null,
      backtrace: backtraces.checked && !backtraces.disabled ? 1 : null,
      since: null,
    });
  }
  const controls = form(
    submit,
    Object.values(fields),
    start.input,
    until.input,
    h("label", null, latestFirst, " Latest first"),
    h("label", null, backtraces, " Backtraces"),
    h("button", null, "Find hits"),
  );
  return card("Search", null, h("div.body.question", null, controls), body);
}
