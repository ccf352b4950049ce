// Finds and describes the task that a CPU runs at an icount.

/** @import {GuestTask, TaskLanes} from "../types.js" */

/** @type {(lanes: TaskLanes, cpu: string, icount: number) => GuestTask | undefined} */
export function taskAt({ tasks, cpus, end }, cpu, icount) {
  const switches = cpus[cpu] ?? [];
  let [low, high] = [0, switches.length];
  while (low < high) {
    const middle = (low + high) >> 1;
    if ((switches[middle]?.[0] ?? 0) <= icount) low = middle + 1;
    else high = middle;
  }
  const task = tasks[switches[low - 1]?.[1] ?? -1];
  return icount < (end ?? Infinity) && task?.address !== "0x0" ? task : undefined;
}

/** @type {(task: GuestTask) => string} */
export const taskText = ({ name, pid, tid }) =>
  pid === null ? `task ${name}` : `${name} (pid ${pid}${tid === pid ? "" : `, tid ${tid}`})`;
