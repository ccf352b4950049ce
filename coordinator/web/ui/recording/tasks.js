// Finds and names the tasks that the CPUs run.

/** @import {GuestTask, TaskLanes} from "../types.js" */

/**
 * Returns the index of the last switch at or before `icount`, or -1.
 * @type {(switches: [number, number][], icount: number) => number}
 */
function switchAt(switches, icount) {
  let [low, high] = [0, switches.length];
  while (low < high) {
    const middle = (low + high) >> 1;
    if ((switches[middle]?.[0] ?? 0) <= icount) low = middle + 1;
    else high = middle;
  }
  return low - 1;
}

/**
 * Returns each turn of a task on a CPU that includes an icount from `first` to `last`.
 * @type {(lanes: TaskLanes, first: number, last: number) => Generator<{task: number, cpu: string, start: number, end: number}>}
 */
export function* turns({ tasks, cpus, end }, first, last) {
  for (const [cpu, switches] of Object.entries(cpus)) {
    for (let index = Math.max(switchAt(switches, first), 0); index < switches.length; index++) {
      const [start, task] = switches[index] ?? [0, 0];
      if (start > last) break;
      const turn = { task, cpu, start, end: switches[index + 1]?.[0] ?? end ?? Infinity };
      if (turn.end > first && tasks[task]?.address !== "0x0") yield turn;
    }
  }
}

/** @type {(task: GuestTask) => string} */
export const taskText = ({ name, pid, tid }) =>
  pid === null ? `task ${name}` : `${name} (pid ${pid}${tid === pid ? "" : `, tid ${tid}`})`;

/**
 * Returns a name for each task, with its address if it would look like another.
 * @param {GuestTask[]} tasks
 */
export function taskNames(tasks) {
  const plain = (/** @type {GuestTask} */ task) => (task.pid === null ? task.name : taskText(task));
  const namesakes = Map.groupBy(tasks, plain);
  return tasks.map((task) =>
    namesakes.get(plain(task))?.length === 1 ? plain(task) : `${plain(task)} (${task.address})`,
  );
}
