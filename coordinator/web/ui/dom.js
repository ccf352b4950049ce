// Builds elements. A string always becomes a text node, so no name, label or console line is ever parsed as HTML.

/** @typedef {Node | string | null | undefined | false} Leaf */
/** @typedef {Leaf | (Leaf | Leaf[])[]} Child */
/** @typedef {Record<string, string | number | boolean | null | undefined | ((event: Event) => unknown)>} Attributes */

/** Characters that are invisible or that reorder the text around them, apart from tabs and line feeds. */
const HIDDEN = /[^\P{Cc}\t\n]|\p{Bidi_Control}/gu;
const SVG_TAGS = ["svg", "path", "text"];

/**
 * Creates an element such as `td.number`. An attribute whose value is a function listens for the event of that name.
 * @param {string} selector
 * @param {Attributes | null} [attributes]
 * @param {Child[]} children
 */
export function h(selector, attributes, ...children) {
  const [tag = "div", ...classes] = selector.split(".");
  const namespace = SVG_TAGS.includes(tag) ? "http://www.w3.org/2000/svg" : "http://www.w3.org/1999/xhtml";
  // The pages use only those members of an SVG element that an HTML element has too.
  const element = /** @type {HTMLElement} */ (document.createElementNS(namespace, tag));
  element.classList.add(...classes);
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (typeof value === "function") element.addEventListener(name, value);
    else if (value != null && value !== false) element.setAttribute(name, value === true ? "" : String(value));
  }
  element.append(...nodes(children));
  return element;
}

/**
 * Returns the text that an element shows for a string.
 * @param {string} text
 */
export const visible = (text) => text.replace(HIDDEN, (character) => `\\u{${character.charCodeAt(0).toString(16)}}`);

/** @param {Child[]} children */
function nodes(children) {
  const present = children.flat(2).filter((child) => child != null && child !== false);
  return present.map((child) => (typeof child === "string" ? visible(child) : child));
}

/**
 * Replaces the contents of `parent`. Keeps the keyboard's focus and the open `details`, if the new contents have the
 * same elements.
 * @param {Element} parent
 * @param {Child[]} children
 */
export function fill(parent, ...children) {
  const key = (/** @type {Element} */ element) =>
    `${element.tagName} ${element.getAttribute("href") ?? element.getAttribute("data-key") ?? element.textContent}`;
  const active = document.activeElement;
  const focused = active && active !== parent && parent.contains(active) ? key(active) : null;
  const opened = new Set([...parent.querySelectorAll("details[open]")].map(key));
  parent.replaceChildren(...nodes(children));
  for (const details of parent.querySelectorAll("details")) details.open ||= opened.has(key(details));
  const same =
    focused && [...parent.querySelectorAll("a, button, input, summary")].find((other) => key(other) === focused);
  if (same instanceof HTMLElement) same.focus({ preventScroll: true });
}

/**
 * Creates a decorative icon from an SVG path on a grid of 16 by 16.
 * @param {string} path
 */
export const icon = (path) => h("svg.icon", { viewBox: "0 0 16 16", "aria-hidden": "true" }, h("path", { d: path }));
