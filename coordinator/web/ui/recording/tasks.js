// Finds, colours and describes the task that a CPU runs at an icount.

/** @import {GuestTask, TaskLanes} from "../types.js" */

const COLOURS = 7;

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

/**
 * Gives different colours to the most frequent names. A name keeps its colour in every view, unless that is taken.
 * @type {(lanes: TaskLanes, names: string[]) => Map<string, number>}
 */
export function taskColours({ tasks }, names) {
  /** @type {Map<string, number>} */
  const counts = new Map();
  for (const name of names) counts.set(name, (counts.get(name) ?? 0) + 1);
  /** @type {Map<string, number>} */
  const colours = new Map();
  for (const [name] of [...counts].sort((a, b) => b[1] - a[1]).slice(0, COLOURS)) {
    let colour = tasks.findIndex((task) => task.name === name) % COLOURS;
    while ([...colours.values()].includes(colour)) colour = (colour + 1) % COLOURS;
    colours.set(name, colour);
  }
  return colours;
}

/** @type {(task: GuestTask) => string} */
export const taskText = ({ name, pid, tid }) =>
  pid === null ? `task ${name}` : `${name} (pid ${pid}${tid === pid ? "" : `, tid ${tid}`})`;
