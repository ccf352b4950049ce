//! Adapts a VM state saved by QEMU so that a recording or replay can start from it.
//!
//! ```text
//! section "timer", version 2: ticks i64 | unused 8 | clock i64 | subsections
//! subsection "timer/icount": bias i64 | instructions i64    virtual clock = bias + (instructions << shift)
//! subsection "timer/icount/shift": shift i16 | ...          only with -icount shift=auto
//! ```
//! The log counts instructions from the start of the recording, but the guest's clock must not jump back. So
//! the time of the instructions executed so far is added to the bias. A state saved without `-icount` has no
//! bias, and its clock value becomes the bias.

const MAGIC: &[u8] = b"QEVM\0\0\0\x03";
/// The name, instance and version of the timer section.
const TIMER: &[u8] = b"\x05timer\0\0\0\0\0\0\0\x02";
const ICOUNT: &[u8] = b"\x05\x0ctimer/icount\0\0\0\x01";
const SHIFT: &[u8] = b"\x05\x12timer/icount/shift";
/// The size in bytes of the `timer/icount/shift` subsection without its name. It holds the version, the shift
/// and the last clock drift.
const SHIFT_BYTES: usize = 14;
/// The longest time, in nanoseconds, by which a timer can be overdue in a stopped guest.
const OVERDUE: i64 = 50_000_000;
const REPLAY: &[u8] = b"\x06replay\0\0\0\0";
/// An upper bound for the size of the `replay` section.
const REPLAY_BYTES_MAX: usize = 256;
/// The size of the clocks and the instruction counts with which the `replay` section starts.
const REPLAY_COUNTS_BYTES: usize = 28;
/// The name and instance of the vAPIC device's section. Recordings omit this device, because it can deadlock
/// a replay from a snapshot.
const VAPIC: &[u8] = b"\x0bkvm-tpr-opt\0\0\0\0";
/// The sizes of the fixed fields of the timer section and of its icount subsection.
const TIMER_BYTES: usize = 24;
const ICOUNT_BYTES: usize = 16;
/// The size of a section's kind and id, which precede its name.
const HEAD: usize = 5;
const END: u8 = 0x7e;

/// The reason why a recording cannot start from a saved state.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum SavedStateError {
    /// The data is not a QEMU VM state, or is truncated.
    #[error("the data is not a complete VM state saved by QEMU")]
    Invalid,
    /// The state contains a position in the log of another recording.
    #[error(
        "the state was saved while QEMU was recording or replaying; save it from a QEMU that runs without -icount rr="
    )]
    FromRecording,
}

fn number(state: &[u8], at: usize) -> Result<i64, SavedStateError> {
    let bytes = state.get(at..at + 8).ok_or(SavedStateError::Invalid)?;
    Ok(i64::from_be_bytes(bytes.try_into().expect("the slice is not 8 bytes long")))
}

fn find(bytes: &[u8], wanted: &[u8]) -> Option<usize> {
    memchr::memmem::find(bytes, wanted)
}

/// Returns the guest's time in nanoseconds, from the icount subsection whose fields start at offset `bias`.
fn virtual_clock(state: &[u8], bias: usize, shift: Option<u32>) -> Result<i64, SavedStateError> {
    let instructions = number(state, bias + 8)?;
    let tail = state.get(bias + ICOUNT_BYTES..).ok_or(SavedStateError::Invalid)?;
    let auto_shift = find(&tail[..tail.len().min(256)], SHIFT)
        .and_then(|at| tail.get(at + SHIFT.len() + 5).copied())
        .map(u32::from);
    // QEMU starts with a shift of 3 in `auto` mode.
    let shift = auto_shift.or(shift).unwrap_or(3);
    let passed = instructions.checked_shl(shift).ok_or(SavedStateError::Invalid)?;
    number(state, bias)?.checked_add(passed).ok_or(SavedStateError::Invalid)
}

/// Returns `state` with its instruction count reset to zero and its clock unchanged, and without the vAPIC
/// device. `shift` is the `-icount` shift, or `None` for `auto`.
pub fn reset_icount(mut state: Vec<u8>, shift: Option<u32>) -> Result<Vec<u8>, SavedStateError> {
    if !state.starts_with(MAGIC) {
        return Err(SavedStateError::Invalid);
    }
    // Search from the end, because guest RAM precedes the devices and may contain the same bytes as the timer
    // section's header.
    let timer = memchr::memmem::rfind(&state, TIMER).ok_or(SavedStateError::Invalid)?;
    if find(&state[timer..], REPLAY).is_some() || has_replay_before(&state, timer) {
        return Err(SavedStateError::FromRecording);
    }
    let clock = timer + TIMER.len() + TIMER_BYTES - 8;
    let subsections_at = clock + 8;
    let time = number(&state, clock)?;
    if state[subsections_at..].starts_with(ICOUNT) {
        let bias = subsections_at + ICOUNT.len();
        let sum = virtual_clock(&state, bias, shift)?;
        state[bias..bias + 8].copy_from_slice(&sum.to_be_bytes());
        state[bias + 8..bias + 16].fill(0);
    } else {
        let subsection = [ICOUNT, &time.to_be_bytes(), &[0; 8]].concat();
        state.splice(subsections_at..subsections_at, subsection);
    }
    remove(&mut state, timer, VAPIC);
    Ok(state)
}

/// Removes the position in the log from a state that was saved while recording, so that a QEMU without `rr=` can load it.
pub fn remove_log_position(state: &mut Vec<u8>) {
    if let Some(timer) = memchr::memmem::rfind(state, TIMER) {
        remove(state, timer.saturating_sub(REPLAY_BYTES_MAX).max(MAGIC.len()), REPLAY);
    }
}

/// Rewrites `sections`, the non-RAM part of a state, so that no timer fires while QEMU loads them. Returns
/// `None` if there is no valid icount subsection. `shift` is the `-icount` shift, or `None` for `auto`.
///
/// A guest is usually paused for a snapshot just when a timer is due. While QEMU 11 loads such a state, it
/// fires that timer immediately, instead of at the timer's checkpoint in the log. This function therefore
/// sets the saved clock back, and appends a final section that restores the true value. It also moves the
/// subsection with the icount shift ahead of all timers, because the clock can read far too high until QEMU
/// has loaded the shift.
///
/// A device that derives its state from the clock while it loads keeps the error, as Arm's cycle counter does. Such a
/// span diverges, and is replayed from power-on.
pub fn hold_timers(sections: &mut Vec<u8>, shift: Option<u32>) -> Option<()> {
    let timer = find(sections, TIMER)?;
    let head = timer.checked_sub(HEAD)?;
    let subsections_at = timer + TIMER.len() + TIMER_BYTES;
    sections.get(subsections_at..)?.starts_with(ICOUNT).then_some(())?;
    let bias = subsections_at + ICOUNT.len();
    let inner = subsections_at + ICOUNT.len() + ICOUNT_BYTES;
    let footer = [&[END], &sections[head + 1..timer]].concat();
    let last = [sections.get(head..inner)?, &footer].concat();
    if let Some(at) = find(&sections[inner..sections.len().min(inner + 256)], SHIFT) {
        sections.get_mut(inner..inner + at + SHIFT.len() + SHIFT_BYTES)?.rotate_left(at);
    }
    // The clock must not become negative. An rtl8139 reads it as unsigned while it loads, and would never catch up.
    let setback = virtual_clock(sections, bias, shift).ok()?.clamp(0, OVERDUE);
    let early_bias = number(sections, bias).ok()?.saturating_sub(setback);
    sections[bias..bias + 8].copy_from_slice(&early_bias.to_be_bytes());
    // Insert the section before the byte that terminates the stream.
    let end = sections.len() - 1;
    sections.splice(end..end, last);
    Some(())
}

/// Converts the `replay` section among `sections` from version 2 to 3, which adds a count of events and has a shorter flag.
pub(crate) fn add_event_count(sections: &mut Vec<u8>) -> Option<()> {
    let version = find(sections, &[REPLAY, &[0, 0, 0, 2]].concat())? + REPLAY.len() + 3;
    let at = version + 1 + REPLAY_COUNTS_BYTES;
    let (kind, is_unread) = sections.get(at..at + 8)?.split_at(4);
    let fields = [&[0; 4], kind, &is_unread[3..]].concat();
    sections.splice(at..at + 8, fields);
    sections[version] = 3;
    Some(())
}

/// Removes the section of the first device called `name` from `sections`.
pub(crate) fn remove_device(sections: &mut Vec<u8>, name: &str) {
    remove(sections, HEAD, &[&[name.len() as u8], name.as_bytes(), &[0; 4]].concat());
}

/// Returns whether a `replay` section comes just before the timer section, which is where QEMU registers it.
fn has_replay_before(state: &[u8], timer: usize) -> bool {
    find(&state[timer.saturating_sub(REPLAY_BYTES_MAX)..timer], REPLAY).is_some()
}

/// Removes the first section called `name` after offset `from`, if there is one.
fn remove(state: &mut Vec<u8>, from: usize, name: &[u8]) {
    let Some(at) = find(&state[from..], name).map(|at| from + at - HEAD) else { return };
    let end = [&[END], &state[at + 1..at + HEAD]].concat();
    if let Some(length) = find(&state[at..], &end) {
        state.drain(at..at + length + end.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn section(id: u8, name: &[u8], data: &[u8]) -> Vec<u8> {
        [&[4, 0, 0, 0, id][..], name, data, &[END, 0, 0, 0, id]].concat()
    }

    fn state(sections: &[Vec<u8>]) -> Vec<u8> {
        // Guest RAM may contain the same bytes as the timer section's header.
        [MAGIC, b"RAM", TIMER, &[7; 64], &sections.concat(), &[0]].concat()
    }

    fn timer(clock: i64, subsections: &[u8]) -> Vec<u8> {
        section(2, TIMER, &[&[1; 16][..], &clock.to_be_bytes(), subsections].concat())
    }

    fn icount(bias: i64, instructions: i64) -> Vec<u8> {
        [ICOUNT, &bias.to_be_bytes(), &instructions.to_be_bytes()].concat()
    }

    #[test]
    fn resets_icount_and_preserves_clock() {
        let cpu = section(3, b"\x03cpu\0\0\0\0", b"regs");
        let vapic = section(9, VAPIC, b"\0\0\0\x01patched");
        let expected = |bias| state(&[timer(5, &icount(bias, 0)), cpu.clone()]);
        let with_icount = state(&[timer(5, &icount(100, 7)), vapic.clone(), cpu.clone()]);
        assert_eq!(reset_icount(with_icount.clone(), Some(5)), Ok(expected(100 + (7 << 5))));
        assert_eq!(reset_icount(with_icount, None), Ok(expected(100 + (7 << 3))));
        let without = state(&[timer(5, &[]), cpu.clone(), vapic]);
        assert_eq!(reset_icount(without, Some(5)), Ok(expected(5)));
        // The saved shift of `-icount shift=auto` takes precedence over the initial shift.
        let auto_shift = [SHIFT, &[0, 0, 0, 2, 0, 6], &[0; 8]].concat();
        let auto_shift = |bias, icounts| [icount(bias, icounts), auto_shift.clone()].concat();
        let saved = state(&[timer(5, &auto_shift(1, 7)), cpu.clone()]);
        assert_eq!(reset_icount(saved, None), Ok(state(&[timer(5, &auto_shift(1 + (7 << 6), 0)), cpu])));
    }

    #[test]
    fn sets_clock_back_until_timers_are_loaded() {
        let timers = b"\x05\x13timer/icount/timers...".to_vec();
        let shift = [SHIFT, &[9; SHIFT_BYTES]].concat();
        let pit = section(3, b"\x05i8254\0\0\0\0", b"due");
        let saved = [
            timer(5, &[icount(OVERDUE + 100, 7), timers.clone(), shift.clone()].concat()),
            pit.clone(),
            vec![0],
        ]
        .concat();
        let first = timer(5, &[icount(100, 7), shift, timers].concat());
        let mut held = saved.clone();
        hold_timers(&mut held, None).unwrap();
        assert_eq!(held, [first, pit, timer(5, &icount(OVERDUE + 100, 7)), vec![0]].concat());
        for cut in 0..saved.len() {
            hold_timers(&mut saved[..cut].to_vec(), None);
            hold_timers(&mut saved[cut..].to_vec(), None);
        }
    }

    #[test]
    fn never_sets_clock_below_zero() {
        let auto_shift = [SHIFT, &[0, 0, 0, 2, 0, 6], &[0; 8]].concat();
        for (shift, subsection, bias) in [(Some(5), vec![], -(7 << 5)), (None, auto_shift, -(7 << 6))] {
            let first = |bias| timer(5, &[icount(bias, 7), subsection.clone()].concat());
            let mut held = [first(100), vec![0]].concat();
            hold_timers(&mut held, shift).unwrap();
            assert_eq!(held, [first(bias), timer(5, &icount(100, 7)), vec![0]].concat());
        }
    }

    #[test]
    fn rejects_invalid_states_and_states_saved_during_recording() {
        assert_eq!(reset_icount(vec![], None), Err(SavedStateError::Invalid));
        assert_eq!(reset_icount(b"QFI\xfb".to_vec(), None), Err(SavedStateError::Invalid));
        assert_eq!(reset_icount(MAGIC.to_vec(), None), Err(SavedStateError::Invalid));
        let whole = state(&[timer(5, &icount(100, 7))]);
        for end in 0..whole.len() {
            let _ = reset_icount(whole[..end].to_vec(), None);
        }
        let replay = section(1, REPLAY, &[0; 40]);
        for sections in [[replay.clone(), timer(5, &[])], [timer(5, &[]), replay]] {
            assert_eq!(reset_icount(state(&sections), None), Err(SavedStateError::FromRecording));
        }
    }
}
