//! Determines which QEMU thread wrote or handled each event.
//!
//! The tap (a library preloaded into QEMU) observes the thread directly. For a log recorded without the tap,
//! the thread role is inferred from the sequence of events.

use heddle_proto::{Body, CheckpointKind, Event, QemuEvent, Role};

/// A QEMU thread, as identified by the tap (the library preloaded into QEMU).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Thread {
    /// The thread that executes guest code.
    Vcpu,
    /// The thread that called `main` and runs the main loop.
    Iothread,
    /// Any other thread.
    Other,
}

impl Thread {
    /// Returns the thread for a numeric code reported by the tap library.
    pub fn from_code(code: u8) -> Thread {
        match code {
            0 => Thread::Vcpu,
            1 => Thread::Iothread,
            _ => Thread::Other,
        }
    }

    /// Returns the thread role (vCPU or iothread), or `None` for [`Thread::Other`].
    pub fn role(self) -> Option<Role> {
        match self {
            Thread::Vcpu => Some(Role::Vcpu),
            Thread::Iothread => Some(Role::Iothread),
            Thread::Other => None,
        }
    }
}

/// The log offsets at which the thread that accesses the log changes. The offsets ascend unless QEMU seeks.
#[derive(Clone, Debug, Default)]
pub struct ThreadOffsets {
    entries: std::collections::VecDeque<(u64, Thread)>,
}

impl ThreadOffsets {
    /// Records that `thread` accessed the log from `offset` onwards. If QEMU has seeked backwards, the
    /// existing entries from `offset` onwards are discarded.
    pub fn push(&mut self, offset: u64, thread: Thread) {
        while self.entries.back().is_some_and(|(last, _)| *last >= offset) {
            self.entries.pop_back();
        }
        self.entries.push_back((offset, thread));
    }

    /// Returns the thread that accessed the log at `offset`. Discards earlier entries, so `offset` must not
    /// decrease between calls.
    pub fn at(&mut self, offset: u64) -> Option<Thread> {
        while self.entries.get(1).is_some_and(|(next, _)| *next <= offset) {
            self.entries.pop_front();
        }
        self.entries.front().filter(|(from, _)| *from <= offset).map(|(_, thread)| *thread)
    }
}

/// Returns whether a replay must handle the event on the same thread (vCPU or iothread) as the recording did.
/// Instruction records are exempt because they are written by whichever thread logs the next event. Shutdowns
/// are exempt because any thread can consume them.
pub fn is_pinned(body: &Body) -> bool {
    !matches!(
        body,
        Body::Qemu(QemuEvent::Instruction | QemuEvent::Shutdown { .. } | QemuEvent::Raw { .. })
            | Body::End
            | Body::Shutdown { .. }
            | Body::Check { .. }
            | Body::Digest { .. }
    )
}

/// Infers which thread (vCPU or iothread) logged an event, from its kind and from the preceding event. Either
/// thread can read a clock, so a clock read is attributed to the thread of the preceding event.
pub fn infer_role(before: Option<&Event>, body: &Body) -> Role {
    let last = before.map_or(Role::Iothread, |event| event.role);
    match body {
        Body::Checkpoint(CheckpointKind::ClockWarpAccount | CheckpointKind::ClockVirtual) => Role::Vcpu,
        // In QEMU 7.2, setting a virtual timer while the vCPU is halted also starts a clock warp.
        Body::Checkpoint(CheckpointKind::ClockWarpStart)
            if matches!(before.map(|b| &b.body), Some(Body::Checkpoint(CheckpointKind::ClockVirtual))) =>
        {
            Role::Vcpu
        }
        Body::Checkpoint(_) => Role::Iothread,
        Body::Async(_) => Role::Vcpu,
        Body::Clock { .. } => last,
        Body::Qemu(event) => match event {
            QemuEvent::Shutdown { .. } | QemuEvent::Raw { .. } | QemuEvent::Instruction => last,
            _ => Role::Vcpu,
        },
        Body::Shutdown { .. } | Body::Check { .. } | Body::Digest { .. } | Body::End => Role::Iothread,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_thread_by_offset_and_discards_entries_after_seek() {
        let mut marks = ThreadOffsets::default();
        marks.push(12, Thread::Iothread);
        marks.push(50, Thread::Vcpu);
        marks.push(40, Thread::Other);
        assert_eq!(marks.at(12), Some(Thread::Iothread));
        assert_eq!(marks.at(39), Some(Thread::Iothread));
        assert_eq!(marks.at(60), Some(Thread::Other));
        marks.push(70, Thread::Vcpu);
        assert_eq!((marks.at(69), marks.at(70)), (Some(Thread::Other), Some(Thread::Vcpu)));
        assert_eq!(marks.at(3), None);
    }
}
