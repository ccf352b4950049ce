//! A state that some QEMU has saved, made one in which a recording or a replay can begin.
//!
//! ```text
//! section "timer", version 2: ticks i64 | unused 8 | clock i64 | subsections
//! subsection "timer/icount": bias i64 | instructions i64       the guest's clock is bias + instructions << shift
//! subsection "timer/icount/shift": shift i16 | ...             of -icount shift=auto
//! ```
//! The log counts instructions from the recording's beginning on, while the guest's clock goes on. So the instructions
//! become part of the bias; a QEMU without `-icount` has none, and its clock becomes that.

const MAGIC: &[u8] = b"QEVM\0\0\0\x03";
/// Name, instance and version of the section.
const TIMER: &[u8] = b"\x05timer\0\0\0\0\0\0\0\x02";
const ICOUNT: &[u8] = b"\x05\x0ctimer/icount\0\0\0\x01";
const SHIFT: &[u8] = b"\x05\x12timer/icount/shift";
/// Its version, the shift, and how far the clock was off.
const SHIFT_BYTES: usize = 14;
/// Nanoseconds by which a timer is overdue at most, in a guest that was stopped.
const OVERDUE: i64 = 50_000_000;
const REPLAY: &[u8] = b"\x06replay\0\0\0\0";
/// A device that recordings go without: with it, a replay from a snapshot can deadlock.
const VAPIC: &[u8] = b"\x0bkvm-tpr-opt\0\0\0\0";
/// A section's fields before its subsections, and those of the bias.
const TIMER_BYTES: usize = 24;
const ICOUNT_BYTES: usize = 16;
/// A section's kind and number, before its name.
const HEAD: usize = 5;
const END: u8 = 0x7e;

/// Why a recording can't begin in a state.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum BeginError {
    /// Something else, or cut.
    #[error("it is no state that QEMU has saved")]
    NoState,
    /// Its place in another log is part of it.
    #[error("it was saved by a QEMU that recorded or replayed; save it by one without rr=")]
    OfRecording,
}

fn number(state: &[u8], at: usize) -> Result<i64, BeginError> {
    let bytes = state.get(at..at + 8).ok_or(BeginError::NoState)?;
    Ok(i64::from_be_bytes(bytes.try_into().expect("8 bytes")))
}

fn find(bytes: &[u8], wanted: &[u8]) -> Option<usize> {
    memchr::memmem::find(bytes, wanted)
}

/// The state with no instructions run. `shift` is that of `-icount`, if it is a number.
pub fn of_saved(mut state: Vec<u8>, shift: Option<u32>) -> Result<Vec<u8>, BeginError> {
    if !state.starts_with(MAGIC) {
        return Err(BeginError::NoState);
    }
    // Devices come behind RAM, in which the same bytes may be.
    let timer = memchr::memmem::rfind(&state, TIMER).ok_or(BeginError::NoState)?;
    if find(&state[timer..], REPLAY).is_some() || has_replay_before(&state, timer) {
        return Err(BeginError::OfRecording);
    }
    let clock = timer + TIMER.len() + TIMER_BYTES - 8;
    let own = clock + 8;
    let time = number(&state, clock)?;
    if state[own..].starts_with(ICOUNT) {
        let bias = own + ICOUNT.len();
        let instructions = number(&state, bias + 8)?;
        let behind = state.get(bias + ICOUNT_BYTES..).ok_or(BeginError::NoState)?;
        let adapted = find(&behind[..behind.len().min(256)], SHIFT)
            .and_then(|at| behind.get(at + SHIFT.len() + 5).copied())
            .map(u32::from);
        // QEMU's own first choice.
        let shift = adapted.or(shift).unwrap_or(3);
        let passed = instructions.checked_shl(shift).ok_or(BeginError::NoState)?;
        let sum = number(&state, bias)?.checked_add(passed).ok_or(BeginError::NoState)?;
        state[bias..bias + 8].copy_from_slice(&sum.to_be_bytes());
        state[bias + 8..bias + 16].fill(0);
    } else {
        let subsection = [ICOUNT, &time.to_be_bytes(), &[0; 8]].concat();
        state.splice(own..own, subsection);
    }
    remove(&mut state, timer, VAPIC);
    Ok(state)
}

/// Keeps timers from firing while these sections, all of a state but RAM, are loaded. QEMU 11 fires a timer that is set
/// to a past time at once, and not at its checkpoint; and guests are mostly stopped where one is due. So the clock is
/// behind until a last section sets it, and the shift, without which it may be far ahead, comes before all timers.
pub fn hold_timers(sections: &mut Vec<u8>) -> Option<()> {
    let timer = find(sections, TIMER)?;
    let (head, own) = (timer.checked_sub(HEAD)?, timer + TIMER.len() + TIMER_BYTES);
    sections.get(own..)?.starts_with(ICOUNT).then_some(())?;
    let (bias, inner) = (own + ICOUNT.len(), own + ICOUNT.len() + ICOUNT_BYTES);
    let footer = [&[END], &sections[head + 1..timer]].concat();
    let last = [sections.get(head..inner)?, &footer].concat();
    if let Some(shift) = find(&sections[inner..sections.len().min(inner + 256)], SHIFT) {
        sections.get_mut(inner..inner + shift + SHIFT.len() + SHIFT_BYTES)?.rotate_left(shift);
    }
    let behind = number(sections, bias).ok()?.saturating_sub(OVERDUE);
    sections[bias..bias + 8].copy_from_slice(&behind.to_be_bytes());
    // Before the byte that ends the stream.
    let end = sections.len() - 1;
    sections.splice(end..end, last);
    Some(())
}

/// Whether the section before that of the timers is a replayer's: QEMU registers it first.
fn has_replay_before(state: &[u8], timer: usize) -> bool {
    find(&state[timer.saturating_sub(256)..timer], REPLAY).is_some()
}

/// Removes a section behind `from`.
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
        // Somebody's RAM may have the same words.
        [MAGIC, b"RAM", TIMER, &[7; 64], &sections.concat(), &[0]].concat()
    }

    fn timer(clock: i64, subsections: &[u8]) -> Vec<u8> {
        section(2, TIMER, &[&[1; 16][..], &clock.to_be_bytes(), subsections].concat())
    }

    fn icount(bias: i64, instructions: i64) -> Vec<u8> {
        [ICOUNT, &bias.to_be_bytes(), &instructions.to_be_bytes()].concat()
    }

    #[test]
    fn the_clock_goes_on_and_instructions_begin_anew() {
        let (cpu, vapic) = (section(3, b"\x03cpu\0\0\0\0", b"regs"), section(9, VAPIC, b"\0\0\0\x01patched"));
        let expected = |bias| state(&[timer(5, &icount(bias, 0)), cpu.clone()]);
        let with_icount = state(&[timer(5, &icount(100, 7)), vapic.clone(), cpu.clone()]);
        assert_eq!(of_saved(with_icount.clone(), Some(5)), Ok(expected(100 + (7 << 5))));
        assert_eq!(of_saved(with_icount, None), Ok(expected(100 + (7 << 3))));
        let without = state(&[timer(5, &[]), cpu.clone(), vapic]);
        assert_eq!(of_saved(without, Some(5)), Ok(expected(5)));
        // What -icount shift=auto had come to counts more than what it begins with.
        let adapted = [SHIFT, &[0, 0, 0, 2, 0, 6], &[0; 8]].concat();
        let adapted = |bias, icounts| [icount(bias, icounts), adapted.clone()].concat();
        let saved = state(&[timer(5, &adapted(1, 7)), cpu.clone()]);
        assert_eq!(of_saved(saved, None), Ok(state(&[timer(5, &adapted(1 + (7 << 6), 0)), cpu])));
    }

    #[test]
    fn the_clock_is_behind_until_all_timers_are_loaded() {
        let (timers, shift) =
            (b"\x05\x13timer/icount/timers...".to_vec(), [SHIFT, &[9; SHIFT_BYTES]].concat());
        let pit = section(3, b"\x05i8254\0\0\0\0", b"due");
        let saved =
            [timer(5, &[icount(100, 7), timers.clone(), shift.clone()].concat()), pit.clone(), vec![0]]
                .concat();
        let first = timer(5, &[icount(100 - OVERDUE, 7), shift, timers].concat());
        let mut held = saved.clone();
        hold_timers(&mut held).unwrap();
        assert_eq!(held, [first, pit, timer(5, &icount(100, 7)), vec![0]].concat());
        for cut in 0..saved.len() {
            hold_timers(&mut saved[..cut].to_vec());
            hold_timers(&mut saved[cut..].to_vec());
        }
    }

    #[test]
    fn other_files_and_states_of_recordings_are_refused() {
        assert_eq!(of_saved(vec![], None), Err(BeginError::NoState));
        assert_eq!(of_saved(b"QFI\xfb".to_vec(), None), Err(BeginError::NoState));
        assert_eq!(of_saved(MAGIC.to_vec(), None), Err(BeginError::NoState));
        let whole = state(&[timer(5, &icount(100, 7))]);
        for end in 0..whole.len() {
            let _ = of_saved(whole[..end].to_vec(), None);
        }
        let replay = section(1, REPLAY, &[0; 40]);
        for sections in [[replay.clone(), timer(5, &[])], [timer(5, &[]), replay]] {
            assert_eq!(of_saved(state(&sections), None), Err(BeginError::OfRecording));
        }
    }
}
