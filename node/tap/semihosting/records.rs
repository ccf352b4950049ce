//! Adds the results of semihosting calls to QEMU's log, and hides them from a QEMU that replays it.
//!
//! A record directly follows the exception of its request. It has the form of QEMU's record for random bytes, so that
//! every decoder of the log accepts it. `replay-engine/qemu/src/semihosting.rs` reads the same format.
//!
//! ```text
//! 1B | "HDLS" | u32 length of the rest                 all integers are big-endian
//! u8 call | u8 errno | i64 result
//! u8 count | count bytes                               the guest's handles before the call
//! the bytes that the call has read
//! ```
//!
//! QEMU's replay lock guards all state in this module.

use super::handles::{self, HANDLES_MAX, Handles};
use crate::runtime::{ReplayLocked, errno, set_errno};
use crate::{AT, VCPU, append, heap, peek, read_byte};
use core::ptr::null_mut;
use core::sync::atomic::Ordering;

const EXCEPTION: u8 = 0x02;
const PREFIX: &[u8] = b"\x1bHDLS";
/// The size of the call, the error number, the result and the number of handles.
const FIXED_BYTES: usize = 11;
/// The most data in one record. The node accepts records of up to 2 MiB.
const DATA_BYTES_MAX: usize = 1 << 20;

/// The kind of a record. The numbers are stored in recordings.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Call {
    /// The request changed the guest's handles without calling the host.
    Handles = 0,
    /// The record continues the data of the previous one.
    More = 1,
    /// A write to standard output or standard error.
    Print = 2,
    /// A read from standard input.
    Input = 3,
    Open = 4,
    Close = 5,
    Read = 6,
    Write = 7,
    Seek = 8,
    IsTty = 9,
    Length = 10,
    Remove = 11,
    Rename = 12,
    System = 13,
    Time = 14,
    Clock = 15,
    Elapsed = 16,
    Pid = 17,
}

/// The recorded outcome of a host call.
struct Answer {
    call: u8,
    /// The value of `errno` after the call.
    error: u8,
    result: i64,
}

struct State {
    /// While recording, the guest's handles if the log ends with what may be a request's exception.
    request: Option<Handles>,
    /// In a replay, the answer in the latest record, until QEMU makes that call.
    answer: Option<Answer>,
    /// The data of the latest record.
    data: *mut u8,
    data_bytes: usize,
}

static STATE: ReplayLocked<State> =
    ReplayLocked::new(State { request: None, answer: None, data: null_mut(), data_bytes: 0 });

/// Runs `access`, which must not call this function again.
fn with_state<T>(access: impl FnOnce(&mut State) -> T) -> T {
    // SAFETY: the caller holds the replay lock, and no other reference exists.
    access(unsafe { &mut *STATE.get() })
}

/// Notes that `thread` has written `byte` to the log.
///
/// The byte may be part of another record and only look like an exception. That is harmless, because QEMU makes no
/// call and changes no handle in the middle of a record.
pub fn log_written(byte: u8, thread: u8) {
    if byte == EXCEPTION && thread == VCPU && super::is_enabled() {
        with_state(|state| state.request = Some(handles::current()));
    }
}

/// Returns whether the log ends with what may be a request's exception.
pub fn is_request_open() -> bool {
    with_state(|state| state.request.is_some())
}

/// Returns whether a request's call has yet to be recorded or replayed.
pub fn is_unanswered() -> bool {
    with_state(|state| state.request.is_some() || state.answer.is_some())
}

/// Ends the open request before the log continues. If the request changed the handles, a replay that starts from a
/// snapshot needs their earlier values to get the same result.
pub fn end_request() {
    if let Some(before) = with_state(|state| state.request.take())
        && before != handles::current()
    {
        append_record(Call::Handles, 0, 0, &before, &[]);
    }
}

/// Records the result and `errno` of a call, and the bytes that it has read. Does nothing if no request is open.
pub fn put(call: Call, result: i64, data: &[u8]) {
    let Some(before) = with_state(|state| state.request.take()) else { return };
    let error = errno();
    // `isatty` reports an error by returning 0. After a success, `errno` holds a stale value.
    let has_failed = result < 0 || (call == Call::IsTty && result == 0);
    let mut parts = data.chunks(DATA_BYTES_MAX);
    let first = parts.next().unwrap_or_default();
    append_record(call, if has_failed { error as u8 } else { 0 }, result, &before, first);
    parts.for_each(|part| append_record(Call::More, 0, 0, &before, part));
    set_errno(error);
}

fn append_record(call: Call, error: u8, result: i64, handles: &Handles, data: &[u8]) {
    let count = handles.iter().rposition(|handle| *handle != 0).map_or(0, |last| last + 1);
    let length = ((FIXED_BYTES + count + data.len()) as u32).to_be_bytes();
    let parts: [&[u8]; 7] = [
        PREFIX,
        &length,
        &[call as u8, error],
        &result.to_be_bytes(),
        &[count as u8],
        &handles[..count],
        data,
    ];
    // The main loop may be ending the request, but in a replay the vCPU thread reads the record.
    parts.into_iter().flatten().for_each(|byte| append(*byte, VCPU));
}

/// Consumes the records at the log's current offset. QEMU reads one byte ahead, so this happens after it has
/// accepted a request's exception and before it serves the request.
pub fn skip() {
    let is_at_record =
        || (AT.load(Ordering::Relaxed)..).zip(PREFIX).all(|(at, byte)| peek(at) == Some(*byte));
    while super::is_enabled() && is_at_record() {
        let number =
            |bytes: usize| (0..bytes).fold(0u64, |number, _| number << 8 | u64::from(read_byte() as u8));
        number(PREFIX.len());
        let length = number(4) as usize;
        let call = number(1) as u8;
        let error = number(1) as u8;
        let result = number(8) as i64;
        let count = number(1) as usize;
        let Some(bytes) = length.checked_sub(FIXED_BYTES + count).filter(|_| count <= HANDLES_MAX) else {
            super::diverge()
        };
        let mut before = [0; HANDLES_MAX];
        before[..count].fill_with(|| number(1) as u8);
        handles::restore(&before, AT.load(Ordering::Relaxed));
        with_state(|state| {
            if call != Call::More as u8 {
                state.answer = Some(Answer { call, error, result });
                state.data_bytes = 0;
            }
            // SAFETY: `data` is null or an allocation, and has room for the new bytes once `realloc` has succeeded.
            unsafe {
                state.data = heap::realloc(state.data.cast(), state.data_bytes + bytes + 1).cast();
                assert!(!state.data.is_null());
                (0..bytes).for_each(|at| *state.data.add(state.data_bytes + at) = number(1) as u8);
            }
            state.data_bytes += bytes;
        });
    }
}

/// Returns the recorded result of `call`, sets `errno`, and copies the recorded bytes to `buffer`. Returns `None`
/// if the latest record is for another call or has been used.
pub fn take(call: Call, buffer: &mut [u8]) -> Option<i64> {
    with_state(|state| {
        let Answer { error, result, .. } = state.answer.take_if(|answer| answer.call == call as u8)?;
        // SAFETY: `data` holds `data_bytes` bytes, and is not null once there is an answer.
        unsafe { buffer.as_mut_ptr().copy_from(state.data, state.data_bytes.min(buffer.len())) };
        set_errno(error.into());
        Some(result)
    })
}
