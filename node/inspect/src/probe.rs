//! Evaluates a search's expressions at each hit, while the emulator waits. Both emulators use the same probe.
//!
//! A hit that needs the result of its call stays *open* until a CPU reaches the call's return address with the caller's
//! stack pointer. That may happen in a later span, whose replay then continues with the same probe.

mod address_space;
mod backtrace;
pub mod plan;
mod returns;
pub(crate) mod stepper;
pub mod store;
pub(crate) mod task_history;
pub mod task_log;

use crate::error::QueryError;
use crate::guest_symbols::GuestSymbols;
use address_space::{AddressSpace, KernelOnly};
use anyhow::{Result, bail};
use backtrace::AtHit;
use heddle_observe::call_tree::Switch;
use heddle_observe::hits::{Kind, RawHit, Window, overlap};
use heddle_observe::probe_messages::{Arrival, Departure};
use heddle_proto::query::values::HitValues;
use heddle_symbols::{
    Architecture, Expression, Guest, Load, Missing, NoGuest, Process, Register, ReturnPoint, Symbols,
};
use plan::{Plan, Site};
use returns::Interruptions;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use stepper::Stepper;
use store::Store;
use task_history::TaskHistory;
use task_log::TaskLog;

/// The maximum number of open calls. Further calls get no result.
const OPEN_CALLS_MAX: usize = 100_000;
/// The maximum number of changes without an exact position that are kept for another replay.
const LATE_WRITES_MAX: usize = 1_000_000;

/// The state of a search with values. A clone can repeat a replay, which invalidates the other clones.
#[derive(Clone)]
pub struct Probe {
    plan: Arc<Plan>,
    window: Window,
    store: Store,
    open: BTreeMap<ReturnPoint, Vec<OpenCall>>,
    open_count: usize,
    interruptions: Interruptions,
    /// The reasons why conditions could not be evaluated.
    undecided: BTreeSet<Missing>,
    late_writes: Vec<RawHit>,
    /// The loads of programs, if the plan needs them.
    loads: Arc<[Load]>,
    /// The log that gets the hits instead, if they are the switches between tasks.
    pub tasks: Option<TaskLog>,
    switch: Option<Switch>,
    /// The history that gets the hits instead, if they are the events of tasks.
    pub(crate) history: Option<TaskHistory>,
    /// The search that gets the hits instead, if they are the candidates for a step.
    pub(crate) stepper: Option<Stepper>,
}

/// The parts of a hit's expressions that have been evaluated at the hit itself.
#[derive(Clone)]
pub struct Capture {
    site: Arc<Site>,
    /// The conditions that are not known to hold.
    conditions: Vec<Expression>,
    values: Vec<Captured>,
    /// The fields that describe the stack.
    backtrace: HitValues,
    /// The return to wait for.
    awaited: Option<ReturnPoint>,
    /// The address space, if there is a return to wait for.
    address_space: AddressSpace,
}

#[derive(Clone)]
enum Captured {
    /// The text of the value, and its detail.
    Formatted(String, Option<String>),
    Waiting(Expression),
}

#[derive(Clone)]
struct OpenCall {
    slot: usize,
    hit: RawHit,
    capture: Capture,
}

impl Probe {
    /// Creates a probe without hits.
    pub fn new(plan: Arc<Plan>, window: Window, loads: Arc<[Load]>) -> Result<Probe> {
        let store = Store::new()?;
        Ok(Probe {
            plan,
            window,
            store,
            open: BTreeMap::new(),
            open_count: 0,
            interruptions: Interruptions::default(),
            undecided: BTreeSet::new(),
            late_writes: vec![],
            loads,
            tasks: None,
            switch: None,
            history: None,
            stepper: None,
        })
    }

    /// Creates a probe that passes its hits to a log of tasks.
    pub fn of_tasks(symbols: Arc<GuestSymbols>, log: TaskLog) -> Result<Probe> {
        let plan = Plan::empty(symbols).into();
        Ok(Probe { tasks: Some(log), ..Probe::new(plan, Window::ALL, Arc::default())? })
    }

    /// Creates a probe that passes its hits to the history of the tasks.
    pub(crate) fn of_history(symbols: Arc<GuestSymbols>, history: TaskHistory) -> Result<Probe> {
        let plan = Plan::empty(symbols).into();
        Ok(Probe { history: Some(history), ..Probe::new(plan, Window::ALL, Arc::default())? })
    }

    /// Creates a probe that passes its hits to the search for a line.
    pub(crate) fn of_stepper(symbols: Arc<GuestSymbols>, stepper: Stepper) -> Result<Probe> {
        let plan = Plan::empty(symbols).into();
        Ok(Probe { stepper: Some(stepper), ..Probe::new(plan, Window::ALL, Arc::default())? })
    }

    /// Returns whether the probe looks for the end of a step, and so ignores every hit outside the job's window.
    pub fn is_step(&self) -> bool {
        self.stepper.is_some()
    }

    /// Returns the guest's symbols.
    pub fn symbols(&self) -> &Symbols {
        &self.plan.symbols.table
    }

    /// Returns the switch of tasks that the last hit has started.
    pub fn take_switch(&mut self) -> Option<Switch> {
        self.switch.take()
    }

    /// Returns whether a further hit can change the answer.
    pub fn wants_hits(&self) -> bool {
        self.store.failure().is_none()
            && (self.window.keeps_last || self.store.certain() < self.window.limit)
            && self.stepper.as_ref().is_none_or(Stepper::wants_hits)
    }

    /// Ignores all further hits, because they belong to another span. They can still show that a call was abandoned.
    pub fn end_window(&mut self) {
        self.window.before = 0;
    }

    /// Evaluates the expressions at a hit. Returns `None` if the hit is not wanted. [`Probe::add`] must follow.
    pub fn capture(&mut self, hit: &RawHit, guest: &mut dyn Guest) -> Option<Capture> {
        self.switch = self.tasks.as_mut().and_then(|tasks| tasks.observe(hit, guest));
        self.history.iter_mut().for_each(|history| history.observe(hit, guest));
        self.stepper.iter_mut().for_each(|stepper| stepper.examine(hit, guest));
        let site = self.plan.site(hit)?.clone();
        let return_point = |guest: &mut dyn Guest| {
            (!hit.is_handler).then(|| ReturnPoint::of_call(guest, site.architecture))?
        };
        // A new frame shows that earlier calls in its place were abandoned. After a tail call, they all return together.
        if !self.open.is_empty()
            && let Some(point) = return_point(guest).filter(|point| self.open.contains_key(point))
            && (hit.related == point.pc || site.syscall.is_some())
        {
            self.abandon(point, guest);
        }
        // An early hit may yet move back by one instruction.
        (self.wants_hits() && (self.window.from..=self.window.before).contains(&hit.icount)).then_some(())?;
        let running = Load { icount: hit.icount, address: hit.code(), shift: hit.pc_shift };
        let guest = &mut Process {
            guest,
            tasks: self.plan.tasks.as_deref(),
            programs: &self.plan.symbols.table.programs,
            running,
            loads: &self.loads,
        };
        // Other processes have their own data at the addresses of a program's variable.
        if let Some((address, bytes)) =
            self.plan.variable.filter(|_| matches!(hit.kind, Kind::Read | Kind::Write) && hit.related == 0)
        {
            overlap((guest.loaded_address(address)?, bytes), (hit.address, hit.bytes.into())).then_some(())?;
        }
        let mut conditions = vec![];
        if let Some((tasks, wanted)) = self.plan.tasks.as_ref().zip(self.plan.process.as_ref()) {
            match tasks.running(guest) {
                Ok(task) => tasks.is_selected(&task, wanted).then_some(())?,
                Err(missing) => conditions.push(Expression::missing(missing)),
            }
        }
        for condition in site.conditions.iter().map(|condition| condition.capture(guest)) {
            match condition.early_truth() {
                Ok(holds) => holds.then_some(())?,
                Err(_) => conditions.push(condition),
            }
        }
        let may_page_in = self.plan.has_calls && self.plan.symbols.table.has_running_linux();
        let must_wait = |rest: &Expression, guest: &mut dyn Guest| {
            rest.uses_result() || (may_page_in && rest.lacks_page(guest))
        };
        let capture = |(_, expression): &(String, Expression)| match expression.capture(guest) {
            rest if must_wait(&rest, guest) => Captured::Waiting(rest),
            known => Captured::Formatted(known.format(guest), self.detail(&known, hit, guest)),
        };
        let values = Vec::from_iter(site.values.iter().map(capture));
        let waits = values.iter().any(|value| matches!(value, Captured::Waiting(_)))
            || conditions.iter().any(|condition| must_wait(condition, guest));
        Some(Capture {
            backtrace: self.backtrace(hit, site.architecture, guest),
            awaited: waits.then(|| return_point(guest)).flatten(),
            address_space: if waits {
                AddressSpace::of(guest, site.architecture)
            } else {
                AddressSpace::default()
            },
            site,
            conditions,
            values,
        })
    }

    /// Adds a hit. Returns the point at which the emulator must call [`Probe::arrive`], if the hit stays open.
    pub fn add(&mut self, hit: RawHit, capture: Option<Capture>) -> Option<ReturnPoint> {
        self.stepper.iter_mut().for_each(|stepper| stepper.add(&hit));
        self.window.contains(hit.icount).then_some(())?;
        if hit.kind == Kind::LateWrite && self.late_writes.len() < LATE_WRITES_MAX {
            self.late_writes.push(hit);
        }
        let capture = capture?;
        let call = OpenCall { slot: self.store.reserve(capture.conditions.is_empty())?, hit, capture };
        let Some(point) = call.capture.awaited.filter(|_| self.open_count < OPEN_CALLS_MAX) else {
            self.close(call, Err(Missing::Unavailable));
            return None;
        };
        self.open.entry(point).or_default().push(call);
        self.open_count += 1;
        Some(point)
    }

    /// Closes the calls that return to the instruction at `pc`. Returns that point if other processes still wait for it.
    pub fn arrive(&mut self, pc: u64, arrival: Arrival, guest: &mut dyn Guest) -> Option<ReturnPoint> {
        let architecture = self.architecture_at(pc)?;
        let point = ReturnPoint {
            pc,
            sp: guest.register(architecture, Register::Dwarf(architecture.stack_pointer()))?,
        };
        let address_space = self.open.contains_key(&point).then(|| AddressSpace::of(guest, architecture))?;
        for call in self.take_open(point, address_space) {
            let keeps_memory = call.capture.address_space.root == address_space.root || pc >> 63 == 0;
            match self.interruptions.check_return(call.hit.icount, pc, arrival, self.symbols()) {
                Err(missing) => self.close(call, Err(missing)),
                Ok(()) if keeps_memory => self.close(call, Ok(guest)),
                Ok(()) => self.close(call, Ok(&mut KernelOnly(guest))),
            }
        }
        self.open.contains_key(&point).then_some(point)
    }

    /// Closes the calls that would return at `point`, because the CPU makes a new call with that point.
    pub fn abandon(&mut self, point: ReturnPoint, guest: &mut dyn Guest) {
        self.give_up(point, Missing::NoReturn, guest);
    }

    /// Notes that a trap has followed an instruction at `icount`, and has hidden its target.
    pub fn interrupt(&mut self, departure: Departure, icount: u64) {
        let symbols = &self.plan.symbols.table;
        self.interruptions.add(departure, icount, symbols);
        // 32-bit Arm can skip a call, and then continues at its return address.
        if let Departure::Call(pc) = departure
            && self.architecture_at(pc) == Some(Architecture::Arm)
        {
            self.interruptions.add(Departure::Branch(pc), icount, symbols);
        }
    }

    /// Closes the calls that would return at `point`, if the CPU may be resuming a later call with that point.
    pub fn resume_call(&mut self, point: ReturnPoint, guest: &mut dyn Guest) {
        let is_older =
            |call: &OpenCall| self.interruptions.has_since(Departure::Call(point.pc), call.hit.icount);
        if self.open.get(&point).is_some_and(|calls| calls.iter().any(is_older)) {
            self.give_up(point, Missing::Unavailable, guest);
        }
    }

    /// Returns the points at which open calls will return.
    pub fn awaited(&self) -> impl Iterator<Item = ReturnPoint> {
        self.open.keys().copied()
    }

    /// Returns the architecture of the code at `pc`, if an open call returns there.
    pub fn architecture_at(&self, pc: u64) -> Option<Architecture> {
        let (_, calls) =
            self.open.range(ReturnPoint { pc, sp: 0 }..=ReturnPoint { pc, sp: u64::MAX }).next()?;
        Some(calls[0].capture.site.architecture)
    }

    /// Returns whether the answer depends on a call that has not returned.
    pub fn needs_next_span(&self) -> bool {
        let wanted = self.store.wanted_slots(self.window);
        self.store.failure().is_none() && self.open.values().flatten().any(|call| wanted.contains(&call.slot))
    }

    /// Returns the hits of kind [`Kind::LateWrite`], whether or not their conditions hold.
    pub fn late_writes(&self) -> &[RawHit] {
        &self.late_writes
    }

    /// Gives up on the open calls. Returns the hits, and notes on those that may be missing.
    pub fn finish(mut self) -> Result<(Store, Vec<String>)> {
        for call in std::mem::take(&mut self.open).into_values().flatten() {
            self.close(call, Err(Missing::NoReturn));
        }
        if let Some(reason) = self.store.failure() {
            bail!(QueryError::Invalid(reason.into()));
        }
        let note =
            |missing| format!("some hits are left out, because a value in their condition is {missing}");
        let undecided = self.undecided.into_iter().filter(|missing| *missing != Missing::NoReturn);
        Ok((self.store, undecided.map(note).chain(self.plan.value_notes.take()).collect()))
    }

    /// Closes the current process's calls that would return at `point`.
    fn give_up(&mut self, point: ReturnPoint, reason: Missing, guest: &mut dyn Guest) {
        let Some(calls) = self.open.get(&point) else { return };
        let address_space = AddressSpace::of(guest, calls[0].capture.site.architecture);
        for call in self.take_open(point, address_space) {
            self.close(call, Err(reason));
        }
    }

    /// Removes the calls that return at `point`. Processes can have their stacks at the same address.
    fn take_open(&mut self, point: ReturnPoint, address_space: AddressSpace) -> Vec<OpenCall> {
        let is_own = |call: &OpenCall| {
            !address_space.is_in_user_mode || call.capture.address_space.root == address_space.root
        };
        let (own, others): (Vec<_>, Vec<_>) =
            self.open.remove(&point).into_iter().flatten().partition(is_own);
        self.open.extend((!others.is_empty()).then_some((point, others)));
        self.open_count -= own.len();
        own
    }

    /// Completes a hit, given the guest after its call or the reason why the call has no result.
    fn close(
        &mut self,
        OpenCall { slot, hit, capture }: OpenCall,
        returned: Result<&mut dyn Guest, Missing>,
    ) {
        let missing = returned.as_ref().err().copied();
        let rest = |expression: Expression| {
            missing.map(|missing| expression.without_result(missing)).unwrap_or(expression)
        };
        let guest: &mut dyn Guest = match returned {
            Ok(guest) => guest,
            Err(_) => &mut NoGuest,
        };
        let truths =
            Vec::from_iter(capture.conditions.into_iter().map(|condition| rest(condition).is_true(guest)));
        if truths.iter().any(|truth| *truth != Ok(true)) {
            self.undecided.extend(
                truths.iter().filter(|_| !truths.contains(&Ok(false))).filter_map(|truth| truth.err()),
            );
            return self.store.release(slot);
        }
        let mut values = capture.backtrace;
        for (value, (name, _)) in capture.values.into_iter().zip(&capture.site.values) {
            let (text, detail) = match value {
                Captured::Formatted(text, detail) => (text, detail),
                Captured::Waiting(expression) => {
                    let expression = rest(expression);
                    (expression.format(guest), self.detail(&expression, &hit, guest))
                }
            };
            values.values.push((name.clone(), text));
            values.details.extend(detail.map(|detail| (name.clone(), detail)));
        }
        values.syscall = capture.site.syscall.clone();
        self.store.fill(slot, hit, &values);
    }

    fn detail(&self, value: &Expression, hit: &RawHit, guest: &mut dyn Guest) -> Option<String> {
        value.detail(guest, |address| self.symbols().function_starting_at(address, hit.pc_shift))
    }

    fn backtrace(&self, hit: &RawHit, architecture: Architecture, guest: &mut dyn Guest) -> HitValues {
        if !self.plan.has_backtraces
            || !matches!(hit.kind, Kind::Call | Kind::Point | Kind::Read | Kind::Write)
        {
            return HitValues::default();
        }
        AtHit { hit, architecture, symbols: self.symbols(), tasks: self.plan.tasks.as_deref(), guest }
            .unwind()
    }
}
