//! The output that the guest has produced and the host has not taken yet. It is not guest state.

use super::Machine;

#[derive(Default)]
pub(super) struct Outputs {
    /// The ids of the submitted block requests.
    pub(super) submitted: Vec<u64>,
    /// The output of the UART and the virtio console, in order.
    console: Vec<u8>,
    /// The console bytes that an input script has not seen yet, each with its icount, if the recording has a
    /// script.
    printed: Option<Vec<(u64, u8)>>,
    /// The network frames that the guest has sent.
    pub(super) frames: Vec<Vec<u8>>,
}

impl Machine {
    /// Appends guest output to the console buffer.
    pub(super) fn write_console(&mut self, bytes: &[u8]) {
        self.outputs.console.extend_from_slice(bytes);
        self.for_each_observer(|observer, machine| observer.console(machine, bytes));
        if let Some(printed) = &mut self.outputs.printed {
            printed.extend(bytes.iter().map(|byte| (self.icount + 1, *byte)));
            self.request_work_exit();
        }
    }

    /// Makes every run end after an instruction that prints, so that the host can react to the output before
    /// the next instruction. The guest cannot observe this.
    pub(crate) fn stop_after_printing(&mut self) {
        self.outputs.printed = Some(vec![]);
    }

    /// Returns the icount and value of each byte printed since the last call. Returns nothing unless
    /// [`Machine::stop_after_printing`] was called.
    pub(crate) fn take_printed(&mut self) -> Vec<(u64, u8)> {
        self.outputs.printed.as_mut().map(std::mem::take).unwrap_or_default()
    }

    /// Returns the console output written since the last call.
    pub fn take_console(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.outputs.console)
    }

    /// Returns whether any block requests or network frames are waiting for the host to take them.
    pub(crate) fn has_pending_output(&self) -> bool {
        !self.outputs.submitted.is_empty() || !self.outputs.frames.is_empty()
    }

    /// Returns the ids of the block requests submitted since the last call.
    pub fn take_submitted(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.outputs.submitted)
    }
}
