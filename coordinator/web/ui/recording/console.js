// The guest's console. It follows the timeline, and a click on a line selects the moment at which it was printed.

/** @import {ConsoleLines} from "../types.js" */
/** @import {Interval} from "./chart.js" */
/** @import {Place} from "./place.js" */

import { address } from "../api.js";
import { fill, h } from "../dom.js";
import { counted, grouped, withoutColours } from "../format.js";
import { asking, card, empty, note } from "../widgets.js";

const HELP = "Console. Press Shift and an arrow key to select the previous or the next line.";
const APPROXIMATE = "The guest wrote to several ports, so Heddle cannot tell when it printed each line.";

export class ConsoleView {
  /** Called with the icounts of the first and the last line that are scrolled into view. */
  onScroll = (/** @type {Interval} */ _icounts) => {};
  #body = h("div");
  #aside = h("span");
  element = card("Console", this.#aside, this.#body);
  #box = h("div.console", { tabindex: 0, role: "group", "aria-label": HELP });
  /**
   * The loaded lines, or null while they load.
   * @type {ConsoleLines | null}
   */
  #reply = null;
  /** @type {HTMLElement[]} */
  #rows = [];
  /** @type {Interval | null} */
  #visible = null;
  /** The icount to scroll to. */
  #anchor = 0;
  #place;

  /** @param {Place} place */
  constructor(place) {
    this.#place = place;
    this.#box.addEventListener("scroll", () => this.reportScroll());
    this.#box.addEventListener("keydown", (event) => this.#onKey(event));
    place.watch(["at"], () => this.#follow(place.number("at") ?? this.#anchor));
    this.#load({ at: this.#anchor });
  }

  /**
   * Marks the lines that were printed in the visible part of the timeline, and scrolls to them.
   * @param {Interval | null} icounts
   */
  showRange(icounts) {
    const at = this.#place.number("at");
    this.#visible = icounts;
    const isVisible = at !== null && (!icounts || (at >= icounts[0] && at <= icounts[1]));
    this.#follow(isVisible ? at : (icounts?.[0] ?? 0));
  }

  reportScroll() {
    const { scrollTop, clientHeight } = this.#box;
    const icountAt = (/** @type {number} */ y) =>
      this.#reply?.lines.at(this.#rows.findIndex((row) => row.offsetTop + row.offsetHeight > y))?.[0];
    const [first, last] = [icountAt(scrollTop), icountAt(scrollTop + clientHeight - 1)];
    if (first !== undefined && last !== undefined && !this.#reply?.is_approximate) this.onScroll([first, last]);
  }

  /** @param {{at?: number, line?: number}} around */
  #load(around) {
    const hadFocus = this.#box.contains(document.activeElement);
    this.#reply = null;
    /** @param {ConsoleLines} reply */
    const render = (reply) => {
      this.#show(reply);
      if (hadFocus && document.activeElement === document.body) this.#box.focus({ preventScroll: true });
      if (around.line !== undefined) this.#scrollTo(around.line - reply.first);
      else if (around.at === this.#anchor) this.#scrollToAnchor();
      else this.#follow(this.#anchor);
      return null;
    };
    const path = address(["recordings", this.#place.id, "console"], around);
    fill(this.#body, asking(path, this.#place.context.signal, { doing: "Reading the console", render }));
  }

  /** @param {ConsoleLines} reply */
  #show(reply) {
    const { first, total, lines, is_approximate } = reply;
    const select = (/** @type {number} */ icount) => getSelection()?.isCollapsed && this.#place.select(icount);
    this.#reply = reply;
    this.#rows = lines.map(([icount, text]) =>
      h(
        "div.line",
        is_approximate ? null : { click: () => select(icount), title: `Printed by instruction ${grouped(icount)}` },
        withoutColours(text),
      ),
    );
    const more = (/** @type {string} */ text, /** @type {number} */ line) =>
      h("button", { click: () => this.#load({ line }) }, text);
    const end = first + lines.length;
    fill(this.#box, first > 0 && more("Earlier lines", first), this.#rows, end < total && more("Later lines", end));
    const range = lines.length < total ? `${grouped(first + 1)} to ${grouped(end)} of ` : "";
    fill(this.#aside, range + counted(total, "line"));
    if (total === 0) fill(this.#body, empty("The guest printed nothing"));
    else fill(this.#body, is_approximate && note(APPROXIMATE), this.#box);
    this.#mark();
  }

  /** @param {number} icount */
  #follow(icount) {
    this.#anchor = icount;
    if (!this.#reply || this.#reply.is_approximate) return;
    const { first, total, lines } = this.#reply;
    const isEarlier = first > 0 && icount < (lines[0]?.[0] ?? 0);
    const isLater = first + lines.length < total && icount > (lines.at(-1)?.[0] ?? 0);
    if (isEarlier || isLater) return this.#load({ at: icount });
    this.#mark();
    this.#scrollToAnchor();
  }

  /** Returns the index of the last loaded line that was complete at `icount`, or -1. */
  #lineAt = (/** @type {number} */ icount) => this.#reply?.lines.findLastIndex(([own]) => own <= icount) ?? -1;

  #mark() {
    if (this.#reply?.is_approximate) return;
    const at = this.#place.number("at");
    const current = at === null ? -1 : this.#lineAt(at);
    const [from, to] = this.#visible ?? [1, 0];
    this.#reply?.lines.forEach(([icount], index) => {
      const row = this.#rows[index];
      if (row) row.ariaCurrent = index === current ? "true" : null;
      row?.classList.toggle("future", at !== null && index > current);
      row?.classList.toggle("visible", icount >= from && icount <= to);
    });
  }

  #scrollToAnchor() {
    const row = this.#rows[this.#lineAt(this.#anchor)];
    const offset = (row?.offsetTop ?? -1) - this.#box.scrollTop;
    const isShown = offset >= 0 && offset < this.#box.clientHeight - 20;
    // A line that the user has just clicked stays under the pointer.
    if (isShown && this.#anchor === this.#place.number("at")) this.reportScroll();
    else this.#scrollTo(this.#lineAt(this.#anchor));
  }

  /** @param {number} index */
  #scrollTo(index) {
    this.#box.scrollTop = (this.#rows[index]?.offsetTop ?? 0) - this.#box.clientHeight / 3;
    this.reportScroll();
  }

  /** @param {KeyboardEvent} event */
  #onKey(event) {
    if (!event.shiftKey || !["ArrowUp", "ArrowDown"].includes(event.key) || this.#reply?.is_approximate) return;
    event.preventDefault();
    const [at, lines] = [this.#place.number("at") ?? -1, this.#reply?.lines ?? []];
    const line = event.key === "ArrowUp" ? lines.findLast(([own]) => own < at) : lines.find(([own]) => own > at);
    if (line) return this.#place.select(line[0]);
    // The loaded lines end here, so load those around them.
    const { first = 0, total = 0 } = this.#reply ?? {};
    if (event.key === "ArrowUp" ? first > 0 : first + lines.length < total) this.#load({ at: Math.max(at, 0) });
  }
}
