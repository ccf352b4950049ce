// Lists the guest's tasks, each with the call in which it waits, as `heddle state --tasks` does.

/** @import {GuestTask, TaskPage, TaskStatus} from "../types.js" */
/** @import {Place} from "./place.js" */

import { address } from "../api.js";
import { backtraceTable, functionName, needsReplayer, sourceLine, valueText } from "../code.js";
import { fill, h } from "../dom.js";
import { grouped } from "../format.js";
import { asking, badge, card, facts } from "../widgets.js";
import { taskNames } from "./tasks.js";

/**
 * `isWanted` lists the tasks at the end without a request.
 * @type {(place: Place, isWanted: boolean) => HTMLElement}
 */
export function taskListCard(place, isWanted) {
  if (!place.context.session.is_replayer) return card("Tasks", null, needsReplayer("A list of tasks"));
  const [body, position] = [h("div"), h("span")];
  const atMoment = h("button", { click: () => place.set({ list: place.number("at") }) }, "At the moment");
  const atEnd = h("button", { click: () => place.set({ list: "end" }) }, "At the end");
  place.watch(["at"], () => atMoment.toggleAttribute("hidden", place.number("at") === null));
  place.watch(["list"], (signal) => {
    const at = place.number("list") ?? (isWanted ? place.end : null);
    fill(position, at !== null && `After ${grouped(at)} instructions`);
    if (at === null)
      return fill(body, h("p.body.facts", null, "Shows what each task of Linux, FreeRTOS or Zephyr waits for."));
    /** @param {TaskPage | null} reply */
    function render(reply) {
      if (reply && place.text("tasks") === null) place.set({ tasks: 1 }, false);
      return reply ? taskList(place, reply) : null;
    }
    const path = address(["recordings", place.id, "task-list"], { at });
    fill(body, asking(path, signal, { doing: "Listing the tasks", render }));
  });
  return card("Tasks", [position, atMoment, atEnd], body);
}

/** @type {(place: Place, reply: TaskPage) => HTMLElement[]} */
function taskList(place, { tasks, cycles }) {
  const names = taskNames(tasks.map(({ task }) => task));
  const byAddress = new Map(tasks.map(({ task }, index) => [task.address, names[index] ?? task.name]));
  const nameOf = (/** @type {GuestTask} */ task) => byAddress.get(task.address) ?? task.name;
  const cycleNote = (/** @type {string[]} */ cycle) => {
    const path = [...cycle, ...cycle.slice(0, 1)].map((address) => byAddress.get(address)).join(" → ");
    return h("p.failure", null, `${path} is a cycle, which is a deadlock unless a wait times out or is interrupted.`);
  };
  /** @param {TaskStatus} status */
  const rank = ({ task, mutex, calls }) =>
    [cycles.flat().includes(task.address), mutex, calls.length, true].findIndex(Boolean);
  const items = tasks.toSorted((a, b) => rank(a) - rank(b)).map((status) => item(place, status, nameOf));
  return [...cycles.map(cycleNote), h("ul.list.dense.scroll.tall", null, items)];
}

/** @type {(place: Place, status: TaskStatus, nameOf: (task: GuestTask) => string) => HTMLElement} */
function item(place, { task, state, cpu, last_ran, calls, mutex, backtrace }, nameOf) {
  const [outermost] = calls;
  const called = backtrace.findLastIndex((frame) => frame.function === outermost?.function);
  /** @param {number} number */
  function choose(number) {
    // The start of the call shows its callers without the frames of the scheduler.
    if (outermost && called >= 0 && number > called) place.goTo(outermost.icount, null, backtrace[number]);
    else if (last_ran !== null) place.goTo(last_ran, cpu, backtrace[number]);
  }
  /** @type {(icount: number, cpu: number | null) => HTMLElement} */
  const link = (icount, cpu) => h("button.link", { click: () => place.goTo(icount, cpu) }, grouped(icount));
  const caller = called >= 0 && backtrace[called + 1];
  const absent = task.pid === null ? "a deleted task" : "a thread that has exited or is in another process";
  /** @param {TaskStatus["calls"][number]} call */
  function callLine(call) {
    const values = call.arguments.map((value) => `${value.name} = ${valueText(value)}`).join(", ");
    return h("p", null, "in ", h("code", null, `${call.function}(${values})`), " since ", link(call.icount, null));
  }
  const ran = last_ran === null ? "has not run in the recording up to here" : ["last ran at ", link(last_ran, cpu)];
  return h(
    "li",
    null,
    h("div.title", null, h("span.name", null, nameOf(task)), state && badge(state), state !== "running" && facts(ran)),
    mutex &&
      h(
        "p",
        null,
        "waits for mutex ",
        h("code.name", null, mutex.name ?? mutex.address),
        `, held by ${mutex.holder ? nameOf(mutex.holder) : absent}`,
      ),
    calls.map(callLine),
    caller &&
      h(
        "p",
        null,
        "from ",
        h("button.link", { click: () => choose(called + 1) }, functionName(caller), " ", sourceLine(caller, true)),
      ),
    backtrace.length > 0 &&
      h(
        "details.compact-rows",
        { "data-key": task.address },
        h("summary", null, "Backtrace"),
        backtraceTable(backtrace, choose),
      ),
  );
}
