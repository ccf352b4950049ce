// Compares a failed run with two passing runs of its test, as `heddle diff` does.

/** @import {Child} from "../dom.js" */
/** @import {Diff, Race, Suspect} from "../types.js" */
/** @import {Place} from "./place.js" */

import { address } from "../api.js";
import { functionName, needsReplayer, sourceLine } from "../code.js";
import { fill, h } from "../dom.js";
import { capitalized, grouped, withoutColours } from "../format.js";
import { recordingLink } from "../results.js";
import { asking, card, empty, facts } from "../widgets.js";

/** The number of interleavings, and of functions, that are listed at first. */
const [RACES_SHOWN, SUSPECTS_SHOWN] = [5, 15];

/**
 * `isWanted` starts the comparison without a request.
 * @type {(place: Place, isWanted: boolean) => HTMLElement}
 */
export function diffCard(place, isWanted) {
  const title = "Difference from passing runs";
  if (!place.context.session.is_replayer) return card(title, null, needsReplayer("A comparison"));
  const [body, aside] = [h("div"), h("span")];
  place.watch(["diff"], (signal) => {
    if (!isWanted && place.text("diff") === null) {
      const button = h("button", { click: () => place.set({ diff: 1 }) }, "Compare");
      return fill(
        body,
        h("div.body.title.spread", null, facts("This replays three runs, which may take minutes."), button),
      );
    }
    /** @param {Diff | null} diff */
    function render(diff) {
      const hint = "They must have the same programs and emulator. --repeat keeps two.";
      if (!diff) return empty("This needs two passing runs of the same test", hint);
      fill(aside, "Against ", ...diff.good.map((run, index) => [index > 0 && " and ", recordingLink(run)]));
      return h("div.scroll.tall", null, differences(place, diff, signal));
    }
    fill(body, asking(address(["recordings", place.id, "diff"]), signal, { doing: "Comparing three runs", render }));
  });
  return card(title, aside, body);
}

/** @type {(title: string, ...body: Child[]) => HTMLElement} */
const part = (title, ...body) => h("section.part", null, h("header", null, h("h3", null, title)), ...body);

/** @type {(items: HTMLElement[], shown: number) => Child} */
function shortList(items, shown) {
  const rest = h(
    "details",
    null,
    h("summary.body", null, `${items.length - shown} more`),
    h("ul.list.dense", null, items.slice(shown)),
  );
  return [h("ul.list.dense", null, items.slice(0, shown)), items.length > shown && rest];
}

/** @type {(place: Place, diff: Diff, signal: AbortSignal) => Child} */
function differences(place, { good, equal, only_bad, only_good, last_lines, failure_icount, nearest }, signal) {
  const render = (/** @type {Race[]} */ races) =>
    races.length > 0
      ? shortList(
          races.map((race) => raceItem(place, race)),
          RACES_SHOWN,
        )
      : h("p.body.facts", null, "There are none.");
  const parameters = { good: good.map((run) => run.id).join(), at: failure_icount };
  const races = asking(address(["recordings", place.id, "interleavings"], parameters), signal, {
    doing: "Comparing the races",
    render,
  });
  const printed =
    only_bad && !last_lines.some(({ line }) => line === only_bad.line) ? [only_bad, ...last_lines] : last_lines;
  const lines = printed.map(({ line, text }) => `${String(line).padStart(4)}  ${withoutColours(text)}`).join("\n");
  /** @param {Suspect} suspect */
  const suspectItem = (suspect) =>
    h(
      "li.title",
      null,
      positionLink(place, suspect.icount, null, suspect),
      functionName(suspect),
      sourceLine(suspect, true),
    );
  return [
    part("Interleavings that only this run has, the most suspicious first", races),
    lines !== "" && part("Only this run prints", h("div.body", null, h("pre", null, lines))),
    only_good && part("This run never prints", h("div.body", null, h("pre", null, withoutColours(only_good.text)))),
    nearest.length > 0 &&
      part(
        `Code that only this run has, by distance from its failure at ${grouped(failure_icount)}`,
        shortList(nearest.map(suspectItem), SUSPECTS_SHOWN),
      ),
    equal && h("p.body.facts", null, "No console line or function distinguishes this run from the passing ones."),
  ];
}

/** @type {(place: Place, icount: number, cpu: number | null, line: Pick<Suspect, "file" | "line"> | null) => HTMLElement} */
const positionLink = (place, icount, cpu, line) =>
  h("button.link", { click: () => place.goTo(icount, cpu, line) }, grouped(icount));

/** @type {(place: Place, race: Race) => HTMLElement} */
function raceItem(place, { name, count, steps }) {
  const variables = [...new Set(steps.flatMap((step) => step.variable ?? []))].join(" and ");
  /** @param {Race["steps"][number]} step */
  const line = ({ hit, is_intruder, variable }) =>
    h(
      `div.title.step${is_intruder ? ".intruder" : ""}`,
      { title: is_intruder && "The other thread, handler or CPU" },
      positionLink(place, hit.icount, hit.cpu, hit.at),
      h(
        "span",
        null,
        [hit.text ?? hit.kind, variable ?? hit.address, hit.address && hit.value && `= ${hit.value}`]
          .filter(Boolean)
          .join(" "),
      ),
      hit.at && [hit.at.function ? functionName(hit.at) : h("code", null, hit.at.pc), sourceLine(hit.at, true)],
    );
  const title = `${capitalized(name)}${variables && ` on ${variables}`}${count > 1 ? `, ${grouped(count)} times` : ""}`;
  return h("li", null, h("p.name", null, title), steps.map(line));
}
