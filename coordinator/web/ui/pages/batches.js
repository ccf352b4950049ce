// The list of all batches.

/** @import {BatchList, Context} from "../types.js" */

import { address } from "../api.js";
import { h } from "../dom.js";
import { batchList } from "../results.js";
import { empty, heading, live, page, pager } from "../widgets.js";

/** @param {Context} context */
export function batches({ query, signal, command }) {
  const offset = Number(query.get("offset"));
  const render = (/** @type {BatchList} */ { batches, total, page_rows }) => {
    const none = empty("No batches", "Start one with ", h("code", null, command("replay -l KEY=VALUE")), ".");
    const links = pager({ offset, rows: page_rows, total }, (offset) => page(["batches"], { offset }));
    return h("section.card", null, total > 0 ? batchList(batches) : none, links);
  };
  return [heading("Batches"), live(address(["batches"], { offset }), signal, render, () => 3000)];
}
