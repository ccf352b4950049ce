//! Compares two replays by pausing them, which needs no plugin.
//!
//! The baseline (side A) and the candidate (side B) start at the same position and pause at the same icounts.
//! When their registers differ, the interval after the last matching pause is searched again in smaller
//! steps, down to a single instruction. If the registers always match, the search is repeated with full
//! snapshots. The candidate may have modified input files. If the guest merely copies the modified bytes into
//! RAM, the report lists them as differences in the inputs, not as differences in the guest's behaviour.

use super::traces::{EXIT, Executed, STALL, STATE};
use super::{BLOCK_INSTRUCTIONS_MAX, Side};
use crate::files::replaced_file;
use crate::qemu::disassembly;
use crate::qemu::registers::{diff_registers, linear_pc, without_resume_flag};
use crate::qemu::saved_fields::take_unshared_fields;
use crate::qemu::snapshot::Captured;
use crate::qemu::snapshot::difference::{
    Difference, abridge, difference, omitted_differences, page_hashes, shared_difference,
};
use crate::qemu::span::{Overlay, QemuSpan};
use crate::qemu::stepper::{Reached, Stepper};
use crate::qemu::timeline::printed_bytes;
use anyhow::{Context, Result, anyhow, bail, ensure};
use heddle_proto::Hash;
use heddle_proto::qemu::is_other_release;
use heddle_proto::run::slots;
use heddle_proto::verdict::Finding;
use heddle_qemu::vmstate::PAGE;
use heddle_replay_engine::page_tree::BlockSource;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The number of evenly spaced points at which one search pass compares registers. Each comparison is cheap.
const REGISTER_PROBES: u64 = 48;
/// The number of evenly spaced points at which one search pass compares snapshots. Each comparison takes
/// about a third of a second.
const STATE_PROBES: u64 = 8;
/// If files are replaced, the registers are compared after every instruction of a range that starts at
/// power-on and is at most this long. That also finds an effect that would disappear between two probes.
const EVERY_INSTRUCTION_MAX: u64 = 1024;
/// The number of differing pages after which the comparison stops, because more would add no information.
const EFFECTS_MAX: usize = 400;
/// The maximum number of differences in a divergence report.
const LINES_MAX: usize = 24;

/// The parts of the state that a search compares.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Probes {
    /// First the console and the registers, which is cheap, and then snapshots.
    All,
    Snapshots,
}

/// The way in which the states differ before a reported instruction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Before {
    Equal,
    Registers,
    /// Only the snapshots differ.
    State,
    /// The registers are equal, and the snapshots were not compared.
    Unknown,
}

/// The result of pausing both replays around an instruction.
pub(super) struct Report {
    pub(super) finding: Finding,
    pub(super) before: Before,
    /// Whether an AArch64 QEMU runs 32-bit code, whose registers its gdb server does not show.
    pub(super) has_hidden_registers: bool,
    /// The baseline, paused near the instruction.
    pub(super) baseline: Stepper,
}

/// Searches for a difference between two replays.
pub(super) struct Sampler<'a> {
    a: &'a Side,
    b: &'a Side,
    inputs: Inputs,
    is_cancelled: &'a (dyn Fn() -> bool + Sync),
    /// The number of instructions that both sides have replayed so far.
    pub(super) replayed: u64,
}

/// The differences between the input files and disks of the baseline and the candidate.
struct Inputs {
    /// A description of each file or disk that differs.
    lines: Vec<String>,
    /// Whether a byte x of the baseline's inputs is a byte y in the candidate's, at index `256 * x + y`.
    is_replaced: Vec<bool>,
    /// The paths of the devices' fields that differ before the guest runs.
    fields: BTreeSet<String>,
}

impl Inputs {
    /// Compares the files and disks of two replays.
    fn new(a: &Side, b: &Side) -> Result<Inputs> {
        let mut inputs = Inputs { lines: vec![], is_replaced: vec![false; 1 << 16], fields: BTreeSet::new() };
        let x = &a.span.contents;
        let y = &b.span.contents;
        let slots = slots(&a.span.manifest);
        for (slot, (x, y)) in slots.iter().zip(x.files.iter().zip(&y.files)).filter(|(_, (x, y))| x != y) {
            inputs.lines.push(replaced_file::describe(&slot.image.name, x, y));
            inputs.add_replacements(x, y);
        }
        for (slot, (x, y)) in slots.iter().skip(x.files.len()).zip(x.disks.iter().zip(&y.disks)) {
            let change = replaced_file::compare_disks(x, y, |x, y| inputs.add_replacements(x, y));
            let change = a.span.blocks().unless_disk_failed(change)?;
            inputs.lines.extend((change.bytes > 0).then(|| change.describe(&slot.image.name)));
        }
        if !inputs.lines.is_empty() {
            inputs.add_loaded_state(a, b)?;
        }
        Ok(inputs)
    }

    /// Adds the differences that QEMU creates by loading the files. The files alone do not show them, because
    /// two ELF files can load different offsets at the same address.
    fn add_loaded_state(&mut self, a: &Side, b: &Side) -> Result<()> {
        let Some((x, y)) = capture_both(&mut start(a)?, &mut start(b)?)? else { return Ok(()) };
        let found = compare_pages(a, b, &x, &y, |_, p, q| {
            self.add_replacements(p, q);
            true
        })?;
        self.fields = found.fields.into_iter().map(|(path, ..)| path).collect();
        Ok(())
    }

    /// Notes that `b` replaces `a`. The shorter one counts as padded with zeros, as unused memory is.
    fn add_replacements(&mut self, a: &[u8], b: &[u8]) {
        let byte = |bytes: &[u8], at: usize| bytes.get(at).copied().unwrap_or(0);
        for at in 0..a.len().max(b.len()) {
            self.is_replaced[Inputs::index(byte(a, at), byte(b, at))] = true;
        }
    }

    /// Returns whether all differences between two RAM pages could have been copied from the input files.
    /// That is the case if, wherever `a` has byte x and `b` has a different byte y, the candidate's inputs
    /// also replace an x with a y somewhere.
    fn explain(&self, a: &[u8], b: &[u8]) -> bool {
        a.iter().zip(b).all(|(x, y)| x == y || self.is_replaced[Inputs::index(*x, *y)])
    }

    fn index(x: u8, y: u8) -> usize {
        usize::from(x) << 8 | usize::from(y)
    }
}

/// The result of a search.
pub(super) enum Searched {
    Found(Box<Report>),
    /// There is no difference. `is_complete` is false if the baseline has stalled.
    Nothing {
        is_complete: bool,
    },
}

enum PassResult {
    /// The replays diverge after icount `lo`, and no later than `hi`.
    Diverged { lo: u64, hi: u64 },
    /// The replays matched at every pause.
    Equal,
}

impl<'a> Sampler<'a> {
    pub(super) fn new(
        a: &'a Side,
        b: &'a Side,
        is_cancelled: &'a (dyn Fn() -> bool + Sync),
    ) -> Result<Sampler<'a>> {
        Ok(Sampler { a, b, inputs: Inputs::new(a, b)?, is_cancelled, replayed: 0 })
    }

    /// Finds the first difference that appears after the start of `range`, and no later than its end.
    pub(super) fn first_effect(&mut self, range: Range<u64>, probes: Probes) -> Result<Option<Finding>> {
        Ok(match self.search(range.clone(), probes)? {
            Searched::Found(report) => Some(report.finding),
            // If the baseline stalls, the rest of the recording was not compared, so the files may have an effect.
            Searched::Nothing { is_complete } => (is_complete && !self.inputs.lines.is_empty())
                .then(|| replaced_file::no_effect(range.end, self.inputs.lines.clone())),
        })
    }

    /// Like [`Sampler::first_effect`], but returns the whole report.
    pub(super) fn search(
        &mut self,
        Range { start: from, end: to }: Range<u64>,
        probes: Probes,
    ) -> Result<Searched> {
        ensure!(!(self.is_cancelled)(), "the task was cancelled");
        let mut searches = vec![(true, to)];
        let mut printed = None;
        let mut is_complete = true;
        if probes == Probes::All {
            let mut x = start(self.a)?;
            let mut y = start(self.b)?;
            advance_both(&mut x, &mut y, to)?;
            self.count(&x, &y);
            is_complete = !x.has_stalled;
            // If the console outputs differ, search only up to the point where they start to differ. An
            // emulator bug can make the guest print wrong output without leaving a lasting change in its state.
            // Comparing states at intervals over the whole range would miss such a bug.
            printed = console_difference(self.a, &x, &y)?.filter(|at| *at > from);
            let end = printed.unwrap_or(to);
            searches = vec![(false, end), (true, end)];
        }
        for (compares_snapshots, to) in searches {
            let mut equal_at = from;
            while let Some(icount) = self.narrow((equal_at, to), compares_snapshots)? {
                let mut report = self.report(icount)?;
                if report.finding.kind == EXIT
                    && let Some(later) = self.find_untranslatable(icount)?
                {
                    report = self.report(later)?;
                }
                if !report.finding.differs.is_empty() {
                    return Ok(Searched::Found(report.into()));
                }
                // The difference is not reproducible, so the guest did not cause it. For example, the host was so
                // slow that one replay seemed stuck.
                equal_at = icount;
            }
            if printed.is_some() && (compares_snapshots || !self.inputs.lines.is_empty()) {
                // An instruction printed another byte, although the states did not differ at any pause.
                let mut report = self.report(to)?;
                report.finding.kind = "output".into();
                report.finding.differs = vec!["console output".into()];
                return Ok(Searched::Found(report.into()));
            }
        }
        Ok(Searched::Nothing { is_complete })
    }

    /// Returns the first icount after `lo`, and no later than `hi`, at which the search sees a difference.
    fn narrow(&mut self, (mut lo, mut hi): (u64, u64), compares_snapshots: bool) -> Result<Option<u64>> {
        let mut found = None;
        while hi - lo > 1 || found.is_none() {
            ensure!(!(self.is_cancelled)(), "the task was cancelled");
            let pass = self.search_pass((lo, hi), compares_snapshots)?;
            let PassResult::Diverged { lo: after, hi: until } = pass else { break };
            found = Some(until);
            if (after, until) == (lo, hi) {
                break;
            }
            lo = after;
            hi = until;
        }
        Ok(found)
    }

    /// Runs both replays from `lo` to `hi`, comparing them at evenly spaced icounts.
    fn search_pass(&mut self, (lo, hi): (u64, u64), compares_snapshots: bool) -> Result<PassResult> {
        let Sampler { a, b, ref inputs, .. } = *self;
        let probes = if compares_snapshots { STATE_PROBES } else { REGISTER_PROBES };
        let is_short = lo == 0 && hi <= EVERY_INSTRUCTION_MAX;
        let checks_all = is_short && !compares_snapshots && !inputs.lines.is_empty();
        let step = if checks_all { 1 } else { (hi - lo).div_ceil(probes).max(1) };
        let mut x = start(a)?;
        let mut y = start(b)?;
        advance_both(&mut x, &mut y, lo)?;
        let mut equal_at = lo;
        let mut next = lo;
        let mut found = PassResult::Equal;
        while next < hi {
            next = (next + step).min(hi);
            let (reached_a, reached_b) = advance_both(&mut x, &mut y, next)?;
            let end = match (reached_a, reached_b) {
                (Reached::Target, Reached::Target) => {
                    let is_equal = if compares_snapshots {
                        is_state_equal(a, b, &mut x, &mut y, inputs)?
                    } else {
                        differing_registers(a, b, &mut x, &mut y)?.is_empty()
                    };
                    if is_equal {
                        equal_at = next;
                        continue;
                    }
                    next
                }
                (Reached::Exited(stderr), _) | (Reached::Stuck(_), Reached::Exited(stderr)) => {
                    bail!("QEMU exited while replaying the baseline: {stderr}")
                }
                // The baseline reached the target icount, but the candidate is stuck before it.
                (Reached::Target, Reached::Stuck(at)) => at.max(equal_at) + 1,
                (Reached::Target, Reached::Exited(_)) => next,
                // Both replays stopped at the same icount, so the guest has powered off.
                (Reached::Stuck(at), Reached::Stuck(other)) if at == other => break,
                (Reached::Stuck(at), Reached::Stuck(other)) => at.min(other).max(equal_at) + 1,
                (Reached::Stuck(at), Reached::Target) => at.max(equal_at) + 1,
            };
            found = PassResult::Diverged { lo: equal_at, hi: end.min(hi).max(equal_at + 1) };
            break;
        }
        self.count(&x, &y);
        Ok(found)
    }

    /// Returns the icount after a later instruction of the block at which the candidate has ended, if that instruction is at fault.
    /// QEMU translates a whole block before it runs the first instruction, unless it is told to make shorter blocks.
    fn find_untranslatable(&mut self, hi: u64) -> Result<Option<u64>> {
        let mut y = start(self.b)?;
        if y.advance(hi - 1)? != Reached::Target {
            return Ok(None);
        }
        // Each version knows at least one of these names.
        for command in ["singlestep on", "one-insn-per-tb on"] {
            y.hmp(command)?;
        }
        for icount in hi..=self.a.span.to.icount.min(hi + BLOCK_INSTRUCTIONS_MAX) {
            match y.advance(icount)? {
                Reached::Target => {}
                Reached::Exited(_) => return Ok((icount > hi).then_some(icount)),
                Reached::Stuck(_) => break,
            }
        }
        Ok(None)
    }

    /// Replays both sides again, and compares them before and after instruction `hi`.
    pub(super) fn report(&mut self, hi: u64) -> Result<Report> {
        let (mut report, mut y) = self.pause_before(hi)?;
        let Report { finding, baseline: x, .. } = &mut report;
        let (_, reached_b) = advance_both(x, &mut y, hi - 1)?;
        let before = x.registers()?;
        finding.instruction = x.instruction(&before);
        finding.pc = linear_pc(&before);
        finding.hart = x.cpu_for_report();
        if !matches!(reached_b, Reached::Exited(_)) {
            // Reading the registers can change them, so treat both sides alike.
            y.registers()?;
        }
        let differs = &mut finding.differs;
        let kind = match advance_both(x, &mut y, hi)? {
            (Reached::Target, Reached::Target) => {
                differs.extend(differing_registers(self.a, self.b, x, &mut y)?);
                if let Some((p, q)) = capture_both(x, &mut y)? {
                    let Classified { effects, pages, copies } =
                        classify_differences(self.a, self.b, &p, &q, &self.inputs)?;
                    differs.extend(effects.lines(usize::MAX));
                    let long = Vec::from_iter(
                        effects.fields.iter().filter_map(|(path, ..)| effects.long_fields.get(path)),
                    );
                    differs.extend((!long.is_empty()).then(|| "and further bytes of these fields".into()));
                    let disks = effects.disks.iter().filter_map(|disk| q.root.leaves.get(disk));
                    let contents = long.into_iter().chain(disks).chain(&pages).flat_map(|hash| hash.0);
                    finding.contents =
                        Some(Hash::of(&Vec::from_iter(differs.concat().bytes().chain(contents))));
                    finding.inputs.extend(copies.into_iter().take(LINES_MAX));
                }
                STATE
            }
            (_, Reached::Stuck(at)) => {
                differs.push(stall_line(at));
                differs.extend(differing_registers(self.a, self.b, x, &mut y)?);
                STALL
            }
            (_, Reached::Exited(stderr)) => {
                differs.push(exit_line(&stderr));
                EXIT
            }
            (Reached::Stuck(at), _) => {
                differs.push(format!("side A stands still at icount {at}, side B goes on"));
                "wrong icount"
            }
            (Reached::Exited(stderr), _) => bail!("QEMU exited while replaying the baseline: {stderr}"),
        };
        *differs = abridge(std::mem::take(differs), LINES_MAX);
        finding.kind = kind.into();
        self.count(x, &y);
        Ok(report)
    }

    /// Like [`Sampler::report`], but compares only the states before the instruction.
    pub(super) fn report_without_step(&mut self, executed: &Executed) -> Result<Report> {
        let (mut report, y) = self.pause_before(executed.icount + 1)?;
        let Report { finding, baseline: x, .. } = &mut report;
        x.selected = Some(executed.cpu.into());
        let lines = disassembly::lines(|command| x.hmp(command), &format!("{:#x}", executed.pc), 1)?;
        finding.instruction = lines.into_iter().next().map(|(_, text)| text).unwrap_or_default();
        finding.pc = executed.pc;
        finding.hart = x.cpu_for_report();
        self.count(x, &y);
        Ok(report)
    }

    /// Pauses both sides at the last icount without an event before instruction `hi`. Returns a report on their states
    /// there, and the candidate.
    pub(super) fn pause_before(&mut self, hi: u64) -> Result<(Report, Stepper)> {
        let Sampler { a, b, ref inputs, .. } = *self;
        let mut x = start(a)?;
        let mut y = start(b)?;
        let mut before = Before::Unknown;
        let mut has_hidden_registers = false;
        if inputs.lines.is_empty()
            && advance_both(&mut x, &mut y, quiet_icount(&a.span, hi - 1))?
                == (Reached::Target, Reached::Target)
        {
            let differing = differing_registers(a, b, &mut x, &mut y)?;
            has_hidden_registers = a.build.arch == "aarch64" && x.all_registers()?.contains("R00=");
            if !differing.is_empty() {
                before = Before::Registers;
            } else if let Some((p, q)) = capture_both(&mut x, &mut y)? {
                before = if are_equal(a, b, &p, &q, inputs)? { Before::Equal } else { Before::State };
            }
        }
        let event = a.span.from.event + a.span.events.partition_point(|event| event.icount < hi) as u64;
        let finding = Finding { icount: hi, event, inputs: inputs.lines.clone(), ..Finding::default() };
        Ok((Report { finding, before, has_hidden_registers, baseline: x }, y))
    }

    fn count(&mut self, x: &Stepper, y: &Stepper) {
        let from = self.a.span.from.icount;
        self.replayed += x.icount.saturating_sub(from) + y.icount.saturating_sub(from);
    }
}

/// Returns the last icount up to `icount` that has no event, or else the start of the span. A pause races with the events
/// of its icount.
pub(super) fn quiet_icount(span: &QemuSpan, mut icount: u64) -> u64 {
    while icount > span.from.icount && span.events.binary_search_by_key(&icount, |event| event.icount).is_ok()
    {
        icount -= 1;
    }
    icount
}

pub(super) fn stall_line(icount: u64) -> String {
    format!("side B stands still at icount {icount}, waiting for an event that does not come")
}

pub(super) fn exit_line(output: &str) -> String {
    format!("side B ended: {output}")
}

/// Returns the icount of the first console write whose output differs between the two replays.
fn console_difference(a: &Side, x: &Stepper, y: &Stepper) -> Result<Option<u64>> {
    let from = a.span.from.icount;
    let p = x.console()?;
    let q = y.console()?;
    let Some(at) = p.iter().zip(&q).position(|(p, q)| p != q) else { return Ok(None) };
    let mut printed = 0usize;
    let mut events = a.span.events.iter();
    let write = events.find(|event| {
        printed = printed.saturating_add(printed_bytes(event));
        printed > at
    });
    Ok(write.map(|event| event.icount.max(from + 1)))
}

pub(super) fn start(side: &Side) -> Result<Stepper> {
    Stepper::start(&side.span, &side.build, false)
}

/// Advances both replays in parallel. Each needs its own core.
pub(super) fn advance_both(x: &mut Stepper, y: &mut Stepper, to: u64) -> Result<(Reached, Reached)> {
    std::thread::scope(|scope| {
        let other = scope.spawn(|| y.advance(to));
        let first = x.advance(to)?;
        let second = other.join().map_err(|_| {
            anyhow::anyhow!("the thread that replays the second of the two compared executions panicked")
        })??;
        Ok((first, second))
    })
}

/// Returns one line for each register that differs between two paused replays.
pub(super) fn differing_registers(
    a: &Side,
    b: &Side,
    x: &mut Stepper,
    y: &mut Stepper,
) -> Result<Vec<String>> {
    let mut dumps = [x.comparable_registers()?, y.comparable_registers()?];
    if is_other_release(&a.build.name, &b.build.name) {
        dumps = dumps.map(|dump| without_resume_flag(&dump));
    }
    Ok(diff_registers(&dumps[0], &dumps[1]))
}

fn is_state_equal(a: &Side, b: &Side, x: &mut Stepper, y: &mut Stepper, inputs: &Inputs) -> Result<bool> {
    // QEMU cannot save while async events are queued. Treat the states as equal, and compare at the next
    // pause.
    let (Some(x), Some(y)) = (x.capture_for_comparison()?, y.capture_for_comparison()?) else {
        return Ok(true);
    };
    are_equal(a, b, &x, &y, inputs)
}

fn are_equal(a: &Side, b: &Side, x: &Captured, y: &Captured, inputs: &Inputs) -> Result<bool> {
    let is_same = x.digest() == y.digest() && omitted_differences(&x.root, &y.root).is_empty();
    Ok(is_same || classify_differences(a, b, x, y, inputs)?.effects.is_empty())
}

/// The differences between two snapshots.
struct Classified {
    /// The differences in the guest's behaviour.
    effects: Difference,
    /// The hashes of the candidate's pages among those.
    pages: Vec<Hash>,
    /// The RAM pages that differ only because they hold a copy of a replaced input file.
    copies: Vec<String>,
}

fn classify_differences(
    a: &Side,
    b: &Side,
    x: &Captured,
    y: &Captured,
    inputs: &Inputs,
) -> Result<Classified> {
    let mut pages = vec![];
    let mut copies = vec![];
    let mut effects = vec![];
    let mut found = compare_pages(a, b, x, y, |(block, address), p, q| {
        if inputs.explain(p, q) {
            copies.push(format!("page {block} {address:#x}"));
        } else {
            effects.push((block.clone(), *address));
            pages.push(Hash::of(q));
        }
        effects.len() <= EFFECTS_MAX
    })?;
    found.pages = effects;
    if a.build.name != b.build.name {
        take_unshared_fields(&mut found, || Some(a.build.clone()), &b.build);
    }
    found.fields.retain(|(path, ..)| !inputs.fields.contains(path));
    tracing::debug!(differences = ?found.lines(usize::MAX), "compared two replays");
    Ok(Classified { effects: found, pages, copies })
}

/// Compares two snapshots. Passes the RAM block, the address and both contents of each differing page to
/// `visit`, until that returns false.
pub(super) fn compare_pages(
    a: &Side,
    b: &Side,
    x: &Captured,
    y: &Captured,
    mut visit: impl FnMut(&(String, u64), &[u8], &[u8]) -> bool,
) -> Result<Difference> {
    let blocks = x.blocks.iter().chain(&y.blocks).cloned().collect();
    let mut source = Overlay { blocks, below: a.span.blocks().clone() };
    let found = match is_other_release(&a.build.name, &b.build.name) {
        true => shared_difference(&x.root, &y.root, &mut source, b.span.changed_defaults())?,
        false => difference(&x.root, &y.root, &mut source)?,
    };
    let mut hashes: BTreeMap<&str, [Vec<Hash>; 2]> = BTreeMap::new();
    for place in &found.pages {
        let block = place.0.as_str();
        let page = (place.1 / PAGE as u64) as usize;
        if !hashes.contains_key(block) {
            let both = [ram_page_hashes(x, block, &mut source)?, ram_page_hashes(y, block, &mut source)?];
            hashes.insert(block, both);
        }
        let [x_hashes, y_hashes] = &hashes[block];
        let p = read_page(x_hashes[page], &mut source)?;
        let q = read_page(y_hashes[page], &mut source)?;
        if !visit(place, &p, &q) {
            break;
        }
    }
    Ok(found)
}

/// Saves the states of both replays. Returns `None` if QEMU cannot save them, now or on this machine.
pub(super) fn capture_both(x: &mut Stepper, y: &mut Stepper) -> Result<Option<(Captured, Captured)>> {
    if x.ensure_savable().is_err() || y.ensure_savable().is_err() {
        return Ok(None);
    }
    Ok(x.capture_for_comparison()?.zip(y.capture_for_comparison()?))
}

pub(super) fn ram_page_hashes(
    state: &Captured,
    block: &str,
    source: &mut dyn BlockSource,
) -> Result<Vec<Hash>> {
    let found = state.root.ram.iter().find(|(name, _, _)| name == block);
    let (_, bytes, tree) = found.with_context(|| format!("the snapshot has no RAM block {block}"))?;
    page_hashes(*bytes, *tree, source)
}

pub(super) fn read_page(hash: Hash, source: &mut dyn BlockSource) -> Result<Vec<u8>> {
    if hash == Hash::ZERO {
        return Ok(vec![0; PAGE]);
    }
    let found = source.blocks(&[hash]).map_err(|error| anyhow!(error))?;
    Ok(found.into_iter().next().unwrap_or_default())
}
