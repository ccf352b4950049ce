//! Lists the switches between tasks in one span, and numbers the tasks for the call tree.

use crate::error::QueryError;
use heddle_observe::call_tree::Switch;
use heddle_observe::hits::{Kind, RawHit};
use heddle_proto::query::tasks::{FIRST_TASK, SpanTasks, Task, TaskRequest, TaskSwitch};
use heddle_symbols::{Guest, NextTask, Tasks};
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

/// The maximum number of tasks, and of listed switches, in one span. The query fails if there are more.
const ENTRIES_MAX: usize = 1_000_000;

/// The tasks that have run so far.
#[derive(Clone)]
pub struct TaskLog {
    kernel: Arc<Tasks>,
    request: TaskRequest,
    span: SpanTasks,
    indices: HashMap<(Task, bool), u32>,
    /// The first task with each name, among the counted tasks and among the others.
    groups: HashMap<(String, bool), u32>,
    last_switches: BTreeMap<u8, TaskSwitch>,
    /// Whether a task could not be read.
    pub has_gaps: bool,
}

impl TaskLog {
    /// Creates an empty log.
    pub fn new(kernel: Arc<Tasks>, request: TaskRequest) -> TaskLog {
        let mut span = SpanTasks::default();
        span.is_filtered = request.process.is_some();
        TaskLog {
            kernel,
            request,
            span,
            indices: HashMap::new(),
            groups: HashMap::new(),
            last_switches: BTreeMap::new(),
            has_gaps: false,
        }
    }

    /// Notes the task that a CPU runs at the start of the recording.
    pub fn add_initial(&mut self, icount: u64, cpu: u32, task: Task) {
        let task = self.index(task);
        self.span.initial.push(TaskSwitch { icount, cpu, task });
    }

    /// Returns the tasks and their switches.
    pub fn finish(mut self) -> Result<SpanTasks, QueryError> {
        if self.is_full() {
            let reason = "one span has over a million tasks or switches; add snapshots with `heddle index`";
            return Err(QueryError::Invalid(reason.into()));
        }
        if !self.request.only_switches {
            self.span.switches.extend(self.last_switches.into_values());
        }
        Ok(self.span)
    }

    /// Examines the guest at one of [`Tasks::switches`].
    pub(super) fn observe(&mut self, hit: &RawHit, guest: &mut dyn Guest) -> Option<Switch> {
        (matches!(hit.kind, Kind::Point | Kind::Write) && !self.is_full()).then_some(())?;
        let NextTask { mut task, is_fresh } =
            self.kernel.next(hit.pc, hit.address, guest).unwrap_or_else(|_| {
                self.has_gaps = true;
                Some(NextTask { task: Task::default(), is_fresh: false })
            })?;
        if task.address.0 == 0 {
            task.tid = Some(hit.cpu.into());
        }
        let name = task.label().to_string();
        let task = self.index(task);
        let switch = TaskSwitch { icount: hit.icount + 1, cpu: hit.cpu.into(), task };
        if self.last_switches.insert(hit.cpu, switch).is_some_and(|last| last.task == task) && !is_fresh {
            return None;
        }
        if self.request.only_switches {
            self.span.switches.push(switch);
            return None;
        }
        let group = *self.groups.entry((name, self.span.tasks[task as usize].1)).or_insert(task);
        Some(Switch { icount: switch.icount, task: FIRST_TASK + task, group: FIRST_TASK + group, is_fresh })
    }

    fn is_full(&self) -> bool {
        self.span.tasks.len().max(self.span.switches.len()) > ENTRIES_MAX
    }

    fn index(&mut self, mut task: Task) -> u32 {
        let is_counted =
            self.request.process.as_ref().is_none_or(|wanted| self.kernel.is_selected(&task, wanted));
        // A thread keeps its stack if only its process is renamed.
        task.process = None;
        *self.indices.entry((task, is_counted)).or_insert_with_key(|entry| {
            self.span.tasks.push(entry.clone());
            self.span.tasks.len() as u32 - 1
        })
    }
}
