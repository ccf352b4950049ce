//! The recorder, which appends events to the log as they happen. Its methods mirror the replayer's.

use crate::chaos::Director;
use crate::controls::{CUTOFF_CODE, Cutoff, RecordControls, Supervisor};
use crate::machine::Machine;
use crate::machine::cpu::chaos::ChaosAction;
use crate::queue::AsyncQueue;
use crate::role;
use heddle_proto::{AsyncEvent, Body, Event};

/// The recording side of the log. It collects the events, and owns the sources of the guest's async input.
///
/// # Invariants
///
/// - Events have consecutive indexes from 0, and [`Recorder::take_events`] returns each at most once, in that order.
/// - Their icounts never decrease. The emulator upholds this by passing the machine's icount.
/// - The first failure is final. Later events still advance the index, but are dropped.
/// - A cutoff stays set unless the host requests a shutdown. The emulator runs no guest code while it is set.
/// - The controls affect the guest only through events, so a replay does not need them.
pub struct Recorder {
    events: Vec<Event>,
    count: u64,
    /// The async events that are waiting to be delivered to the guest.
    queue: AsyncQueue,
    /// Applies the recording's controls, if it has any.
    supervisor: Option<Supervisor>,
    /// Chooses the chaos actions, if chaos scheduling is on.
    director: Option<Director>,
    /// The reason to end the guest.
    cutoff: Option<Cutoff>,
    /// The error that ended the recording. Later events are dropped, because no replay could reproduce them.
    failure: Option<String>,
}

impl Recorder {
    /// Creates a recorder at the beginning of a log.
    pub fn new(queue: AsyncQueue) -> Recorder {
        Recorder {
            events: vec![],
            count: 0,
            queue,
            supervisor: None,
            director: None,
            cutoff: None,
            failure: None,
        }
    }

    /// Appends an event that is tagged with the current thread role (vCPU or iothread), and returns a copy of
    /// the event.
    pub fn event(&mut self, icount: u64, body: Body) -> Event {
        let event = Event { icount, role: role::current(), body };
        if self.failure.is_none() {
            self.events.push(event.clone());
        }
        self.count += 1;
        event
    }

    /// Returns the index of the next event.
    pub fn index(&self) -> u64 {
        self.count
    }

    /// Removes and returns the events recorded since the last call.
    pub fn take_events(&mut self) -> Vec<Event> {
        // The next batch is probably about as large as this one, so reserve the space to avoid reallocations.
        let next_batch = Vec::with_capacity(self.events.len());
        std::mem::replace(&mut self.events, next_batch)
    }

    /// Ends the recording with the error `reason`, unless it has already failed.
    pub(crate) fn fail(&mut self, reason: &str) {
        self.failure.get_or_insert_with(|| reason.into());
    }

    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    pub(crate) fn cutoff(&self) -> Option<Cutoff> {
        self.cutoff
    }

    pub(crate) fn set_controls(&mut self, controls: RecordControls, machine: &mut Machine) {
        assert!(
            controls.chaos_seed.is_none() || machine.version().has_chaos(),
            "chaos scheduling needs machine 3 or later"
        );
        self.director = controls.chaos_seed.map(|seed| Director::new(seed, machine));
        self.supervisor = Some(Supervisor::new(controls, machine));
    }

    /// Returns whether an async event is waiting that `machine` can accept now.
    pub(crate) fn has_async(&self, machine: &Machine) -> bool {
        !machine.bottom_halves.is_empty() || !self.queue.is_empty(machine.input_capacity())
    }

    /// Appends and returns the next async event that `machine` can run. Bottom halves come before queued events.
    pub(crate) fn next_async(&mut self, machine: &Machine) -> Option<Event> {
        let body = match machine.bottom_halves.first() {
            Some(half) => Body::Async(AsyncEvent::BottomHalf { id: half.id }),
            None => loop {
                let body = self.queue.pop(machine.input_capacity())?;
                let Body::Async(event) = &body else { break body };
                if machine.can_run_async(event) {
                    break body;
                }
            },
        };
        Some(self.event(machine.icount, body))
    }

    /// Returns the exit code with which the iothread must power the machine off now, if it must.
    pub(crate) fn shutdown_code(&mut self) -> Option<u16> {
        let requested = self.queue.shutdown_requested();
        // The host's request takes precedence, because it may be a reaction to the guest's last output.
        self.cutoff = self.cutoff.filter(|_| requested.is_none());
        requested.or(self.cutoff.map(|_| CUTOFF_CODE))
    }

    /// Chooses the chaos actions for the current icount. The caller must record and apply each of them.
    pub(crate) fn decide_chaos(&mut self, machine: &mut Machine) -> Vec<ChaosAction> {
        self.director.as_mut().map(|director| director.decide(machine)).unwrap_or_default()
    }

    /// Queues the scripted input and the delayed completions that are due, and returns whether there were any.
    pub(crate) fn queue_due_input(&mut self, machine: &mut Machine) -> bool {
        let Recorder { queue, supervisor, director, .. } = self;
        let has_completed =
            director.as_mut().is_some_and(|director| director.complete_requests(machine, queue));
        supervisor.as_mut().is_some_and(|supervisor| supervisor.run_script(machine, queue)) || has_completed
    }

    /// Decides whether the guest must end here. If so, the iothread powers it off in its next step.
    pub(crate) fn decide_cutoff(&mut self, machine: &Machine, check_every: u64) -> Option<Cutoff> {
        if let (None, Some(supervisor)) = (self.cutoff, &mut self.supervisor) {
            self.cutoff = supervisor.cutoff(machine, &self.queue, check_every);
        }
        self.cutoff
    }

    /// Returns the icount at which the controls need the guest to stop next.
    pub(crate) fn run_limit(&self, machine: &Machine) -> u64 {
        let supervised = self.supervisor.as_ref().map(|supervisor| supervisor.run_limit(machine.icount));
        let directed = self.director.as_ref().map(|director| director.run_limit(machine));
        supervised.into_iter().chain(directed).min().unwrap_or(u64::MAX)
    }
}
