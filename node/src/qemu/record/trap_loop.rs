//! Recognizes a QEMU guest that traps for ever, from its log.

use heddle_proto::{Body, Event, QemuEvent};

/// The number of consecutive exceptions that count as a trap loop.
const EXCEPTIONS_MIN: u32 = 100_000;

/// Finds long runs of exceptions with at most two instructions, and no interrupt, between each two. That is enough to
/// jump to a handler and to adjust the stack pointer, but not to return into a loop that can end.
#[derive(Clone, Debug, Default)]
pub struct TrapLoopDetector {
    exceptions: u32,
    /// The number of those exceptions that have repeated `last_icount`.
    repeats: u32,
    last_icount: u64,
}

impl TrapLoopDetector {
    /// Processes the next event, and returns whether the guest is in a trap loop.
    pub fn push(&mut self, event: &Event) -> bool {
        match event.body {
            _ if self.has_found_loop() => {}
            Body::Qemu(QemuEvent::Exception) => {
                let is_consecutive = event.icount <= self.last_icount + 2;
                self.exceptions = if is_consecutive { self.exceptions + 1 } else { 0 };
                self.repeats = if event.icount == self.last_icount { self.repeats + 1 } else { 0 };
                self.last_icount = event.icount;
            }
            Body::Qemu(QemuEvent::Interrupt) => (self.exceptions, self.repeats) = (0, 0),
            _ => {}
        }
        self.has_found_loop()
    }

    /// Returns whether the events so far contain a trap loop.
    pub fn has_found_loop(&self) -> bool {
        self.exceptions >= EXCEPTIONS_MIN
    }

    /// Returns whether the guest is in a trap loop that executes no instruction, so that its clock stands still.
    pub fn is_frozen(&self) -> bool {
        self.has_found_loop() && self.repeats >= EXCEPTIONS_MIN / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use heddle_proto::Role;

    #[test]
    fn handler_that_runs_is_not_a_loop() {
        let detect = |gap: u64| {
            let mut detector = TrapLoopDetector::default();
            let exception =
                |n| Event { icount: n * gap, role: Role::Vcpu, body: Body::Qemu(QemuEvent::Exception) };
            let is_loop = (0..2 * u64::from(EXCEPTIONS_MIN)).any(|n| detector.push(&exception(n)));
            (is_loop, detector.is_frozen())
        };
        assert_eq!([0, 2, 3].map(detect), [(true, true), (true, false), (false, false)]);
    }
}
