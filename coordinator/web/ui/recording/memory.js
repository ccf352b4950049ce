// Guest memory at the selected moment. A click on a value finds the write that put it there.

/** @import {Hit, Memory, State} from "../types.js" */
/** @import {Place} from "./place.js" */

import { address } from "../api.js";
import { functionName, sourceLine, valueList } from "../code.js";
import { fill, h } from "../dom.js";
import { counted, grouped } from "../format.js";
import { asking, card, empty, facts, failure } from "../widgets.js";
import { form } from "./fields.js";

const ROW_BYTES = 16;

/**
 * `onLeave` is called when the user goes to the moment of a write.
 * @type {(place: Place, state: State, signal: AbortSignal, onLeave: () => void) => HTMLElement}
 */
export function memoryCard(place, state, signal, onLeave) {
  const attributes = { "aria-label": "Variable or address", placeholder: "Variable or address", spellcheck: "false" };
  const input = /** @type {HTMLInputElement} */ (
    h("input", { ...attributes, value: place.text("memory"), "data-key": "memory" })
  );
  const controls = form(() => place.set({ memory: input.value.trim(), write: null }), input);
  const { memory, memory_error } = state;
  if (!memory) return card("Memory", controls, failure(memory_error));

  const [values, sizes, result] = [h("div.body.dump"), h("div.legend"), h("div")];
  const length = memory.bytes.length / 2;
  const chosen = Number(place.text("write")?.split(":")[1]);
  let size =
    [chosen, memory.word_bytes, 4, 2].find((bytes) => [1, 2, 4, 8].includes(bytes) && length % bytes === 0) ?? 1;
  /** @param {number} bytes */
  function showValues(bytes) {
    size = bytes;
    /** @param {number} other */
    const choice = (other) =>
      h("button", { click: () => showValues(other), "aria-pressed": String(other === size) }, String(other));
    fill(sizes, h("span.facts", null, "Bytes per value"), [1, 2, 4, 8].map(choice));
    if (memory) fill(values, rows(place, memory, size));
  }
  /** @param {Hit} hit */
  function goTo({ icount, cpu }) {
    // The same memory stays in view, although the stack pointer is another one there.
    place.set({
      at: icount,
      cpu,
      write: null,
      frame: null,
      memory: place.text("memory") ?? `${memory?.address}:${length}`,
    });
    onLeave();
  }
  place.watch(
    ["write"],
    (searching) => {
      showValues(size);
      fill(result, lastWrite(place, state.icount, searching, goTo));
    },
    signal,
  );
  const title = facts(place.text("memory") ?? "The stack", counted(length, "byte"));
  return card(
    "Memory",
    controls,
    h("div.body.title.spread", null, title, sizes),
    h("div.scroll", null, values),
    result,
  );
}

/** @type {(place: Place, memory: Memory, size: number) => HTMLElement[]} */
function rows(place, memory, size) {
  const bytes = memory.bytes.match(/../g) ?? [];
  const at = (/** @type {number} */ offset) => `0x${(BigInt(memory.address) + BigInt(offset)).toString(16)}`;
  /** @type {(from: number, length: number, step: number) => number[]} */
  const offsets = (from, length, step) =>
    Array.from({ length: Math.ceil(Math.min(length, bytes.length - from) / step) }, (_, index) => from + index * step);
  /** @param {number} offset */
  function value(offset) {
    const own = bytes.slice(offset, offset + size);
    const write = `${at(offset)}:${own.length}`;
    const attributes = {
      click: () => place.set({ write }),
      title: `Find the last write to ${write}`,
      "aria-pressed": String(write === place.text("write")),
      "data-key": write,
    };
    return h("button.word", attributes, (memory.is_big_endian ? own : own.reverse()).join(""));
  }
  /** @param {string} digits */
  const character = (digits) => String.fromCharCode(Number.parseInt(digits, 16)).replace(/[^ -~]/, ".");
  return offsets(0, bytes.length, ROW_BYTES).map((offset) =>
    h(
      "div.line",
      null,
      h("span.muted", null, at(offset)),
      h("span.words", null, offsets(offset, ROW_BYTES, size).map(value)),
      size > 1 && h("span.muted.minor", null, ...bytes.slice(offset, offset + ROW_BYTES).map(character)),
    ),
  );
}

/** @type {(place: Place, at: number, signal: AbortSignal, goTo: (hit: Hit) => void) => HTMLElement} */
function lastWrite(place, at, signal, goTo) {
  const memory = place.text("write");
  if (memory === null) return h("p.body.facts", null, "Click a value to find its last write.");
  /** @param {Hit | null} hit */
  function render(hit) {
    const elsewhere = "The value may have been loaded at power-on, or written through another address.";
    if (!hit) return empty("No earlier write to this virtual address was found", elsewhere);
    const writer = hit.kind === "device-write" ? "A device" : hit.cpu === null ? "Something" : `CPU ${hit.cpu}`;
    const bytes = counted(hit.bytes ?? 0, "byte");
    const what = hit.value === null ? bytes : [h("code.name", null, hit.value), ` (${bytes})`];
    return h(
      "div.body.stack",
      null,
      h("p", null, `${writer} wrote `, what, " to ", h("code", null, hit.address), hit.text && ` (${hit.text})`),
      hit.at && h("p.title", null, hit.at.function && functionName(hit.at), sourceLine(hit.at), facts(hit.at.pc)),
      hit.values.length > 0 && valueList(hit),
      h(
        "div.title",
        null,
        h("button.primary", { click: () => goTo(hit) }, `Go to instruction ${grouped(hit.icount)}`),
        facts(`${counted(at - hit.icount, "instruction")} earlier`),
      ),
    );
  }
  const path = address(["recordings", place.id, "last-write"], { memory, at });
  const search = asking(path, signal, { doing: "Searching backwards", render });
  return h("section.write", null, h("h3", null, `Last write to ${memory}`), search);
}
