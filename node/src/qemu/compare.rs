//! Finds the exact instruction at which two replays of a QEMU recording diverge.
//!
//! The baseline (side A) and the candidate (side B) start at the same position and pause at the same icounts.
//! When their registers differ, the interval after the last matching pause is searched again in smaller
//! steps, down to a single instruction. If the registers always match, the search is repeated with full
//! snapshots. The candidate may have modified input files. If the guest merely copies the modified bytes into
//! RAM, the report lists them as differences in the inputs, not as differences in the guest's behaviour.

use crate::qemu::install::builds::QemuBuild;
use crate::qemu::registers::{diff_registers, parse_pc};
use crate::qemu::snapshot::Captured;
use crate::qemu::snapshot::difference::{Difference, difference, page_hashes};
use crate::qemu::span::{Overlay, QemuSpan};
use crate::qemu::stepper::{Reached, Stepper};
use crate::qemu::timeline::printed_bytes;
use crate::replaced_file;
use anyhow::{Context, Result, anyhow, bail};
use heddle_proto::Hash;
use heddle_proto::run::slots;
use heddle_proto::verdict::Finding;
use heddle_qemu::vmstate::PAGE;
use heddle_replay_engine::page_tree::BlockSource;
use std::collections::{BTreeMap, BTreeSet};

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

/// One of the two replays being compared.
#[derive(Clone)]
pub struct Side {
    /// The span to replay.
    pub span: QemuSpan,
    /// The QEMU that replays the span.
    pub build: QemuBuild,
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
            let change = replaced_file::compare_disks(x, y, |x, y| inputs.add_replacements(x, y))?;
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
        let found = compare_pages(a, &x, &y, |_, p, q| {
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

enum PassResult {
    /// The replays diverge after icount `lo`, and no later than `hi`.
    Diverged { lo: u64, hi: u64 },
    /// The replays matched at every pause.
    Equal,
}

/// Finds the first divergence between the start of the span and icount `to`. Also returns the total number of
/// instructions that the search replayed.
pub fn first_effect(
    a: &Side,
    b: &Side,
    to: u64,
    is_cancelled: &(dyn Fn() -> bool + Sync),
) -> Result<(Option<Finding>, u64)> {
    let inputs = Inputs::new(a, b)?;
    let from = a.span.from.icount;
    let (printed, has_baseline_stalled, mut replayed) = {
        let mut x = start(a)?;
        let mut y = start(b)?;
        advance_both(&mut x, &mut y, to)?;
        (console_difference(a, &x, &y)?, x.has_stalled, (x.icount - from) + y.icount.saturating_sub(from))
    };
    // If the console outputs differ, first search only up to the point where they start to differ. An
    // emulator bug can make the guest print wrong output without leaving a lasting change in its state.
    // Comparing states at intervals over the whole range would miss such a bug.
    let searches = printed.map(|at| (false, at)).into_iter().chain([(false, to), (true, to)]);
    for (compares_snapshots, to) in searches {
        let mut equal_at = from;
        while let Some(icount) =
            narrow(a, b, (equal_at, to), compares_snapshots, &inputs, is_cancelled, &mut replayed)?
        {
            let finding = build_report(a, b, icount, &inputs, &mut replayed)?;
            if !finding.differs.is_empty() {
                return Ok((Some(finding), replayed));
            }
            // The difference is not reproducible, so the guest did not cause it. For example, the host was so
            // slow that one replay seemed stuck.
            equal_at = icount;
        }
        if printed == Some(to) && !inputs.lines.is_empty() {
            // A replaced instruction printed another byte without changing a register.
            let finding = build_report(a, b, to, &inputs, &mut replayed)?;
            let differs = vec!["console output".into()];
            return Ok((Some(Finding { kind: "output".into(), differs, ..finding }), replayed));
        }
    }
    // If the baseline stalls, the rest of the recording was not compared, so the files may have an effect.
    let has_no_effect = !inputs.lines.is_empty() && !has_baseline_stalled;
    Ok((has_no_effect.then(|| replaced_file::no_effect(to, inputs.lines)), replayed))
}

/// Returns the first icount after `lo`, and no later than `hi`, at which the search sees a difference.
fn narrow(
    a: &Side,
    b: &Side,
    (mut lo, mut hi): (u64, u64),
    compares_snapshots: bool,
    inputs: &Inputs,
    is_cancelled: &dyn Fn() -> bool,
    replayed: &mut u64,
) -> Result<Option<u64>> {
    let mut found = None;
    while hi - lo > 1 || found.is_none() {
        if is_cancelled() {
            bail!("the task was cancelled");
        }
        let pass = search_pass(a, b, (lo, hi), compares_snapshots, inputs, replayed)?;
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

/// Runs both replays from `lo` to `hi`, comparing them at evenly spaced icounts.
fn search_pass(
    a: &Side,
    b: &Side,
    (lo, hi): (u64, u64),
    compares_snapshots: bool,
    inputs: &Inputs,
    replayed: &mut u64,
) -> Result<PassResult> {
    let probes = if compares_snapshots { STATE_PROBES } else { REGISTER_PROBES };
    let is_short = lo == 0 && hi <= EVERY_INSTRUCTION_MAX;
    let checks_all = is_short && !compares_snapshots && !inputs.lines.is_empty();
    let step = if checks_all { 1 } else { (hi - lo).div_ceil(probes).max(1) };
    let mut x = start(a)?;
    let mut y = start(b)?;
    let from = x.icount;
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
                    is_state_equal(a, &mut x, &mut y, inputs)?
                } else {
                    x.all_registers()? == y.all_registers()?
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
    *replayed += (x.icount - from) + (y.icount.saturating_sub(from));
    Ok(found)
}

fn start(side: &Side) -> Result<Stepper> {
    Stepper::start(&side.span, &side.build, false)
}

/// Advances both replays in parallel. Each needs its own core.
fn advance_both(x: &mut Stepper, y: &mut Stepper, to: u64) -> Result<(Reached, Reached)> {
    std::thread::scope(|scope| {
        let other = scope.spawn(|| y.advance(to));
        let first = x.advance(to)?;
        let second = other.join().map_err(|_| {
            anyhow::anyhow!("the thread that replays the second of the two compared executions panicked")
        })??;
        Ok((first, second))
    })
}

fn is_state_equal(a: &Side, x: &mut Stepper, y: &mut Stepper, inputs: &Inputs) -> Result<bool> {
    // QEMU cannot save while async events are queued. Treat the states as equal, and compare at the next
    // pause.
    let (Some(x), Some(y)) = (x.capture_for_comparison()?, y.capture_for_comparison()?) else {
        return Ok(true);
    };
    if x.digest() == y.digest() {
        return Ok(true);
    }
    let (effects, _) = classify_differences(a, &x, &y, inputs)?;
    Ok(effects.is_empty())
}

/// Compares two snapshots. Returns two lists: the differences in the guest's behaviour, and the RAM pages
/// that differ only because they hold a copy of a replaced input file.
fn classify_differences(
    a: &Side,
    x: &Captured,
    y: &Captured,
    inputs: &Inputs,
) -> Result<(Difference, Vec<String>)> {
    let mut copies = vec![];
    let mut effects = vec![];
    let mut found = compare_pages(a, x, y, |(block, address), p, q| {
        if inputs.explain(p, q) {
            copies.push(format!("page {block} {address:#x}"));
        } else {
            effects.push((block.clone(), *address));
        }
        effects.len() <= EFFECTS_MAX
    })?;
    found.pages = effects;
    found.fields.retain(|(path, ..)| !inputs.fields.contains(path));
    Ok((found, copies))
}

/// Compares two snapshots. Passes the RAM block, the address and both contents of each differing page to
/// `visit`, until that returns false.
fn compare_pages(
    a: &Side,
    x: &Captured,
    y: &Captured,
    mut visit: impl FnMut(&(String, u64), &[u8], &[u8]) -> bool,
) -> Result<Difference> {
    let blocks = x.blocks.iter().chain(&y.blocks).cloned().collect();
    let mut source = Overlay { blocks, below: a.span.blocks().clone() };
    let found = difference(&x.root, &y.root, &mut source)?;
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
fn capture_both(x: &mut Stepper, y: &mut Stepper) -> Result<Option<(Captured, Captured)>> {
    if x.ensure_savable().is_err() || y.ensure_savable().is_err() {
        return Ok(None);
    }
    Ok(x.capture_for_comparison()?.zip(y.capture_for_comparison()?))
}

fn ram_page_hashes(state: &Captured, block: &str, source: &mut dyn BlockSource) -> Result<Vec<Hash>> {
    let found = state.root.ram.iter().find(|(name, _, _)| name == block);
    let (_, bytes, tree) = found.with_context(|| format!("the snapshot has no RAM block {block}"))?;
    page_hashes(*bytes, *tree, source)
}

fn read_page(hash: Hash, source: &mut dyn BlockSource) -> Result<Vec<u8>> {
    if hash == Hash::ZERO {
        return Ok(vec![0; PAGE]);
    }
    let found = source.blocks(&[hash]).map_err(|error| anyhow!(error))?;
    Ok(found.into_iter().next().unwrap_or_default())
}

/// Replays both sides again, pausing before and after instruction `hi`, and builds the divergence report.
fn build_report(a: &Side, b: &Side, hi: u64, inputs: &Inputs, replayed: &mut u64) -> Result<Finding> {
    let mut x = start(a)?;
    let mut y = start(b)?;
    let from = x.icount;
    let (_, reached_b) = advance_both(&mut x, &mut y, hi - 1)?;
    let before = x.registers()?;
    let instruction = x.instruction(&before);
    let hart = x.cpu_for_report();
    if !matches!(reached_b, Reached::Exited(_)) {
        // Reading the registers can change them, so treat both sides alike.
        y.registers()?;
    }
    let (reached_a, reached_b) = advance_both(&mut x, &mut y, hi)?;
    let mut differs = vec![];
    let mut copies = vec![];
    let kind = match (&reached_a, &reached_b) {
        (Reached::Target, Reached::Target) => {
            differs.extend(diff_registers(&x.all_registers()?, &y.all_registers()?));
            if let Some((p, q)) = capture_both(&mut x, &mut y)? {
                let (effects, input_copies) = classify_differences(a, &p, &q, inputs)?;
                differs.extend(effects.lines(LINES_MAX));
                copies = input_copies;
            }
            "state"
        }
        (_, Reached::Stuck(at)) => {
            differs
                .push(format!("side B stands still at icount {at}, waiting for an event that does not come"));
            differs.extend(diff_registers(&x.all_registers()?, &y.all_registers()?));
            "stall"
        }
        (_, Reached::Exited(stderr)) => {
            differs.push(format!("side B ended: {stderr}"));
            "wrong kind"
        }
        (Reached::Stuck(at), _) => {
            differs.push(format!("side A stands still at icount {at}, side B goes on"));
            "wrong icount"
        }
        (Reached::Exited(stderr), _) => bail!("QEMU exited while replaying the baseline: {stderr}"),
    };
    differs.truncate(LINES_MAX);
    *replayed += (x.icount - from) + y.icount.saturating_sub(from);
    let mut all_inputs = inputs.lines.clone();
    all_inputs.extend(copies.into_iter().take(LINES_MAX));
    let event = a.span.from.event + a.span.events.partition_point(|event| event.icount < hi) as u64;
    Ok(Finding {
        icount: hi,
        event,
        pc: parse_pc(&before),
        hart,
        instruction,
        differs,
        kind: kind.into(),
        masked: None,
        replayed_instructions: *replayed,
        inputs: all_inputs,
    })
}
