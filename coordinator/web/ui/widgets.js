// The parts that all pages share: badges, cards, tables, and the states of loading, failure and emptiness.

/** @import {Child} from "./dom.js" */

import { ApiError, address, answer, get, search, sleep } from "./api.js";
import { fill, h, icon } from "./dom.js";
import { age, capitalized, grouped } from "./format.js";

/** How long an update may take before the page warns that it is out of date. */
const SILENCE_MS = 8000;

/** Each tone has its own shape, so that colour is never the only signal. */
const TONES = {
  good: "M3 8.5l3.5 3.5L13 4.5",
  bad: "M4 4l8 8M12 4l-8 8",
  warning: "M8 3v6M8 12.5v.5",
  busy: "M5 3.5l7 4.5-7 4.5z",
  neutral: "M4 8h8",
};

/** @type {[keyof typeof TONES, string][]} */
const WORDS = [
  ["good", "match passed done ok ready fixed verified"],
  ["bad", "diverged failed new failing lost quarantined damaged"],
  ["warning", "unreplayable inconclusive error flaky warning cut"],
  ["busy", "running recording"],
];

/**
 * Returns the address of a page.
 * @type {typeof address}
 */
export const page = (parts, parameters) => `#/${address(parts, parameters)}`;

/**
 * Opens a page, or loads it again if it is the current one.
 * @param {string} hash
 */
export function navigate(hash) {
  const oldURL = location.href;
  if (location.hash === hash) dispatchEvent(new HashChangeEvent("hashchange", { oldURL, newURL: oldURL }));
  else location.hash = hash;
}

/** @param {string} word */
export const toneOf = (word) => WORDS.find(([, words]) => words.split(" ").includes(word))?.[0] ?? "neutral";

/** @type {(word: string, label?: string) => HTMLElement} */
export const badge = (word, label = capitalized(word)) => h(`span.badge.${toneOf(word)}`, null, toneIcon(word), label);

/** @param {string} word */
export const toneIcon = (word) => icon(TONES[toneOf(word)]);

/** @param {number} unixMs */
export const time = (unixMs) =>
  h("time", { "data-unix-ms": unixMs, title: new Date(unixMs).toLocaleString() }, age(unixMs));

/** @type {(...parts: Child[]) => HTMLElement} */
export const facts = (...parts) => h("p.facts", null, ...parts.map((part) => (part ? h("span", null, part) : null)));

/** @type {(title: Child, aside: Child, ...body: Child[]) => HTMLElement} */
export const card = (title, aside, ...body) =>
  h("section.card", null, h("header", null, h("h2", null, title), h("div.aside", null, aside)), ...body);

/** @type {(title: string, ...hint: Child[]) => HTMLElement} */
export const empty = (title, ...hint) => h("div.empty", null, h("strong", null, title), h("p", null, ...hint));

/** @type {(text?: string) => HTMLElement} */
export const loading = (text = "Loading…") => h("p.loading", { role: "status" }, text);

/** @type {(...text: Child[]) => HTMLElement} */
export const note = (...text) => h("p.note", null, icon(TONES.warning), h("span", null, ...text));

/** @type {(error: unknown, retry?: () => unknown) => HTMLElement} */
export function failure(error, retry) {
  const text = h("span", null, capitalized(error instanceof Error ? error.message : String(error)));
  return h("p.failure", { role: "alert" }, icon(TONES.bad), text, retry && h("button", { click: retry }, "Try again"));
}

/**
 * Creates the heading of a page, and names the browser's tab.
 * @param {string} title
 * @param {{parents?: [string, string][], status?: Child, below?: Child}} [parts]
 */
export function heading(title, { parents = [], status, below } = {}) {
  document.title = `${title} · Heddle`;
  const links = parents.map(([text, href]) => h("a", { href }, text));
  const trail = links.length > 0 && h("nav.trail", { "aria-label": "Breadcrumb" }, links);
  return h("div.heading", null, trail, h("div.title", null, h("h1", null, title), status), below);
}

/**
 * Creates a table. A column's title may be followed by classes, as in `Time.number.minor`.
 * @param {string[]} columns
 * @param {Child[][]} rows
 */
export function table(columns, rows) {
  const parts = columns.map((column) => column.split("."));
  const cell = (/** @type {string} */ tag, /** @type {number} */ at) => [tag, ...(parts[at] ?? []).slice(1)].join(".");
  const head = parts.map(([title], at) => h(cell("th", at), { scope: "col" }, title));
  const row = (/** @type {Child[]} */ cells) => h("tr", null, ...cells.map((one, at) => h(cell("td", at), null, one)));
  return h("table", null, h("thead", null, h("tr", null, head)), h("tbody", null, rows.map(row)));
}

/** @type {(rows: [string, Child][]) => HTMLElement} */
export function properties(rows) {
  const present = rows.filter(([, value]) => value);
  return h("dl", null, ...present.map(([name, value]) => [h("dt", null, name), h("dd", null, value)]));
}

/**
 * Creates the links to the previous and the next page of a list.
 * @param {{offset: number, rows: number, total: number}} position
 * @param {(offset: number | null) => string} href
 */
export function pager({ offset, rows, total }, href) {
  if (offset === 0 && total <= rows) return null;
  const range = offset < total ? `${grouped(offset + 1)} to ${grouped(Math.min(total, offset + rows))}` : "None";
  return h(
    "footer",
    null,
    h("span", null, `${range} of ${grouped(total)}`),
    offset > 0 && h("a.button", { href: href(offset > rows ? offset - rows : null) }, "Previous"),
    offset + rows < total && h("a.button", { href: href(offset + rows) }, "Next"),
  );
}

/**
 * Shows a command line with a button that copies it.
 * @param {string} command
 */
export function copyable(command) {
  const code = h("code", null, command);
  const button = h("button", { click: copy, "aria-live": "polite" }, "Copy");
  async function copy() {
    try {
      await navigator.clipboard.writeText(command);
      button.textContent = "Copied";
    } catch {
      // A page that is served without TLS has no clipboard, unless it is on localhost.
      getSelection()?.selectAllChildren(code);
      button.textContent = document.execCommand("copy") ? "Copied" : "Press Ctrl-C";
    }
    await sleep(2000);
    button.textContent = "Copy";
  }
  return h("div.command", null, code, button);
}

/** Only a coordinator serves the page with TLS, and it does not know where the user keeps the credentials. */
export const tlsHint = () =>
  location.protocol === "https:" && facts("Set HEDDLE_TLS to the directory of your credentials first.");

/**
 * Returns an element that shows the reply to `path`, and keeps it current.
 * @template T
 * @param {string} path
 * @param {AbortSignal} signal
 * @param {(reply: T) => Child} render
 * @param {(reply: T) => number | null} [interval] The milliseconds until the next request, or null for none.
 */
export function live(path, signal, render, interval = () => null) {
  const [problem, content] = [h("div"), h("div.stack", null, loading())];
  let shown = "";
  let newest = 0;
  async function refresh() {
    const own = ++newest;
    /** @type {number | null} */
    let delay = 0;
    while (delay !== null && own === newest && !signal.aborted) {
      const started = performance.now();
      const silence = "the coordinator has not answered for several seconds; this is the last known state";
      const warning = setTimeout(() => shown && own === newest && fill(problem, failure(silence)), SILENCE_MS);
      try {
        const reply = await get(path, signal).finally(() => clearTimeout(warning));
        if (own !== newest) return;
        if (JSON.stringify(reply) !== shown) fill(content, render(reply));
        shown = JSON.stringify(reply);
        fill(problem);
        delay = interval(reply);
      } catch (error) {
        if (signal.aborted || own !== newest) return;
        const isPassing = error instanceof ApiError && (error.status === 0 || error.status === 503);
        if (!shown) fill(content);
        fill(problem, failure(shown && isPassing ? `${error.message}; this is the last known state` : error, refresh));
        delay = isPassing ? 3000 : null;
      }
      // A slow reply lengthens the pause, so that open pages cannot overload the coordinator.
      await sleep(Math.max(delay ?? 0, Math.min(4 * (performance.now() - started), 30_000)));
      while (document.hidden && !signal.aborted) await sleep(250);
    }
  }
  refresh();
  return Object.assign(h("div.live", null, problem, content), { refresh });
}

/**
 * Returns an element that shows the results of a search as they arrive, with a button that stops the search.
 * @template T
 * @param {string} path
 * @param {AbortSignal} signal
 * @param {{results: (items: T[]) => Child, none: () => Child, progress: (searched: number) => string,
 *   next?: (cursor: string) => string}} parts
 */
export function searching(path, signal, { results, none, progress, next }) {
  const [notes, content, stop] = [h("div"), h("div"), new AbortController()];
  const status = loading("Searching…");
  const footer = h("footer", null, status, h("button", { click: () => stop.abort() }, "Stop"));
  /** @type {{items: T[], searched: number, cursor?: string, isDrawn: boolean, notes: number}} */
  const state = { items: [], searched: 0, isDrawn: true, notes: 0 };
  function draw() {
    if (!state.isDrawn) fill(content, results(state.items));
    state.isDrawn = true;
  }
  search(path, AbortSignal.any([signal, stop.signal]), (/** @type {import("./types.js").Step<T>} */ step) => {
    if (step.item) {
      state.items.push(step.item);
      state.isDrawn = false;
      requestAnimationFrame(draw);
    }
    if (step.note && ++state.notes <= 5) notes.append(note(step.note));
    else if (step.note) notes.lastChild?.replaceWith(note(`There are ${grouped(state.notes - 4)} more such notes.`));
    if (step.searched) status.textContent = `${progress(step.searched)}…`;
    state.searched = step.searched ?? state.searched;
    state.cursor = step.next ?? state.cursor;
  }).then(
    () => {
      draw();
      if (state.items.length === 0) fill(content, none());
      if (state.cursor && next) fill(footer, h("a.button", { href: next(state.cursor) }, "Older"));
      else footer.remove();
    },
    (error) => {
      const stopped = note(`You stopped the search, so this list is incomplete. ${progress(state.searched)}.`);
      footer.replaceWith(stop.signal.aborted ? stopped : failure(error));
    },
  );
  return h("div.search", null, notes, content, footer);
}

/**
 * Returns an element that shows the answer to a slow question. Until that arrives, it shows the progress and a button
 * that stops the work.
 * @template T
 * @param {string} path
 * @param {AbortSignal} signal
 * @param {{doing: string, render: (answer: T) => Child, delayMs?: number}} parts A delay spares the cluster a question
 *   that the user replaces at once.
 */
export function asking(path, signal, { doing, render, delayMs = 0 }) {
  const element = h("div");
  async function ask() {
    const [stop, started, notes] = [new AbortController(), performance.now(), h("div")];
    const [elapsed, bar] = [h("span.muted"), h("progress", { hidden: true, "aria-label": doing })];
    const button = h("button", { click: () => stop.abort() }, "Stop");
    fill(element, notes, h("div.body.title.asking", null, loading(`${doing}…`), bar, elapsed, button));
    const timer = setInterval(() => fill(elapsed, `${Math.round((performance.now() - started) / 1000)} s`), 1000);
    try {
      await sleep(delayMs, signal);
      const reply = await answer(path, AbortSignal.any([signal, stop.signal]), (step) => {
        if (step.note) notes.append(note(capitalized(step.note)));
        if (step.progress) Object.assign(bar, { hidden: false, value: step.progress });
      });
      fill(element, render(reply), notes);
    } catch (error) {
      const stopped = h("div.body.title.spread", null, "Stopped.", h("button", { click: ask }, "Start again"));
      if (!signal.aborted) fill(element, stop.signal.aborted ? stopped : failure(error, ask));
    } finally {
      clearInterval(timer);
    }
  }
  ask();
  return element;
}
