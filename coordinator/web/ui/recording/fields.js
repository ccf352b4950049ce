// The input fields of a recording's page.

/** @import {Child} from "../dom.js" */
/** @import {Place} from "./place.js" */

import { h } from "../dom.js";
import { grouped } from "../format.js";

/**
 * Creates a field for an icount. Its `read` returns the icount, or else explains the mistake and returns null.
 * @param {Place} place
 * @param {string} label
 */
export function icountField(place, label) {
  const attributes = { "aria-label": label, placeholder: label, autocomplete: "off" };
  const input = /** @type {HTMLInputElement} */ (h("input.icount", attributes));
  input.addEventListener("input", () => input.setCustomValidity(""));
  /** @param {number | null} icount */
  function write(icount) {
    input.value = icount === null ? "" : grouped(icount);
    input.setCustomValidity("");
  }
  function read() {
    const icount = place.parse(input.value);
    const isValid = icount !== null && icount <= place.end;
    input.setCustomValidity(
      isValid ? "" : `Enter a number of instructions up to ${grouped(place.end)}, such as 400M or end-10.`,
    );
    return input.reportValidity() ? icount : null;
  }
  return { input, read, write };
}

/**
 * Creates a form that calls `submit` instead of loading a page.
 * @type {(submit: () => unknown, ...children: Child[]) => HTMLElement}
 */
export function form(submit, ...children) {
  /** @param {Event} event */
  function onSubmit(event) {
    event.preventDefault();
    submit();
  }
  return h("form.inline", { submit: onSubmit }, ...children);
}
