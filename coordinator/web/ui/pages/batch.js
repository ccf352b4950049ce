// One batch: its progress, findings and results, and the actions on it.

/** @import {Batch, BatchFindings, BatchPage, Context, Result} from "../types.js" */

import { address, post } from "../api.js";
import { fill, h } from "../dom.js";
import { capitalized, counted, duration, grouped } from "../format.js";
import { batchFacts, batchTitle, findingList, progress, recordingLink, resultDetail } from "../results.js";
import { badge, card, empty, failure, heading, live, note, page, pager, table } from "../widgets.js";

/** @typedef {(label: string, words: string, question: string | null) => HTMLElement} Action */

/** @param {Context} context */
export function batch({ path: [id = ""], query, signal, session }) {
  const [verdict, offset] = [query.get("verdict"), Number(query.get("offset"))];
  const [top, outcome] = [h("div.stack"), h("div")];
  /** @type {ReturnType<typeof live> | undefined} */
  let findings;
  const findingsSlot = h("div");

  /** @type {Action} */
  function action(label, words, question) {
    /** @param {Event} event */
    async function click({ currentTarget }) {
      if (question && !confirm(question)) return;
      const button = /** @type {HTMLButtonElement} */ (currentTarget);
      button.disabled = true;
      try {
        const reply = await post(`${address(["batches", id])}/${words}`);
        if (reply.skipped) alert(`The retry leaves out ${counted(reply.skipped, "deleted recording")}.`);
        if (reply.batch && !signal.aborted) location.hash = page(["batches", reply.batch]);
        fill(outcome, reply.cancelled === 0 && note("The batch had already ended."));
      } catch (error) {
        fill(outcome, failure(error));
      }
      button.disabled = false;
      results.refresh();
      findings?.refresh();
    }
    return h("button", { click }, label);
  }

  /** @param {BatchPage} reply */
  function render(reply) {
    const { batch } = reply;
    const buttons = h("div.actions", null, batchActions(batch, session, action));
    const status = [batch.state !== "done" && badge(batch.state), buttons];
    const parents = /** @type {[string, string][]} */ ([["Batches", page(["batches"])]]);
    fill(top, heading(batchTitle(batch), { parents, status, below: batchFacts(batch) }), progress(batch));
    if (batch.kind === "replay" && !findings) {
      const mayAccept = session.is_replayer && !session.scope;
      const show = (/** @type {BatchFindings} */ found) => findingsCard(id, found, mayAccept ? action : null);
      findings = live(address(["batches", id, "findings"]), signal, show, (found) => (found.is_final ? 30_000 : 2000));
      fill(findingsSlot, findings);
    }
    return resultsCard(reply, verdict, offset);
  }

  fill(top, heading(id, { parents: [["Batches", page(["batches"])]] }));
  const interval = (/** @type {BatchPage} */ reply) => (reply.batch.state === "running" ? 1000 : null);
  const results = live(address(["batches", id], { verdict, offset }), signal, render, interval);
  return [top, outcome, findingsSlot, results];
}

/**
 * Returns the buttons that the user's role allows. The coordinator checks each request again.
 * @type {(batch: Batch, session: Context["session"], action: Action) => (HTMLElement | false)[]}
 */
function batchActions({ name, kind, state, jobs, matched }, session, action) {
  const isOfPolicy = name.startsWith("policy_");
  if (state === "running") {
    const mayCancel = isOfPolicy ? session.is_operator && !session.scope : session.is_replayer;
    return [mayCancel && action("Cancel", "cancel", `Cancel the remaining jobs of ${name}?`)];
  }
  const mayRetry =
    kind === "archive" ? session.is_operator : session.is_replayer || (kind === "record" && session.is_recorder);
  return [
    mayRetry &&
      matched > 0 &&
      matched < jobs &&
      action(`Retry ${grouped(jobs - matched)} unsuccessful`, "retry?failed=true", null),
    mayRetry && action("Retry all", "retry", jobs > 100 ? `Run all ${counted(jobs, "job")} again?` : null),
  ];
}

/** @type {(id: string, found: BatchFindings, action: Action | null) => HTMLElement} */
function findingsCard(id, { findings, omitted, uncompared, is_final, is_accepted, ignores_accepted }, action) {
  const count = (/** @type {string} */ standing) => findings.filter((one) => one.standing === standing).length;
  const standings = [...new Set(findings.map((finding) => finding.standing))];
  const unaccepted = findings.length - count("known") - count("fixed") - count("absent");
  const question = `Accept the findings of ${id}? They will no longer fail any batch.`;
  const button = is_accepted
    ? action?.("Withdraw acceptance", "accept?undo=true", null)
    : is_final && unaccepted > 0 && action?.("Accept findings", "accept", question);
  const summary = standings.map((standing) => `${grouped(count(standing))} ${standing}`).join(", ");
  return card(
    "Findings",
    [summary && h("span", null, summary), button],
    !is_final && findings.length > 0 && note("These findings are preliminary until the batch ends."),
    ignores_accepted &&
      findings.length > 0 &&
      note("Accepted findings are not applied, because you have a label scope."),
    is_final &&
      uncompared > 0 &&
      note(
        `The result is inconclusive for ${counted(uncompared, "recording")} with known findings, because instructions ` +
          `after them were not compared. \`heddle wait ${id}\` gives the reasons.`,
      ),
    findings.length > 0
      ? findingList(findings, id)
      : h("p.body.muted", null, is_final ? "This batch has no findings." : "There are none so far."),
    omitted > 0 && note(`The list omits ${counted(omitted, "more finding")}. The results below link to them.`),
  );
}

/** @type {(reply: BatchPage, verdict: string | null, offset: number) => HTMLElement} */
function resultsCard({ batch, counts, results, selected, page_rows }, verdict, offset) {
  const filter = (/** @type {string | null} */ value, /** @type {number} */ count) => {
    const attributes = {
      href: page(["batches", batch.name], { verdict: value }),
      "aria-current": value === verdict && "true",
    };
    return h("a", attributes, capitalized(value ?? "all"), h("span.count", null, grouped(count)));
  };
  const total = Object.values(counts).reduce((sum, count) => sum + count, 0);
  const filters = [filter(null, total), ...Object.entries(counts).map(([value, count]) => filter(value, count))];
  const row = (/** @type {Result} */ result) => [
    badge(result.verdict),
    recordingLink(result.recording),
    resultDetail(result),
    h("code", null, result.against),
    duration(result.seconds),
  ];
  const columns = ["Verdict.tight", "Recording.fifth", "Detail.wide", "Emulator.fifth.minor", "Time.number.minor"];
  const hint =
    selected > offset
      ? "Their recordings are outside your label scope."
      : verdict
        ? "Choose another verdict above."
        : "Each job appears here when it ends.";
  return card(
    "Results",
    h("nav.filters", { "aria-label": "Verdicts" }, filters),
    results.length > 0 ? table(columns, results.map(row)) : empty("No results to show", hint),
    pager({ offset, rows: page_rows, total: selected }, (offset) => page(["batches", batch.name], { verdict, offset })),
  );
}
