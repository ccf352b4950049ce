// All tests with their recent runs.

/** @import {Context, TestGrid} from "../types.js" */

import { address } from "../api.js";
import { h } from "../dom.js";
import { counted } from "../format.js";
import { failureList, testGrid } from "../test-grid.js";
import { card, empty, heading, live, navigate, page, pager } from "../widgets.js";

/** @param {Context} context */
export function tests({ query, signal, command }) {
  const selector = query.get("selector") ?? "";
  const offset = Number(query.get("offset"));
  const example = h("code", null, command("exec --results report.xml -- pytest --junitxml report.xml"));
  /** @param {TestGrid} grid */
  function render(grid) {
    const none = selector
      ? empty("No test has these labels")
      : empty("No tests yet", "Record some with ", example, ".");
    const position = { offset, rows: grid.page_rows, total: grid.total };
    return [
      card(
        "Recent runs",
        grid.total > 0 && counted(grid.total, "test"),
        grid.total > 0 ? testGrid(grid.tests, grid) : none,
        pager(position, (offset) => page(["tests"], { selector, offset })),
      ),
      grid.failures.length > 0 && card("Failures by message", "Among the runs above", failureList(grid.failures)),
    ];
  }
  const attributes = { type: "search", value: selector, placeholder: "suite=nightly", spellcheck: "false" };
  const input = /** @type {HTMLInputElement} */ (h("input", attributes));
  /** @param {Event} event */
  function submit(event) {
    event.preventDefault();
    navigate(page(["tests"], { selector: input.value.trim() }));
  }
  const field = h("label.field", null, "Labels", input);
  return [
    heading("Tests"),
    h("form.query.single", { submit, role: "search" }, field, h("button.primary", null, "Filter")),
    live(address(["tests"], { selector, offset }), signal, render, () => 5000),
  ];
}
