//! Finds the first instruction at which a replaced file has an effect on the guest.
//!
//! The two replays differ from power-on, because their memory or disks hold different files. That alone is
//! not an effect. An effect is a difference in a register, a device or the console output, or a difference in
//! memory that the files do not explain. The search compares the history of the registers too, so it
//! also finds a difference that lasts for only one instruction.

use super::{Pair, Trace, describe, register_differences};
use crate::machine::RAM_BASE;
use crate::machine::ram::{PAGE, Ram};
use heddle_proto::verdict::Finding;

/// The number of instructions between two comparisons in each pass of the search, from coarse to fine.
const STRIDES: [u64; 3] = [1 << 20, 1 << 10, 1];

/// Finds the first effect before icount `to`. Returns the effect, if any, and the number of instructions
/// replayed.
///
/// `make` starts both replays at power-on, and `b` must ignore the log's digests. With `has_replaced_disk`,
/// memory is not compared, because the disk controller copies the replaced data to any address. An error from
/// `check_cancelled` ends the search.
pub fn first_effect<E>(
    mut make: impl FnMut() -> Result<Pair, E>,
    to: u64,
    has_replaced_disk: bool,
    check_cancelled: impl Fn() -> Result<(), E>,
) -> Result<(Option<Finding>, u64), E> {
    let mut equal_at = 0;
    let mut replayed = 0;
    // The hash differs even if a changed instruction has no effect. The slower checksums then search the rest.
    for trace in [Trace::Hash, Trace::Checksums] {
        let mut end = to;
        for stride in STRIDES {
            let mut pair = make()?;
            let comparer = Comparer::new(&mut pair, !has_replaced_disk);
            pair.advance(equal_at);
            pair.trace(if stride == 1 { Trace::Checksums } else { trace });
            let mut found = None;
            while equal_at < end && found.is_none() {
                check_cancelled()?;
                let (pc, instruction) =
                    if stride == 1 { pair.next_instruction() } else { Default::default() };
                let next = equal_at.saturating_add(stride).min(end);
                let both_ran = pair.advance(next);
                let differs = comparer.effects(&mut pair);
                if !differs.is_empty() {
                    found = Some(describe(&mut pair, pc, instruction, differs));
                    end = next;
                } else if both_ran {
                    equal_at = next;
                } else {
                    break;
                }
            }
            replayed += 2 * pair.icount();
            match found {
                Some(found) if stride == 1 => {
                    return Ok((Some(Finding { replayed_instructions: replayed, ..found }), replayed));
                }
                Some(_) => {}
                None if stride == STRIDES[0] => return Ok((None, replayed)),
                None => break,
            }
        }
    }
    Ok((None, replayed))
}

/// Compares two replays, and ignores the differences that their files explain.
struct Comparer {
    /// The harts and devices that differ at power-on. The loader configures a hart by the program's symbols.
    initially_different: Vec<String>,
    compares_memory: bool,
}

impl Comparer {
    fn new(pair: &mut Pair, compares_memory: bool) -> Comparer {
        Comparer { initially_different: differing_devices(pair), compares_memory }
    }

    /// Lists the effects that are visible now, and discards the console output that it has compared.
    fn effects(&self, pair: &mut Pair) -> Vec<String> {
        let mut effects = register_differences(pair.a.machine.hart(), pair.b.machine.hart());
        let mut devices = differing_devices(pair);
        devices.retain(|name| !self.initially_different.contains(name));
        let has_registers = !effects.is_empty();
        for name in devices {
            match name.starts_with("hart") {
                true if has_registers => {}
                true => effects.push(format!("{name} (csrs, tlb or reservation)")),
                false => effects.push(format!("device {name}")),
            }
        }
        if pair.a.machine.take_console() != pair.b.machine.take_console() {
            effects.push("console output".into());
        }
        if self.compares_memory {
            let a = pair.a.machine.ram();
            let b = pair.b.machine.ram();
            // `differing_devices` has brought the page hashes up to date.
            let pages = pair.a.state_tree().differing_pages(pair.b.state_tree(), a.len() / PAGE);
            let written = pages.into_iter().filter_map(|page| first_written_difference(a, b, page));
            effects.extend(written.map(|address| format!("memory at {address:#x}")));
        }
        if effects.is_empty() && !pair.registers_equal() {
            effects.push("registers".into());
        }
        if effects.is_empty() && pair.a.has_ended() != pair.b.has_ended() {
            effects.push("only one of the replays continues".into());
        }
        effects
    }
}

/// Returns the names of the harts and devices whose states differ.
fn differing_devices(pair: &mut Pair) -> Vec<String> {
    let leaves = pair.a.leaves().into_iter().zip(pair.b.leaves());
    let names = leaves.filter(|(a, b)| a != b).map(|((name, _), _)| name);
    names.filter(|name| name != "ram" && !name.starts_with("disk-")).collect()
}

/// Returns the address of the first byte of a page that differs between `a` and `b`, and that at least one
/// of the guests has changed since the files were loaded.
fn first_written_difference(a: &Ram, b: &Ram, page: u32) -> Option<u64> {
    let loaded = [a, b].map(|ram| ram.loaded_page(page));
    let [old_a, old_b] = loaded.each_ref().map(|bytes| bytes.as_deref().unwrap_or(&[0; PAGE]));
    let a = a.page(page);
    let b = b.page(page);
    if (a, b) == (old_a, old_b) {
        return None;
    }
    let at = (0..PAGE).find(|at| a[*at] != b[*at] && (a[*at], b[*at]) != (old_a[*at], old_b[*at]))?;
    Some(RAM_BASE + u64::from(page) * PAGE as u64 + at as u64)
}
