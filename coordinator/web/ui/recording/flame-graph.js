// The flame graph of the selected range.

/** @import {Flame, FlameGraph} from "../types.js" */
/** @import {Interval} from "./chart.js" */
/** @import {Place} from "./place.js" */

import { address } from "../api.js";
import { needsReplayer } from "../code.js";
import { fill, h } from "../dom.js";
import { counted, guestTime, percent } from "../format.js";
import { asking, card, copyable, empty, facts } from "../widgets.js";
import { form, icountField } from "./fields.js";

const ROW_PIXELS = 20;
/** The smallest share of the graph's width that is drawn. */
const SHARE_MIN = 0.001;

/** @type {(place: Place, zoomTo: (icounts: Interval) => void) => HTMLElement} */
export function flameGraph(place, zoomTo) {
  const [body, first, last] = [h("div"), icountField(place, "From"), icountField(place, "Before")];
  function submit() {
    const after = first.input.value.trim() ? first.read() : 0;
    const before = last.input.value.trim() ? last.read() : place.end;
    if (after !== null && before !== null)
      place.set({ after: Math.min(after, before), before: Math.max(after, before) });
  }
  place.watch(["after", "before"], (signal) => {
    const [after, before] = [place.number("after"), place.number("before")];
    first.write(after);
    last.write(before);
    if (!place.context.session.is_replayer) return fill(body, needsReplayer("A profile"));
    if (after === null && before === null) {
      const all = h("button.link", { click: () => place.set({ after: 0, before: place.end }) }, "profile everything");
      return fill(body, empty("No range is selected", "Drag across the timeline, or ", all, "."));
    }
    /** @type {Interval} */
    const range = [after ?? 0, before ?? place.end];
    const command = `profile ${place.id.slice(0, 8)} --after ${range[0]} --before ${range[1]}`;
    const actions = h(
      "div.body.title",
      null,
      h("button", { click: () => zoomTo(range) }, "Zoom to the range"),
      h("button", { click: () => place.set({ after: null, before: null }) }, "Clear the range"),
      copyable(place.context.command(command)),
    );
    const path = address(["recordings", place.id, "profile"], { after, before });
    fill(body, asking(path, signal, { doing: "Profiling", render }), actions);
  });
  return card("Flame graph", form(submit, first.input, last.input, h("button", null, "Profile")), body);
}

/** @param {FlameGraph} graph */
function render({ flames, instructions, guest_ns, idle_ns }) {
  const [area, detail] = [h("div.flames"), h("p.facts")];
  const hint = "Each box is a function below its caller, as wide as its instructions. Click one to enlarge it.";
  /** @type {Flame} */
  const all = { name: "all", source: null, depth: -1, start: 0, instructions, calls: 0 };
  /** @param {Flame} flame */
  const describe = (flame) =>
    [
      flame.name,
      `${counted(flame.instructions, "instruction")} (${percent(flame.instructions, instructions)})`,
      flame !== all && counted(flame.calls, "call"),
      flame.source,
    ]
      .filter(Boolean)
      .join(" · ");
  /** @param {Flame} root */
  function draw(root) {
    /** @param {number} position */
    const share = (position) => Math.min(Math.max((position - root.start) / root.instructions, 0), 1);
    const width = (/** @type {Flame} */ flame) => share(flame.start + flame.instructions) - share(flame.start);
    const shown = [all, ...flames].filter((flame) => width(flame) >= SHARE_MIN);
    /** @param {Flame} flame */
    function box(flame) {
      const show = () => fill(detail, describe(flame));
      const shade = [...flame.name].reduce((sum, letter) => (sum * 31 + letter.charCodeAt(0)) % 997, 0) % 4;
      const attributes = {
        click: () => draw(flame),
        pointerenter: show,
        focus: show,
        title: describe(flame),
        tabindex: width(flame) < 0.02 ? -1 : null,
        "data-key": `${flame.depth} ${flame.start}`,
      };
      const element = h(`button.flame.shade-${shade}`, attributes, width(flame) >= 0.015 && flame.name);
      const [left, top] = [`${100 * share(flame.start)}%`, `${(flame.depth + 1) * ROW_PIXELS}px`];
      Object.assign(element.style, { left, top, width: `${100 * width(flame)}%` });
      return element;
    }
    area.style.height = `${(Math.max(...shown.map((flame) => flame.depth)) + 2) * ROW_PIXELS}px`;
    fill(area, shown.map(box));
  }
  if (instructions === 0) return empty("The range has no instructions");
  draw(all);
  fill(detail, hint);
  const idle = `${percent(idle_ns, guest_ns)} idle`;
  const totals = facts(counted(instructions, "instruction"), `${guestTime(guest_ns)} of guest time`, idle);
  return h("div.body.stack", null, totals, h("div.scroll.tall", null, area), detail);
}
