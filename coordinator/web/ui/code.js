// Shows the guest's code: functions, source lines, backtraces and disassembly.

/** @import {Frame, NamedValue, State} from "./types.js" */

import { h } from "./dom.js";
import { empty, note, table } from "./widgets.js";

/**
 * Shows a source line. With `isShort`, the directory appears only under the pointer.
 * @type {(frame: Pick<Frame, "file" | "line">, isShort?: boolean) => HTMLElement | false}
 */
export function sourceLine({ file, line }, isShort = false) {
  if (file === null) return false;
  const shown = isShort ? file.replace(/.*[/\\]/, "") : file;
  return h("code.muted", { title: isShort && file }, line === null ? shown : `${shown}:${line}`);
}

/** @param {Pick<Frame, "function" | "module">} frame */
export const functionName = (frame) =>
  h("code.name", null, `${frame.function ?? "unknown function"}${frame.module ? ` [${frame.module}]` : ""}`);

/**
 * Lists frames. With `choose`, each is a button, and the table is narrow.
 * @type {(frames: Frame[], choose?: (number: number) => void, chosen?: number) => HTMLElement}
 */
export function backtraceTable(frames, choose, chosen) {
  /** @type {(frame: Frame, number: number) => import("./dom.js").Child[]} */
  function row(frame, number) {
    const attributes = { click: () => choose?.(number), "data-key": number, "aria-current": String(number === chosen) };
    const name = choose ? h("button.link", attributes, functionName(frame)) : functionName(frame);
    return [
      `#${number}`,
      [name, frame.inlined && " (inlined)", frame.guessed && " (guessed)"],
      sourceLine(frame, choose !== undefined),
      h("code.muted", null, frame.pc),
    ];
  }
  return table(["Frame.tight", "Function", "Line", "Address.minor.number"], frames.map(row));
}

/** @param {NamedValue} value */
export const valueText = ({ text, detail }) => (detail === null ? text : `${text} <${detail}>`);

/** @type {(id: string, command: (words: string) => string) => HTMLElement} */
export function withoutSymbols(id, command) {
  const attach = h("code", null, command(`symbols ${id.slice(0, 8)} --add FILE`));
  return empty("No symbols describe this code", "Attach the guest's ELF file with ", attach, ".");
}

/** @param {string} what */
export const needsReplayer = (what) => empty("This needs the role replayer", `${what} needs a replay on a node.`);

/**
 * Lists the instructions around the program counter, and marks the one that runs next.
 * @param {State} state
 */
export function listing({ code, pc }) {
  if (code.length === 0) return note(`The instruction at ${pc} cannot be read.`);
  /** @param {State["code"][number]} instruction */
  const row = ({ address, text, is_next }) =>
    h("div.line", { "aria-current": is_next && "true" }, h("span.muted", null, address), h("span", null, text));
  return h("div.listing", null, code.map(row));
}

/** @type {(hit: {values: [string, string][], details: Record<string, string>}) => HTMLElement} */
export const valueList = ({ values, details }) =>
  h(
    "div.values",
    null,
    values.map(([name, value]) =>
      h(
        "code",
        null,
        h("span.muted", null, `${name} = `),
        value,
        Object.hasOwn(details, name) && ` <${details[name]}>`,
      ),
    ),
  );
