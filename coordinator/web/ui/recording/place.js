// The selected view, moment and range of a recording. They are stored in the page's URL, so that they can be shared.

import { page } from "../widgets.js";

/**
 * `from` and `to` are the visible guest times in nanoseconds. `at` is the icount of the selected moment, and `after` and
 * `before` are those of the selected range. `memory` is the memory to show, and `write` the memory to search.
 * `frame` is the number of a frame in the backtrace, or a source line. `watch` has the expressions to show there.
 * `tasks` is 1 or 0 to show or hide the lanes of tasks, and `list` is the icount at which to list them. `diff` asks for a
 * comparison. The other keys are the fields of a search, and the icount from which it lists hits.
 * @typedef {"from" | "to" | "at" | "cpu" | "memory" | "write" | "after" | "before"
 *   | "frame" | "watch" | "tasks" | "list" | "diff"
 *   | "question" | "name" | "print" | "if" | "process" | "start" | "until" | "last" | "backtrace" | "since"} Key
 * @typedef {Partial<Record<Key, string | number | null>>} Changes
 */

export class Place {
  /** Brings the moment into view. */
  revealMoment = () => {};
  /** @type {Set<{keys: Key[], run: () => void}>} */
  #watchers = new Set();
  #values;
  #timer = 0;
  /** The keys and the time of the last change. */
  #last = { keys: "", ms: 0 };

  /**
   * @param {string} id The recording's id.
   * @param {number} end The recording's last icount.
   * @param {import("../types.js").Context} context
   */
  constructor(id, end, context) {
    this.id = id;
    this.end = end;
    this.context = context;
    this.#values = Object.fromEntries(context.query);
    context.signal.addEventListener("abort", () => clearTimeout(this.#timer));
  }

  /** @param {Key} key */
  text(key) {
    return this.#values[key] || null;
  }

  /** @param {Key} key */
  number(key) {
    return this.parse(this.text(key) ?? "");
  }

  /**
   * Parses a number such as `1,500`, `1.5G`, `end` or `end-1M`. Returns null for other text.
   * @param {string} text
   */
  parse(text) {
    const compact = text.replace(/[\s,_]/g, "");
    if (compact === "end") return this.end;
    const [, fromEnd, digits, unit = ""] = /^(end-)?(\d+(?:\.\d+(?=\D))?)([kMG])?$/.exec(compact) ?? [];
    const count = Math.round(Number(digits) * 1000 ** ["", "k", "M", "G"].indexOf(unit));
    const number = fromEnd ? this.end - count : count;
    return Number.isSafeInteger(number) && number >= 0 ? number : null;
  }

  /** Returns the page's address. It has the recording's id, because a name can pass to a newer recording. */
  get href() {
    return page(["recordings", this.id], this.#values);
  }

  /**
   * Changes the place. The browser's Back button undoes every change except zooming and panning. A held key makes
   * one change.
   * @param {Changes} changes
   * @param {boolean} [isByUser] False for a change that the Back button should not undo.
   */
  set(changes, isByUser = true) {
    const changed = Object.entries(changes).filter(([key, value]) => String(value ?? "") !== (this.#values[key] ?? ""));
    if (changed.length === 0) return;
    const now = { keys: changed.map(([key]) => key).join(), ms: performance.now() };
    const isRepeated = now.keys === this.#last.keys && now.ms - this.#last.ms < 250;
    const isStep = isByUser && !isRepeated && changed.some(([key]) => key !== "from" && key !== "to");
    this.#last = now;
    const replace = () => history.replaceState(null, "", this.href);
    clearTimeout(this.#timer);
    if (isStep) replace();
    for (const [key, value] of changed) this.#values[key] = String(value ?? "");
    if (isStep) history.pushState(null, "", this.href);
    // Browsers limit how often a page may change its address.
    else this.#timer = setTimeout(replace, 100);
    for (const { keys, run } of this.#watchers) if (changed.some(([key]) => keys.some((own) => own === key))) run();
  }

  /**
   * @param {number} icount
   * @param {string | number | null} [cpu] The default is the CPU that runs there.
   */
  select(icount, cpu = null) {
    this.set({ at: icount, write: null, cpu, frame: null });
  }

  /**
   * Selects a moment from another part of the page, and shows the source of `line` there.
   * @param {number} icount
   * @param {number | null} [cpu]
   * @param {{file: string | null, line: number | null} | null} [line]
   */
  goTo(icount, cpu = null, line = null) {
    this.set({ at: icount, write: null, cpu, frame: line?.file && line.line ? `${line.file}:${line.line}` : null });
    this.revealMoment();
  }

  /**
   * Calls `show` now, and whenever one of `keys` changes. Its signal aborts at the next call.
   * @param {Key[]} keys
   * @param {(signal: AbortSignal) => void} show
   * @param {AbortSignal} [until] Ends the watch.
   */
  watch(keys, show, until = this.context.signal) {
    let current = new AbortController();
    const run = () => {
      current.abort();
      current = new AbortController();
      show(AbortSignal.any([current.signal, until]));
    };
    const watcher = { keys, run };
    this.#watchers.add(watcher);
    until.addEventListener("abort", () => this.#watchers.delete(watcher));
    run();
  }
}
