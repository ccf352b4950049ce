// One divergence: the expected and the actual values, the code that produced them, and the commands to go on.

/** @import {Child} from "../dom.js" */
/** @import {Context, Explanation, FindingPage, Located, Noticed, Origin, Side} from "../types.js" */

import { address } from "../api.js";
import { backtraceTable, functionName, listing, needsReplayer, sourceLine, withoutSymbols } from "../code.js";
import { h } from "../dom.js";
import { capitalized, counted, grouped } from "../format.js";
import { differenceTitle, findingTitle, recordingLink } from "../results.js";
import {
  asking,
  badge,
  card,
  copyable,
  empty,
  facts,
  heading,
  live,
  note,
  page,
  properties,
  table,
  tlsHint,
} from "../widgets.js";

/** @param {Context} context */
export function finding(context) {
  const { path, query, signal } = context;
  const parameters = { recording: query.get("recording"), at: query.get("at") };
  document.title = "Finding · Heddle";
  return live(address(["findings", ...path], parameters), signal, (reply) => render(reply, context));
}

/** @type {(reply: FindingPage, context: Context) => Child} */
function render(reply, context) {
  const { batch, recording, finding, origin, noticed, is_reproducible } = reply;
  const names = origin?.differences.map((difference) => difference.name) ?? [];
  let title = `${capitalized(noticed?.kind ?? "unknown")} divergence`;
  if (finding) title = findingTitle(finding);
  else if (origin) title = differenceTitle(origin.kind, names, origin.instruction);
  const top = heading(title, {
    parents: batch
      ? [
          ["Batches", page(["batches"])],
          [batch, page(["batches", batch])],
        ]
      : [],
    status: [finding && badge(finding.standing), (!finding || reply.verdict !== "diverged") && badge(reply.verdict)],
    below: facts(["In ", recordingLink(recording)], `after ${counted(origin?.icount ?? reply.icount, "instruction")}`),
  });
  const details = properties([
    ["Recorded by", h("code", null, reply.build)],
    ["Replayed by", h("code", null, reply.against)],
    ["Second replay", is_reproducible !== null && (is_reproducible ? "The same divergence" : "A different result")],
    ["Remark", reply.reason],
    ["Job", h("code", null, reply.job)],
  ]);
  const left = [
    origin && originCard(origin, reply.explanation),
    recording.exists && context.session.is_replayer && codeCard(reply, context),
    sourceCard(reply, context),
    noticed && noticedCard(noticed, origin !== null),
  ];
  const right = [
    recording.exists && commandsCard(reply, context),
    card("Replay", null, details),
    occurrencesCard(reply),
  ];
  return [top, h("div.columns", null, h("div.stack", null, left), h("div.stack", null, right))];
}

/**
 * Shows two values, and marks the characters in which they differ. Hexadecimal numbers get the same length first.
 * @type {(expected: string, actual: string) => HTMLElement[]}
 */
function compared(expected, actual) {
  const isHex = [expected, actual].every((value) => /^0x[\da-f]+$/.test(value));
  const digits = Math.max(expected.length, actual.length) - 2;
  const padded = (/** @type {string} */ value) => (isHex ? `0x${value.slice(2).padStart(digits, "0")}` : value);
  const [left, right] = [[...padded(expected)], [...padded(actual)]];
  return [marked(left, right), marked(right, left)];
}

/**
 * Shows the pieces of a value, and marks those that differ from the other value's.
 * @type {(pieces: string[], other: string[]) => HTMLElement}
 */
function marked(pieces, other) {
  const shown = pieces.map((piece, at) => (piece === other[at] ? piece : h("mark", null, piece)));
  return h("code.value", null, shown);
}

/** @param {Explanation} explanation */
function explained({ is_first, caveat, bytes, operands, device, notes }) {
  const details = properties([
    ["Bytes", bytes && h("code", null, bytes.replace(/..(?!$)/g, "$& "))],
    ["Before", operands.length > 0 && h("code", null, operands.join(" "))],
    ["Device", device],
    ["Certainly the first", is_first ? "Yes" : `No: ${caveat}`],
  ]);
  return [details, notes.map((text) => note(capitalized(text)))];
}

/** @type {(origin: Origin, explanation: Explanation | null) => HTMLElement} */
function originCard({ icount, pc, hart, instruction, differences, masked, inputs, remarks }, explanation) {
  const rows = differences.map(({ name, values }) => [
    h("code", null, name),
    ...(values ? compared(...values) : [h("span.muted", null, "not shown"), h("span.muted", null, "not shown")]),
  ]);
  return card(
    "First difference",
    `instruction ${grouped(icount)}${hart === null ? "" : ` on hart ${hart}`}`,
    h("p.instruction", null, h("code.muted", null, pc), h("code", null, instruction)),
    rows.length > 0 && table(["State", "Expected.side", "Actual.side"], rows),
    explanation && explained(explanation),
    masked && note(`The states are equal again after ${counted(masked.to - masked.from, "instruction")}.`),
    remarks.map((remark) =>
      note(capitalized(remark.replace(/side A/g, "the recorded execution").replace(/side B/g, "the replay"))),
    ),
    inputs.map((input) => note(`Replaced input: ${input}`)),
  );
}

/** @type {(noticed: Noticed, isLocated: boolean) => HTMLElement} */
function noticedCard({ kind, icount, last_good_icount, pc, expected, actual }, isLocated) {
  const row = (/** @type {string} */ name, /** @type {(side: Side) => string} */ value) => {
    const [left, right] = [value(expected).split(/( )/), value(actual).split(/( )/)];
    return [name, marked(left, right), marked(right, left)];
  };
  const rows = [
    row("Event", (side) => side.what),
    row("Instruction", (side) => grouped(side.icount)),
    row("Thread", (side) => side.role ?? "none"),
  ];
  const range = `The last check that matched was at instruction ${grouped(last_good_icount)}.`;
  return card(
    "Where the replay noticed it",
    facts(kind, `instruction ${grouped(icount)}`, h("code", null, `pc ${pc}`)),
    table(["Check.tight", "Expected.side", "Actual.side"], rows),
    !isLocated && note(`${range} The first difference can be earlier than the failed check.`),
  );
}

/** @type {(reply: FindingPage, context: Context) => HTMLElement} */
function sourceCard({ recording, pc, icount }, { session, signal, command }) {
  if (!recording.exists)
    return card(
      "Source",
      null,
      empty("The recording has been deleted", "If it is in the trash, the command heddle undelete restores it."),
    );
  if (!session.is_replayer) return card("Source", null, needsReplayer("A backtrace"));
  /** @param {Located} located */
  function show({ at, backtrace }) {
    const innermost = at ?? (pc === null ? backtrace[0] : null);
    if (!innermost && backtrace.length === 0) return withoutSymbols(recording.id, command);
    return h(
      "div",
      null,
      innermost && h("p.instruction", null, functionName(innermost), sourceLine(innermost)),
      backtrace.length > 0 ? backtraceTable(backtrace) : note("The stack could not be unwound here."),
    );
  }
  const source = live(address(["recordings", recording.id, "source"], { pc, at: icount }), signal, show);
  return card("Source and backtrace", "of the recorded execution", source);
}

/** @type {(reply: FindingPage, context: Context) => HTMLElement} */
function codeCard({ recording, icount, origin }, { signal }) {
  const parameters = { at: icount, cpu: origin?.hart, only_code: true };
  const code = asking(address(["recordings", recording.id, "state"], parameters), signal, {
    doing: "Replaying",
    render: listing,
  });
  return card("Disassembly", `after ${counted(icount, "instruction")}`, code);
}

/** @type {(reply: FindingPage, context: Context) => HTMLElement} */
function commandsCard({ recording, icount, debug, hunt }, { command }) {
  const open = h("a.button.primary", { href: page(["recordings", recording.id], { at: icount }) }, "Open this moment");
  const locate = hunt !== null && [
    h("p", null, "Search for the first instruction that differs:"),
    copyable(command(hunt)),
  ];
  const pause = [h("p", null, "Pause the recording here, and attach gdb:"), copyable(command(debug))];
  return card("Debug it", open, h("div.body.stack", null, pause, locate, tlsHint()));
}

/** @param {FindingPage} reply */
function occurrencesCard({ batch, finding, occurrences, recording }) {
  if (!finding || occurrences.length < 2) return null;
  const item = (/** @type {FindingPage["occurrences"][number]} */ [{ id, name }, at]) => {
    const href = page(["findings", batch], { recording: id, at });
    const link = h("a", { href, "aria-current": id === recording.id && "true" }, name);
    return h("li.title.spread", null, link, facts(h("code", null, id.slice(0, 8)), `at ${grouped(at)}`));
  };
  const listed = new Set(occurrences.map(([{ id }]) => id)).size;
  const count = counted(finding.recordings, "recording");
  const aside = listed < finding.recordings ? `the shortest ${listed} of ${count}` : count;
  return card("The same cause", aside, h("ul.list.dense", null, occurrences.map(item)));
}
