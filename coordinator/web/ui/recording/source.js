// Shows the text around a source line, from the files that are attached to the recording.

/** @import {SourceText} from "../types.js" */
/** @import {Place} from "./place.js" */

import { address } from "../api.js";
import { fill, h } from "../dom.js";
import { counted } from "../format.js";
import { asking, empty, note } from "../widgets.js";

/** The number of lines that are drawn on each side of the chosen one. A file can have too many for a browser. */
const CONTEXT_LINES = 300;
const DOUBTS = {
  newer: "This file was saved after the guest ran, so it may differ from the one that was compiled.",
  different: "This file differs from the one that was compiled, so the marked line may be wrong.",
};

export class SourceView {
  element = h("div");
  /** @type {Map<string, SourceText>} */
  #files = new Map();
  #place;

  /** @param {Place} place */
  constructor(place) {
    this.#place = place;
  }

  /** @type {(file: string, line: number, signal: AbortSignal) => void} */
  show = (file, line, signal) => {
    const { id, context } = this.#place;
    const known = this.#files.get(file);
    if (known) return this.#draw(file, known, line, line);
    /** @param {SourceText | null} text */
    const render = (text) => {
      const attach = h("code", null, context.command(`symbols ${id.slice(0, 8)} --sources DIR`));
      if (!text) return empty(`${file} is not attached`, "Attach the guest's sources with ", attach, ".");
      this.#files.set(file, text);
      this.#draw(file, text, line, line);
      return null;
    };
    const path = address(["recordings", id, "text"], { file });
    fill(this.element, asking(path, signal, { doing: "Reading the source", render }));
  };

  /** @type {(file: string, text: SourceText, current: number, middle: number) => void} */
  #draw = (file, text, current, middle) => {
    const { lines, doubt } = text;
    const [first, last] = [Math.max(middle - CONTEXT_LINES, 1), Math.min(middle + CONTEXT_LINES, lines.length)];
    const rows = lines.slice(first - 1, last).map((line, index) => this.#row(file, first + index, line, current));
    /** @type {(title: string, line: number) => HTMLElement} */
    const more = (title, line) => h("button", { click: () => this.#draw(file, text, current, line) }, title);
    const box = h(
      "div.source",
      { tabindex: 0, role: "group", "aria-label": "Source" },
      first > 1 && more("Earlier lines", first),
      rows,
      last < lines.length && more("Later lines", last),
    );
    const warning =
      current > lines.length
        ? `The attached file has only ${counted(lines.length, "line")}, so it is not the one that was compiled.`
        : doubt && DOUBTS[doubt];
    fill(this.element, h("p.path", null, h("code.muted", null, `${file}:${current}`)), warning && note(warning), box);
    box.scrollTop = (rows[middle - first]?.offsetTop ?? 0) - box.clientHeight / 2;
  };

  /** @type {(file: string, number: number, text: string, current: number) => HTMLElement} */
  #row = (file, number, text, current) => {
    const search = { question: "line", name: `${file}:${number}` };
    const cleared = { print: null, if: null, process: null, start: null, until: null, since: null };
    const click = () => this.#place.set({ ...search, ...cleared });
    const button = h("button.word.muted", { click, tabindex: -1, title: "Search for this line" }, String(number));
    return h("div.line", { "aria-current": number === current && "true" }, button, h("span", null, text));
  };
}
