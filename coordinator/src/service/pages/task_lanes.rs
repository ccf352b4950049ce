//! Joins the task switches of a recording's spans for the lanes of its timeline.

use heddle_proto::query::tasks::{SpanTasks, Task};
use serde::Serialize;
use std::collections::{BTreeMap, HashMap};

/// The maximum number of switches. The lanes end before the next one.
const SWITCHES_MAX: usize = 500_000;

/// The task of each CPU at each icount.
#[derive(Default, Serialize)]
pub struct TaskLanes {
    tasks: Vec<Task>,
    /// The icount and the index of the task for each switch, by CPU.
    cpus: BTreeMap<u32, Vec<(u64, usize)>>,
    /// The icount at which the lanes end, if there are too many switches.
    pub(super) end: Option<u64>,
    #[serde(skip)]
    indices: HashMap<Task, usize>,
    #[serde(skip)]
    switches: usize,
}

impl TaskLanes {
    /// Adds the next span.
    pub(super) fn add(&mut self, span: &SpanTasks) {
        // After a broken snapshot, the recording is replayed again from its start.
        let known = self.cpus.values().filter_map(|lane| Some(lane.last()?.0)).max();
        for switch in span.initial.iter().chain(&span.switches).filter(|switch| Some(switch.icount) > known) {
            let Some((task, _)) = span.tasks.get(switch.task as usize) else { continue };
            if self.switches == SWITCHES_MAX {
                self.end.get_or_insert(switch.icount);
                return;
            }
            let index = *self.indices.entry(task.clone()).or_insert_with(|| {
                self.tasks.push(task.clone());
                self.tasks.len() - 1
            });
            self.cpus.entry(switch.cpu).or_default().push((switch.icount, index));
            self.switches += 1;
        }
    }
}
