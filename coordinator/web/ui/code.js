// Shows the guest's code: functions, source lines, backtraces and disassembly.

/** @import {Frame, State} from "./types.js" */

import { h } from "./dom.js";
import { empty, note, table } from "./widgets.js";

/** @param {Frame} frame */
export const sourceLine = ({ file, line }) =>
  file !== null && h("code.muted", null, line === null ? file : `${file}:${line}`);

/** @param {Frame} frame */
export const functionName = (frame) =>
  h("code.name", null, `${frame.function ?? "unknown function"}${frame.module ? ` [${frame.module}]` : ""}`);

/** @param {Frame[]} frames */
export function backtraceTable(frames) {
  const row = (/** @type {Frame} */ frame, /** @type {number} */ number) => [
    `#${number}`,
    [functionName(frame), frame.inlined && " (inlined)", frame.guessed && " (guessed)"],
    sourceLine(frame),
    h("code.muted", null, frame.pc),
  ];
  return table(["Frame.tight", "Function", "Line", "Address.minor.number"], frames.map(row));
}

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
