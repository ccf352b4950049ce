//! The comparisons that a replay on another release of QEMU needs besides its own.

use super::Side;
use super::sampling::{Before, Sampler, capture_both, compare_pages, ram_page_hashes, read_page, start};
use crate::qemu::snapshot::Captured;
use crate::qemu::snapshot::difference::indexed_fields;
use crate::qemu::span::Overlay;
use crate::qemu::span::power_on::{InitialPage, PowerOn};
use crate::qemu::stepper::Stepper;
use crate::qemu::target::has_quirk;
use anyhow::Result;
use heddle_qemu::adaptation::fields::{Fields, ResetStates, differing_fields};
use heddle_qemu::capabilities::Quirk;
use heddle_qemu::vmstate::PAGE;
use std::collections::BTreeSet;
use std::ops::Range;

/// The first bytes of a device tree. Its size follows.
const DEVICE_TREE_MAGIC: [u8; 4] = [0xd0, 0x0d, 0xfe, 0xed];
/// The most pages that a generated device tree has.
const DEVICE_TREE_PAGES: usize = 256;

/// Compares the machines that the baseline `a` and the candidate `b` create. Both spans must start at power-on. Returns `None`
/// if QEMU cannot save the machines.
pub(crate) fn power_on(a: &Side, b: &Side) -> Result<Option<PowerOn>> {
    let Some((x, y)) = capture_both(&mut start(a)?, &mut start(b)?)? else { return Ok(None) };
    let mut pages = vec![];
    // The tap needs QEMU's symbols to replace pages. Whether an uploaded build has them is unknown.
    if has_quirk(&a.span.manifest, Quirk::GeneratesDeviceTree) && (b.build.has_symbols || b.build.is_uploaded)
    {
        compare_pages(a, b, &x, &y, |(block, offset), bytes, _| {
            pages.push(InitialPage { block: block.clone(), offset: *offset, bytes: bytes.into() });
            true
        })?;
        // Any other page that differs is a real change, for example in the code that starts a kernel.
        let mut trees = device_trees(&x, a, &pages)?;
        trees.extend(device_trees(&y, b, &pages)?);
        pages.retain(|page| {
            trees.iter().any(|(block, range)| *block == page.block && range.contains(&page.offset))
        });
    }
    let states = ResetStates { recorded: fields_of(&x, a)?, candidate: fields_of(&y, b)? };
    let changed_defaults = differing_fields(states.recorded.clone(), states.candidate.clone(), &[]);
    Ok(Some(PowerOn { states, changed_defaults, pages }))
}

/// Returns the RAM block and the offsets of each device tree in `state` that may cover one of `pages`.
fn device_trees(state: &Captured, side: &Side, pages: &[InitialPage]) -> Result<Vec<(String, Range<u64>)>> {
    let mut source = blocks_of(state, side);
    let mut trees = vec![];
    for pages in pages.chunk_by(|a, b| a.block == b.block) {
        let block = &pages[0].block;
        let hashes = ram_page_hashes(state, block, &mut source)?;
        let numbers = pages.iter().map(|page| page.offset as usize / PAGE);
        for number in
            BTreeSet::from_iter(numbers.flat_map(|last| last.saturating_sub(DEVICE_TREE_PAGES)..=last))
        {
            let bytes = read_page(hashes[number], &mut source)?;
            if let Some(size) = bytes.strip_prefix(&DEVICE_TREE_MAGIC).and_then(<[u8]>::first_chunk) {
                let start = (number * PAGE) as u64;
                trees.push((block.clone(), start..start + u64::from(u32::from_be_bytes(*size))));
            }
        }
    }
    Ok(trees)
}

/// Returns whether the guest is not the reason why the candidate has stopped at `icount`, and missed an event at `expected`.
///
/// The states must be equal until then. A candidate that stops before the event has usually raised an exception, unless its
/// CPUs sleep: releases count differently how many instructions of a block have run when one of them halts the CPU.
pub(crate) fn is_guest_blameless(
    baseline: &Side,
    candidate: &Side,
    icount: u64,
    expected: u64,
) -> Result<bool> {
    let is_early = icount < expected;
    let (report, mut stepper) =
        Sampler::new(baseline, candidate, &|| false)?.pause_before(icount + u64::from(!is_early))?;
    if !matches!(report.before, Before::Equal | Before::Unknown) || report.baseline.icount != stepper.icount {
        return Ok(false);
    }
    Ok(!is_early || sleeps_before(candidate, &mut stepper, expected)?)
}

fn sleeps_before(side: &Side, stepper: &mut Stepper, icount: u64) -> Result<bool> {
    stepper.advance(icount)?;
    let Some(captured) = stepper.capture_for_comparison()? else { return Ok(false) };
    let fields = fields_of(&captured, side)?;
    let mut halted =
        fields.iter().filter(|(path, _)| path.starts_with("cpu_common.") && path.ends_with("#halted"));
    Ok(halted.all(|(_, value)| value.iter().any(|byte| *byte != 0)))
}

fn fields_of(state: &Captured, side: &Side) -> Result<Fields> {
    indexed_fields(&state.root, &mut blocks_of(state, side))
}

fn blocks_of(state: &Captured, side: &Side) -> Overlay {
    Overlay { blocks: state.blocks.iter().cloned().collect(), below: side.span.blocks().clone() }
}
