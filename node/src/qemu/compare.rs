//! Finds the exact instruction at which two replays of a QEMU recording diverge.
//!
//! The baseline (side A) and the candidate (side B) start at the same position and pause at the same icounts.
//! When their registers differ, the interval after the last matching pause is searched again in smaller
//! steps, down to a single instruction. If the registers always match, the search is repeated with full
//! snapshots. The candidate may have modified input files. If the guest merely copies the modified bytes into
//! RAM, the report lists them as differences in the inputs, not as differences in the guest's behaviour.

use crate::qemu::install::builds::QemuBuild;
use crate::qemu::snapshot::Captured;
use crate::qemu::snapshot::difference::{Difference, difference, page_hashes};
use crate::qemu::span::{Overlay, QemuSpan};
use crate::qemu::stepper::{Reached, Stepper, diff_registers, parse_pc};
use anyhow::{Context, Result, anyhow, bail};
use heddle_proto::verdict::Finding;
use heddle_proto::{Body, Hash, QemuEvent};
use heddle_qemu::vmstate::PAGE;
use heddle_replay_engine::page_tree::BlockSource;
use std::collections::{BTreeMap, BTreeSet};

/// The number of evenly spaced points at which one search pass compares registers. Each comparison is cheap.
const REGISTER_PROBES: u64 = 48;
/// The number of evenly spaced points at which one search pass compares snapshots. Each comparison takes
/// about a third of a second.
const STATE_PROBES: u64 = 8;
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
#[derive(Clone, Debug, Default)]
pub struct Inputs {
    /// A description of each file or disk that differs.
    pub lines: Vec<String>,
    /// The distinct pairs of baseline byte and candidate byte at the offsets that differ.
    pairs: BTreeSet<(u8, u8)>,
}

impl Inputs {
    /// Compares the files and disks of two spans.
    pub fn new(a: &QemuSpan, b: &QemuSpan) -> Inputs {
        let mut inputs = Inputs::default();
        let files = a.contents.files.iter().zip(&b.contents.files).enumerate();
        let disks = a.contents.disks.iter().zip(&b.contents.disks).enumerate();
        let spec = a.manifest.qemu();
        for (kind, (number, (x, y))) in files.map(|f| ("file", f)).chain(disks.map(|d| ("disk", d))) {
            if x == y {
                continue;
            }
            let name = spec.and_then(|spec| match kind {
                "file" => spec.files.get(number).map(|image| image.name.clone()),
                _ => spec.disks.get(number).map(|disk| disk.image.name.clone()),
            });
            let at: Vec<usize> = (0..x.len().min(y.len())).filter(|at| x[*at] != y[*at]).collect();
            inputs.pairs.extend(at.iter().map(|at| (x[*at], y[*at])));
            let first = at.first().map_or(x.len().min(y.len()), |first| *first);
            let count = at.len() + x.len().abs_diff(y.len());
            let name = name.unwrap_or_else(|| format!("{kind} {number}"));
            inputs.lines.push(format!("{name}: {count} bytes differ, from offset {first}"));
        }
        inputs
    }

    /// Returns whether all differences between two RAM pages could have been copied from the input files.
    /// That is the case if, wherever `a` has byte x and `b` has a different byte y, the candidate's inputs
    /// also replace an x with a y somewhere.
    fn explain(&self, a: &[u8], b: &[u8]) -> bool {
        a.iter().zip(b).filter(|(x, y)| x != y).all(|(x, y)| self.pairs.contains(&(*x, *y)))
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
    let inputs = Inputs::new(&a.span, &b.span);
    let from = a.span.from.icount;
    let mut replayed = 0;
    // If the console outputs differ, first search only up to the point where they start to differ. An
    // emulator bug can make the guest print wrong output without leaving a lasting change in its state.
    // Comparing states at intervals over the whole range would miss such a bug.
    let printed = console_difference(a, b, to, &mut replayed)?;
    let searches = printed.map(|at| (false, at)).into_iter().chain([(false, to), (true, to)]);
    for (compares_snapshots, to) in searches {
        let (mut lo, mut hi) = (from, to);
        let mut is_found = false;
        while hi - lo > 1 || !is_found {
            if is_cancelled() {
                bail!("the task was cancelled");
            }
            match search_pass(a, b, (lo, hi), compares_snapshots, &inputs, &mut replayed)? {
                PassResult::Equal => break,
                PassResult::Diverged { lo: l, hi: h } => {
                    is_found = true;
                    if (l, h) == (lo, hi) {
                        break;
                    }
                    (lo, hi) = (l, h);
                }
            }
        }
        if is_found {
            let finding = build_report(a, b, (lo, hi), &inputs, &mut replayed)?;
            return Ok((Some(finding), replayed));
        }
    }
    let only_inputs =
        Finding { icount: to, kind: "inputs".into(), inputs: inputs.lines.clone(), ..Finding::default() };
    Ok(((!inputs.lines.is_empty()).then_some(only_inputs), replayed))
}

/// Returns the icount of the first console write whose output differs between the two replays.
fn console_difference(a: &Side, b: &Side, to: u64, replayed: &mut u64) -> Result<Option<u64>> {
    let (mut x, mut y) = (start(a)?, start(b)?);
    let from = x.icount;
    let _ = advance_both(&mut x, &mut y, to)?;
    *replayed += (x.icount - from) + y.icount.saturating_sub(from);
    let (p, q) = (x.console()?, y.console()?);
    let Some(at) = p.iter().zip(&q).position(|(p, q)| p != q) else { return Ok(None) };
    let mut printed = 0u64;
    for event in &a.span.events {
        if let Body::Qemu(QemuEvent::CharWrite { written, .. }) = &event.body {
            printed += u64::from(*written);
            if printed > at as u64 {
                return Ok(Some(event.icount.max(from + 1)));
            }
        }
    }
    Ok(None)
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
    let step = (hi - lo).div_ceil(probes).max(1);
    let (mut x, mut y) = (start(a)?, start(b)?);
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
                    x.registers()? == y.registers()?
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
    let (Some(x), Some(y)) = (x.capture()?, y.capture()?) else { return Ok(true) };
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
    let blocks = x.blocks.iter().chain(&y.blocks).cloned().collect();
    let mut source = Overlay { blocks, below: a.span.blocks().clone() };
    let mut found = difference(&x.root, &y.root, &mut source)?;
    let mut copies = vec![];
    let mut effects = vec![];
    let mut hashes: BTreeMap<String, [Vec<Hash>; 2]> = BTreeMap::new();
    for (block, address) in std::mem::take(&mut found.pages) {
        if effects.len() > EFFECTS_MAX {
            break;
        }
        let page = (address / PAGE as u64) as usize;
        if !hashes.contains_key(&block) {
            let both = [ram_page_hashes(x, &block, &mut source)?, ram_page_hashes(y, &block, &mut source)?];
            hashes.insert(block.clone(), both);
        }
        let [x_hashes, y_hashes] = &hashes[&block];
        let (p, q) = (read_page(x_hashes[page], &mut source)?, read_page(y_hashes[page], &mut source)?);
        if inputs.explain(&p, &q) {
            copies.push(format!("page {block} {address:#x}"));
        } else {
            effects.push((block, address));
        }
    }
    found.pages = effects;
    Ok((found, copies))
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

/// Replays both sides again, pausing at `lo` and `hi`, and builds the divergence report.
fn build_report(
    a: &Side,
    b: &Side,
    (lo, hi): (u64, u64),
    inputs: &Inputs,
    replayed: &mut u64,
) -> Result<Finding> {
    let (mut x, mut y) = (start(a)?, start(b)?);
    let from = x.icount;
    advance_both(&mut x, &mut y, lo)?;
    let before = x.registers()?;
    let instruction = x.instruction().unwrap_or_default();
    let (reached_a, reached_b) = advance_both(&mut x, &mut y, hi)?;
    let mut differs = vec![];
    let mut copies = vec![];
    let kind = match (&reached_a, &reached_b) {
        (Reached::Target, Reached::Target) => {
            differs.extend(diff_registers(&x.registers()?, &y.registers()?));
            if let (Some(p), Some(q)) = (x.capture()?, y.capture()?) {
                let (effects, input_copies) = classify_differences(a, &p, &q, inputs)?;
                differs.extend(effects.lines(LINES_MAX));
                copies = input_copies;
            }
            "state"
        }
        (_, Reached::Stuck(at)) => {
            differs
                .push(format!("side B stands still at icount {at}, waiting for an event that does not come"));
            differs.extend(diff_registers(&x.registers()?, &y.registers()?));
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
        hart: None,
        instruction,
        differs,
        kind: kind.into(),
        masked: None,
        replayed_instructions: *replayed,
        inputs: all_inputs,
    })
}
