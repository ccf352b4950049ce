//! Remembers where each task last gave up its CPU, and its latest calls that may block.

use heddle_observe::hits::{Kind, RawHit};
use heddle_symbols::{Call, Guest, Missing, ReturnPoint, Scheduler, TaskEvent};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The past of all tasks up to one icount. Its size depends on the number of tasks, and not on that of their switches.
#[derive(Clone)]
pub(crate) struct TaskHistory {
    scheduler: Arc<Scheduler>,
    before: u64,
    /// Whether the guest ran before the recording starts.
    starts_late: bool,
    /// The tasks by their addresses.
    pub lives: BTreeMap<u64, Life>,
    /// The task that an RTOS last chose for each CPU, and the icount from which it runs.
    turns: BTreeMap<u32, (u64, u64)>,
    /// The first stop on each CPU of an RTOS. Only the machine at that moment shows which task stops.
    pub first_stops: Vec<Stop>,
    /// The icount at which the kernel last started, if the recording has that.
    pub booted: Option<u64>,
    /// Whether a switch could not be read.
    pub lacks_stops: bool,
    /// Whether another event could not be read.
    pub lacks_calls: bool,
}

/// The past of the task at one address.
#[derive(Clone, Default)]
pub(crate) struct Life {
    /// The icount at which an RTOS has created the task, if the recording has that.
    pub created: Option<u64>,
    /// Whether another task of an RTOS may have had the same address before.
    pub is_successor: bool,
    /// For a successor, the objects that it has asked for while they did not name it as their holder.
    pub objects: BTreeSet<u64>,
    /// The system call before the latest.
    pub previous_syscall: Option<Call>,
    /// Whether the task has ended. On Linux, another that has not run yet may have its address.
    pub has_ended: bool,
    pub stop: Option<Stop>,
    /// The latest call for each return point, with its icount.
    pub calls: BTreeMap<ReturnPoint, (u64, Call)>,
}

/// A moment at which a CPU still shows the stack and the memory of a task that is giving it up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Stop {
    pub icount: u64,
    pub cpu: u32,
    /// In an RTOS, the icount from which the task has had the CPU.
    pub since: u64,
}

impl TaskHistory {
    /// Creates a history that ignores the instructions from icount `before` on.
    pub fn new(scheduler: Arc<Scheduler>, before: u64, starts_late: bool) -> TaskHistory {
        TaskHistory {
            scheduler,
            before,
            starts_late,
            lives: BTreeMap::new(),
            turns: BTreeMap::new(),
            first_stops: vec![],
            booted: None,
            lacks_stops: false,
            lacks_calls: false,
        }
    }

    /// Returns a stop for each CPU that may run a task at `icount`, which must follow all other stops.
    pub fn stops_at(&self, icount: u64, cpus: u32) -> Vec<Stop> {
        if !self.scheduler.tasks.has_one_cpu() {
            return (0..cpus).map(|cpu| self.stop_at(icount, cpu)).collect();
        }
        let latest = self.turns.iter().max_by_key(|(_, (_, since))| since);
        vec![self.stop_at(icount, latest.map_or(0, |(cpu, _)| *cpu))]
    }

    fn stop_at(&self, icount: u64, cpu: u32) -> Stop {
        Stop { icount, cpu, since: self.turns.get(&cpu).map_or(0, |(_, since)| *since) }
    }

    /// Examines the guest at one of [`Scheduler::points`], or after an RTOS has written its running task.
    pub(super) fn observe(&mut self, hit: &RawHit, guest: &mut dyn Guest) {
        let stop = self.stop_at(hit.icount, hit.cpu.into());
        match hit.kind {
            _ if hit.icount >= self.before => {}
            Kind::Write if self.booted.is_some_and(|booted| hit.icount < booted) => {}
            Kind::Write => self.lacks_stops |= self.add_switch(stop, guest).is_err(),
            Kind::Point => match self.scheduler.event(hit.pc, guest) {
                Ok(None) => {}
                Ok(Some((task, event))) => self.add_event(task, event, stop, guest),
                Err(_) if self.scheduler.is_entry(hit.pc) => self.lacks_stops = true,
                Err(_) => self.lacks_calls = true,
            },
            _ => {}
        }
    }

    fn add_switch(&mut self, stop: Stop, guest: &mut dyn Guest) -> Result<(), Missing> {
        let next = self.scheduler.tasks.running_address(guest)?;
        match self.turns.get(&stop.cpu) {
            Some((previous, _)) if *previous == next => {}
            Some((previous, _)) => self.lives.entry(*previous).or_default().stop = Some(stop),
            None => self.first_stops.push(stop),
        }
        if self.turns.get(&stop.cpu).is_none_or(|(previous, _)| *previous != next) {
            self.turns.insert(stop.cpu, (next, stop.icount + 1));
        }
        Ok(())
    }

    fn add_event(&mut self, task: u64, event: TaskEvent, stop: Stop, guest: &mut dyn Guest) {
        let is_successor = self.starts_late || self.lives.contains_key(&task);
        let life = self.lives.entry(task).or_default();
        match event {
            TaskEvent::Booted => {
                self.lives.clear();
                self.booted = Some(stop.icount);
            }
            TaskEvent::Created => {
                *life = Life { created: Some(stop.icount), is_successor, ..Life::default() }
            }
            TaskEvent::Deleted => life.has_ended = true,
            TaskEvent::Exited => *life = Life { has_ended: true, stop: Some(stop), ..Life::default() },
            TaskEvent::Scheduled => {
                life.has_ended = false;
                life.stop = Some(stop);
            }
            TaskEvent::Called(call) => {
                // An interrupt of an RTOS may make the same call on another stack. Linux randomizes the depth of its stacks.
                let sp = if self.scheduler.tasks.is_rtos() { call.return_point.sp } else { 0 };
                let object =
                    call.object().filter(|object| life.is_successor && !life.objects.contains(object));
                life.objects.extend(
                    object.filter(|object| self.scheduler.kernel.holder(*object, guest) != Some(task)),
                );
                let replaced =
                    life.calls.insert(ReturnPoint { sp, ..call.return_point }, (stop.icount, call));
                if let Some((_, previous)) = replaced.filter(|(_, previous)| previous.is_syscall) {
                    life.previous_syscall = Some(previous);
                }
            }
        }
    }
}
