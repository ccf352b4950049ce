//! The 16550 UART, which serves as the guest's console. As in QEMU, transmission is instantaneous.

use crate::machine::MachineVersion;
use crate::machine::devices::output_checksum::OutputChecksum;
use crate::stored::stored;
use serde::Serialize;
use std::collections::VecDeque;

/// The capacity of the receive FIFO in bytes.
const FIFO: usize = 16;
/// The maximum number of input bytes buffered while the FIFO is full. Further input is dropped, as a terminal
/// would drop it.
pub const BACKLOG_BYTES_MAX: usize = 64 << 10;

const LSR_DATA: u8 = 1;
const LSR_OVERRUN: u8 = 2;
const LSR_IDLE: u8 = 0x60;
/// Loopback mode: transmitted bytes are received again, and the modem status inputs mirror the modem control
/// outputs.
const MCR_LOOP: u8 = 0x10;
/// The OUT2 output, which is set after reset as in QEMU.
const MCR_OUT2: u8 = 8;
const IER_DATA: u8 = 1;
const IER_THR_EMPTY: u8 = 2;
const IER_STATUS: u8 = 4;

/// The state of the UART: registers, receive buffers and output checksum.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Uart {
    #[serde(serialize_with = "crate::machine::hex_format::hex")]
    ier: u8,
    #[serde(serialize_with = "crate::machine::hex_format::hex")]
    lcr: u8,
    #[serde(serialize_with = "crate::machine::hex_format::hex")]
    mcr: u8,
    #[serde(serialize_with = "crate::machine::hex_format::hex")]
    scratch: u8,
    fifo_on: bool,
    #[serde(serialize_with = "crate::machine::hex_format::bytes")]
    divisor: [u8; 2],
    /// Whether the transmitter-empty interrupt is pending.
    sent_pending: bool,
    #[serde(serialize_with = "crate::machine::hex_format::bytes")]
    fifo: VecDeque<u8>,
    #[serde(serialize_with = "crate::machine::hex_format::bytes")]
    backlog: VecDeque<u8>,
    /// The checksum of all transmitted bytes.
    pub output: OutputChecksum,
    /// Whether the receive FIFO has overrun. This happens only in loopback mode, because console input waits
    /// in `backlog`.
    overrun: bool,
    /// Whether the transmitter-empty interrupt may need to be signaled again. See
    /// [`Uart::take_transmit_interrupt`].
    #[serde(skip)]
    has_transmit_event: bool,
}

stored!(Uart {
    ier,
    lcr,
    mcr,
    scratch,
    fifo_on,
    divisor,
    sent_pending,
    fifo,
    backlog,
    output,
    overrun since 2 = false;
    has_transmit_event
});

impl Uart {
    /// Creates a UART in its reset state.
    pub fn new() -> Uart {
        Uart {
            ier: 0,
            lcr: 0,
            mcr: MCR_OUT2,
            scratch: 0,
            fifo_on: false,
            divisor: [0; 2],
            sent_pending: false,
            fifo: VecDeque::new(),
            backlog: VecDeque::new(),
            output: OutputChecksum::default(),
            overrun: false,
            has_transmit_event: false,
        }
    }

    /// Returns whether a new transmitter-empty interrupt has occurred since the last call.
    ///
    /// As in QEMU, this interrupt is edge-triggered, because xv6's handler never reads the register that
    /// would clear it.
    pub fn take_transmit_interrupt(&mut self) -> bool {
        std::mem::take(&mut self.has_transmit_event) && self.ier & IER_THR_EMPTY != 0 && self.sent_pending
    }

    /// Returns the level of the receive interrupt, which is high while input is available or an overrun is
    /// unacknowledged.
    pub fn has_input(&self) -> bool {
        self.ier & IER_DATA != 0 && !self.fifo.is_empty() || self.has_overrun_interrupt()
    }

    /// Returns whether the driver has enabled the receive interrupt.
    pub fn interrupts_on_input(&self) -> bool {
        self.ier & IER_DATA != 0
    }

    fn has_overrun_interrupt(&self) -> bool {
        self.ier & IER_STATUS != 0 && self.overrun
    }

    /// Buffers console input for the guest to read.
    pub fn receive(&mut self, data: &[u8], machine: MachineVersion) {
        let free_bytes = BACKLOG_BYTES_MAX.saturating_sub(self.backlog.len());
        self.backlog.extend(&data[..data.len().min(free_bytes)]);
        self.fill_if_driver_ready(machine);
    }

    /// Moves buffered input into the FIFO. From machine version 2 on, this waits until the receive interrupt
    /// is enabled, because a driver that is still initializing may flush the FIFO.
    fn fill_if_driver_ready(&mut self, machine: MachineVersion) {
        if self.ier & IER_DATA != 0 || !machine.is_at_least(2) {
            self.fill();
        }
    }

    /// Returns the number of input bytes that are waiting to enter the FIFO.
    pub fn backlog(&self) -> usize {
        self.backlog.len()
    }

    /// Returns whether the receive interrupt is enabled and the guest has read all input.
    pub fn awaits_input(&self) -> bool {
        self.ier & IER_DATA != 0 && self.is_empty()
    }

    /// Returns whether reading the register at `offset` looks for input, and would find none. Those registers are
    /// the receive buffer and the line status.
    pub fn is_empty_poll(&self, offset: u64) -> bool {
        matches!(offset, 0 | 5) && self.is_empty()
    }

    fn is_empty(&self) -> bool {
        self.fifo.is_empty() && self.backlog.is_empty()
    }

    /// Removes and returns the next input byte without going through the registers. Semihosting uses this to
    /// read the console.
    pub fn take_input(&mut self) -> Option<u8> {
        self.fifo.pop_front().or_else(|| self.backlog.pop_front())
    }

    fn depth(&self) -> usize {
        if self.fifo_on { FIFO } else { 1 }
    }

    /// Receives a byte that was transmitted in loopback mode.
    fn loop_back(&mut self, byte: u8) {
        if self.fifo.len() < self.depth() {
            self.fifo.push_back(byte);
            return;
        }
        self.overrun = true;
        if !self.fifo_on {
            self.fifo[0] = byte;
        }
    }

    fn fill(&mut self) {
        while self.fifo.len() < self.depth() {
            let Some(byte) = self.backlog.pop_front() else { break };
            self.fifo.push_back(byte);
        }
    }

    /// Reads the register at `offset`.
    pub fn load(&mut self, offset: u64, machine: MachineVersion) -> u8 {
        let divisor_on = self.lcr & 0x80 != 0;
        match offset {
            0 if divisor_on => self.divisor[0],
            0 => {
                let byte = self.fifo.pop_front().unwrap_or(0);
                self.fill();
                byte
            }
            1 if divisor_on => self.divisor[1],
            1 => self.ier,
            2 => self.interrupt_identity(machine),
            3 => self.lcr,
            4 => self.mcr,
            5 => {
                self.fill();
                let data = if self.fifo.is_empty() { 0 } else { LSR_DATA };
                let overrun = if std::mem::take(&mut self.overrun) { LSR_OVERRUN } else { 0 };
                LSR_IDLE | data | overrun
            }
            6 if self.mcr & MCR_LOOP != 0 => {
                (self.mcr & 0xc) << 4 | (self.mcr & 2) << 3 | (self.mcr & 1) << 5
            }
            6 => 0xb0,
            7 => self.scratch,
            _ => 0,
        }
    }

    fn interrupt_identity(&mut self, machine: MachineVersion) -> u8 {
        self.fill_if_driver_ready(machine);
        let fifo_bits = if self.fifo_on { 0xc0 } else { 0 };
        if self.has_overrun_interrupt() {
            fifo_bits | 6
        } else if self.has_input() {
            fifo_bits | 4
        } else if self.ier & IER_THR_EMPTY != 0 && self.sent_pending {
            self.sent_pending = false;
            fifo_bits | 2
        } else {
            fifo_bits | 1
        }
    }

    /// Writes the register at `offset`. Returns the transmitted byte, if the write sent one.
    pub fn store(&mut self, offset: u64, value: u8, machine: MachineVersion) -> Option<u8> {
        let divisor_on = self.lcr & 0x80 != 0;
        match offset {
            0 if divisor_on => self.divisor[0] = value,
            0 => {
                self.sent_pending = true;
                self.has_transmit_event = true;
                if self.mcr & MCR_LOOP != 0 {
                    match machine.is_at_least(2) {
                        true => self.loop_back(value),
                        false => self.receive(&[value], machine),
                    }
                    return None;
                }
                self.output.add_byte(value);
                return Some(value);
            }
            1 if divisor_on => self.divisor[1] = value,
            1 => {
                if value & IER_THR_EMPTY != 0 && self.ier & IER_THR_EMPTY == 0 {
                    self.sent_pending = true;
                }
                self.has_transmit_event |= self.ier != value & 15;
                self.ier = value & 15;
                self.fill();
            }
            2 => {
                let flushes = self.fifo_on != (value & 1 != 0);
                self.fifo_on = value & 1 != 0;
                if flushes || value & 2 != 0 {
                    self.fifo.clear();
                }
                self.sent_pending |= flushes || value & 4 != 0;
                self.has_transmit_event = true;
                // Move buffered input into the FIFO only once the driver has enabled the receive interrupt.
                // Drivers flush the FIFO several times while they initialize, which would discard any input
                // that was already in it.
                if self.ier & IER_DATA != 0 {
                    self.fill();
                }
            }
            3 => self.lcr = value,
            4 => self.mcr = value & 0x1f,
            7 => self.scratch = value,
            _ => {}
        }
        None
    }
}

impl Default for Uart {
    fn default() -> Self {
        Self::new()
    }
}
