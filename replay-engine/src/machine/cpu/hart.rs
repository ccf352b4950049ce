//! The architectural state of a hart: registers, CSRs, TLB and LR/SC reservation.

use crate::machine::MachineVersion;
pub use crate::machine::cpu::privilege::Privilege;
use crate::machine::isa::op::SINK;
use crate::machine::pmp::Pmp;
use crate::stored::{Malformed, Stored, stored};
use serde::{Serialize, Serializer};
use std::ops::{Deref, DerefMut};

/// The interrupt bits of `mip` and `mie`.
#[allow(missing_docs)]
pub mod irq {
    pub const SSI: u64 = 1 << 1;
    pub const MSI: u64 = 1 << 3;
    pub const STI: u64 = 1 << 5;
    pub const MTI: u64 = 1 << 7;
    pub const SEI: u64 = 1 << 9;
    pub const MEI: u64 = 1 << 11;
    pub const SUPERVISOR: u64 = SSI | STI | SEI;
    pub const ALL: u64 = SUPERVISOR | MSI | MTI | MEI;
}

/// The fields of `mstatus`.
#[allow(missing_docs)]
pub mod status {
    pub const SIE: u64 = 1 << 1;
    pub const MIE: u64 = 1 << 3;
    pub const SPIE: u64 = 1 << 5;
    pub const MPIE: u64 = 1 << 7;
    pub const SPP: u64 = 1 << 8;
    pub const MPP: u64 = 3 << 11;
    pub const MPP_SHIFT: u32 = 11;
    /// The floating-point unit's status: off, initial, clean or dirty (both bits set).
    pub const FS: u64 = 3 << 13;
    pub const MPRV: u64 = 1 << 17;
    pub const SUM: u64 = 1 << 18;
    pub const MXR: u64 = 1 << 19;
    pub const TVM: u64 = 1 << 20;
    pub const TW: u64 = 1 << 21;
    pub const TSR: u64 = 1 << 22;
    /// The read-only UXL and SXL fields, both set to 64 bits.
    pub const XL: u64 = 2 << 32 | 2 << 34;
    /// The read-only summary bit that is set when FS is dirty. It is computed on each read.
    pub const SD: u64 = 1 << 63;
    pub const SSTATUS: u64 = SIE | SPIE | SPP | FS | SUM | MXR | 3 << 32;
}

/// The implemented bits of `menvcfg` and `senvcfg`. The other bits belong to unsupported extensions.
#[allow(missing_docs)]
pub mod envcfg {
    /// Makes I/O fences also order memory accesses, which this machine always does anyway.
    pub const FIOM: u64 = 1;
    /// Makes the page-table walk set the A and D bits (Svadu). If this bit is clear, an access that needs
    /// them raises a page fault so that software can set them (Svade).
    pub const ADUE: u64 = 1 << 61;
    /// Enables `stimecmp` (Sstc), which then drives STIP.
    pub const STCE: u64 = 1 << 63;
}

/// The bits of `mcountinhibit`.
#[allow(missing_docs)]
pub mod inhibit {
    pub const CY: u64 = 1;
    pub const IR: u64 = 1 << 2;
}

/// A trap, as the values to write to `mcause` and `mtval` or to `scause` and `stval`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trap {
    /// The exception code.
    pub cause: u64,
    /// The trap value, such as the faulting address.
    pub tval: u64,
}

/// The number of TLB entries. The TLB is direct-mapped by the low bits of the virtual page number.
pub const TLB_ENTRIES: usize = 256;
const _: () = assert!(TLB_ENTRIES == heddle_jit::TLB_ENTRIES, "the fast TLB copies this TLB slot by slot");

/// A cached address translation. Snapshots include the TLB, because a guest can observe stale entries until
/// it executes `sfence.vma`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct TlbEntry {
    /// The virtual page number, or `u64::MAX` if the entry is empty.
    pub vpn: u64,
    /// The physical page number.
    pub ppn: u64,
    /// The R, W, X and U bits of the page-table entry, without any permissions that PMP denies. W is included
    /// only if the page's D bit is set.
    pub permissions: u8,
    /// The page-table level of the leaf entry: 0 for a 4 KiB page, 1 for 2 MiB, 2 for 1 GiB, and so on.
    pub level: u8,
}

stored!(TlbEntry { vpn, ppn, permissions, level });

impl TlbEntry {
    /// An entry that matches no address.
    pub const EMPTY: TlbEntry = TlbEntry { vpn: u64::MAX, ppn: 0, permissions: 0, level: 0 };
}

/// A RISC-V hardware thread (hart). Snapshots and digests cover every field, so even the TLB is guest state
/// and must not be cleared as if it were only a cache. The integer registers come first in memory because the
/// interpreter uses them most.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[repr(C)]
#[allow(missing_docs)]
pub struct Hart {
    pub x: Registers,
    pub pc: u64,
    /// The floating-point registers f0 to f31. Single-precision values are NaN-boxed.
    pub f: [u64; 32],
    /// The rounding mode (`frm`) and the accrued exception flags (`fflags`).
    pub fcsr: u8,
    pub mode: Privilege,
    /// The RAM offset and the loaded value of the last LR instruction, while its reservation is valid.
    pub reservation: Option<(u64, u64)>,
    pub mstatus: u64,
    pub mie: u64,
    /// The SSIP, STIP and SEIP bits of `mip` as written by software.
    pub mip_soft: u64,
    /// The bits of `mip` that hardware drives: MSIP, MTIP, MEIP and SEIP from devices, and STIP from
    /// `stimecmp`.
    pub lines: u64,
    pub medeleg: u64,
    pub mideleg: u64,
    pub mtvec: u64,
    pub mepc: u64,
    pub mcause: u64,
    pub mtval: u64,
    pub mscratch: u64,
    pub mcounteren: u64,
    pub mcountinhibit: u64,
    pub menvcfg: u64,
    pub pmp: Pmp,
    pub stvec: u64,
    pub sepc: u64,
    pub scause: u64,
    pub stval: u64,
    pub sscratch: u64,
    pub scounteren: u64,
    pub senvcfg: u64,
    pub satp: u64,
    pub stimecmp: u64,
    /// Whether `menvcfg.STCE` is set and the timer has reached `stimecmp`.
    pub stimecmp_passed: bool,
    /// Normally, `mcycle` is the icount plus this offset. While `mcountinhibit` stops the counter, this field
    /// holds `mcycle` itself. As in QEMU's icount mode, `mcycle` counts the instructions of all harts, so
    /// that guests can use it as a clock.
    pub cycle_offset: u64,
    /// Normally, `minstret` is the icount plus this offset. While `mcountinhibit` stops the counter or
    /// another hart is running, this field holds `minstret` itself. `minstret` counts only the instructions
    /// that this hart has retired.
    pub instret_offset: u64,
    /// Whether the hart has executed WFI and has not resumed yet.
    pub is_idle: bool,
    /// Whether the iothread has kicked the hart, that is, asked it to reread its interrupt lines.
    pub kick_pending: bool,
    /// The number of kicks (requests from the iothread to reread the interrupt lines) handled so far. The
    /// guest can read this count as `mhpmcounter3`.
    pub kicks: u64,
    /// The virtual and physical page numbers of the page that instructions are being fetched from.
    pub fetch_page: Option<(u64, u64)>,
    #[serde(serialize_with = "serialize_valid_entries")]
    pub tlb: Vec<TlbEntry>,
}

stored!(Hart {
    x,
    pc,
    f,
    fcsr,
    mode,
    reservation,
    mstatus,
    mie,
    mip_soft,
    lines,
    medeleg,
    mideleg,
    mtvec,
    mepc,
    mcause,
    mtval,
    mscratch,
    mcounteren,
    mcountinhibit,
    menvcfg,
    pmp,
    stvec,
    sepc,
    scause,
    stval,
    sscratch,
    scounteren,
    senvcfg,
    satp,
    stimecmp,
    stimecmp_passed,
    cycle_offset,
    instret_offset,
    is_idle,
    kick_pending,
    kicks,
    fetch_page,
    tlb,
});

/// Serializes the TLB without its empty entries.
fn serialize_valid_entries<S: Serializer>(tlb: &[TlbEntry], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(tlb.iter().filter(|entry| **entry != TlbEntry::EMPTY))
}

/// The length of the register array. It is padded so that any `u8` is a valid index.
const REGISTERS: usize = 256;

/// The integer registers x0 to x31, followed by a scratch slot that receives writes to x0, and by padding
/// that makes bounds checks unnecessary. Only the 32 registers are compared and serialized.
#[derive(Clone, Debug)]
pub struct Registers([u64; REGISTERS]);

impl Deref for Registers {
    type Target = [u64; REGISTERS];

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Registers {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl PartialEq for Registers {
    fn eq(&self, other: &Registers) -> bool {
        self.0[..SINK as usize] == other.0[..SINK as usize]
    }
}

impl Eq for Registers {}

impl Serialize for Registers {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0[..SINK as usize].serialize(serializer)
    }
}

impl Stored for Registers {
    fn put(&self, machine: MachineVersion, out: &mut Vec<u8>) {
        self.0[..SINK as usize].to_vec().put(machine, out);
    }

    fn take(machine: MachineVersion, bytes: &mut &[u8]) -> Result<Registers, Malformed> {
        let values: Vec<u64> = Stored::take(machine, bytes)?;
        let mut registers = [0; REGISTERS];
        if values.len() != SINK as usize {
            return Err(Malformed);
        }
        registers[..SINK as usize].copy_from_slice(&values);
        Ok(Registers(registers))
    }
}

impl Hart {
    /// Creates a hart in its reset state, about to execute the instruction at `pc`.
    pub fn new(pc: u64) -> Hart {
        Hart {
            x: Registers([0; REGISTERS]),
            pc,
            f: [0; 32],
            fcsr: 0,
            mode: Privilege::Machine,
            reservation: None,
            mstatus: status::XL,
            mie: 0,
            mip_soft: 0,
            lines: 0,
            medeleg: 0,
            mideleg: 0,
            mtvec: 0,
            mepc: 0,
            mcause: 0,
            mtval: 0,
            mscratch: 0,
            mcounteren: 0,
            mcountinhibit: 0,
            // As in QEMU, the hardware sets the A and D bits of page-table entries after reset, because many
            // kernels written for QEMU never set those bits themselves.
            menvcfg: envcfg::ADUE,
            pmp: Pmp::default(),
            stvec: 0,
            sepc: 0,
            scause: 0,
            stval: 0,
            sscratch: 0,
            scounteren: 0,
            senvcfg: 0,
            satp: 0,
            stimecmp: u64::MAX,
            stimecmp_passed: false,
            cycle_offset: 0,
            instret_offset: 0,
            is_idle: false,
            kick_pending: false,
            kicks: 0,
            fetch_page: None,
            tlb: vec![TlbEntry::EMPTY; TLB_ENTRIES],
        }
    }

    /// Returns `mstatus` as the guest reads it, including the SD bit.
    pub fn status(&self) -> u64 {
        let is_dirty = self.mstatus & status::FS == status::FS;
        self.mstatus | if is_dirty { status::SD } else { 0 }
    }

    /// Returns `stimecmp`, or `None` if `menvcfg.STCE` disables it.
    pub(in crate::machine) fn supervisor_compare(&self) -> Option<u64> {
        (self.menvcfg & envcfg::STCE != 0).then_some(self.stimecmp)
    }

    /// Returns `mip` as the guest reads it.
    pub fn mip(&self) -> u64 {
        let mut soft = self.mip_soft;
        if self.menvcfg & envcfg::STCE != 0 {
            soft &= !irq::STI;
        }
        soft | self.lines
    }

    /// Returns the value of `mcycle` for the instruction at `icount`.
    pub fn cycle(&self, icount: u64) -> u64 {
        self.icount_unless_inhibited(inhibit::CY, icount).wrapping_add(self.cycle_offset)
    }

    /// Returns the value of `minstret` for the instruction at `icount`.
    pub fn instret(&self, icount: u64) -> u64 {
        self.icount_unless_inhibited(inhibit::IR, icount).wrapping_add(self.instret_offset)
    }

    /// Stops `minstret` when this hart's time slice ends at `icount`. Until the hart runs again, `instret(0)`
    /// returns the value at which the counter stopped.
    pub(in crate::machine) fn pause_instret(&mut self, icount: u64) {
        self.instret_offset = self.instret(icount);
    }

    /// Resumes `minstret` when the hart is scheduled again at `icount`.
    pub(in crate::machine) fn resume_instret(&mut self, icount: u64) {
        self.instret_offset =
            self.instret_offset.wrapping_sub(self.icount_unless_inhibited(inhibit::IR, icount));
    }

    /// Returns `icount`, or 0 if the counter with the given `mcountinhibit` bit is inhibited.
    pub(in crate::machine) fn icount_unless_inhibited(&self, bit: u64, icount: u64) -> u64 {
        if self.mcountinhibit & bit == 0 { icount } else { 0 }
    }

    /// Writes `mcountinhibit`. Each counter stops at, or continues from, its value at `icount`.
    pub(in crate::machine) fn inhibit_counters(&mut self, value: u64, icount: u64) {
        let cycle = self.cycle(icount);
        let instret = self.instret(icount);
        self.mcountinhibit = value & (inhibit::CY | inhibit::IR);
        self.cycle_offset = cycle.wrapping_sub(self.icount_unless_inhibited(inhibit::CY, icount));
        self.instret_offset = instret.wrapping_sub(self.icount_unless_inhibited(inhibit::IR, icount));
    }

    /// Returns whether the hart should resume from WFI. This requires a kick from the iothread, or a pending
    /// interrupt that is enabled in `mie`, even if interrupts are globally disabled.
    pub fn has_wakeup(&self) -> bool {
        self.kick_pending || self.mip() & self.mie != 0
    }

    /// Returns whether the hart is in WFI with no wakeup pending.
    pub fn is_waiting(&self) -> bool {
        self.is_idle && !self.has_wakeup()
    }

    /// Returns the cause number of the highest-priority interrupt that the hart can take now.
    pub fn pending_interrupt(&self) -> Option<u64> {
        let pending = self.mip() & self.mie;
        if pending == 0 {
            return None;
        }
        let machine_on = self.mode < Privilege::Machine || self.mstatus & status::MIE != 0;
        let supervisor_on = self.mode < Privilege::Supervisor
            || (self.mode == Privilege::Supervisor && self.mstatus & status::SIE != 0);
        let machine = pending & !self.mideleg;
        let supervisor = pending & self.mideleg;
        let chosen = if machine_on && machine != 0 {
            machine
        } else if supervisor_on {
            supervisor
        } else {
            0
        };
        [11, 3, 7, 9, 1, 5].into_iter().find(|cause| chosen >> cause & 1 != 0)
    }

    /// Enters the trap handler. The top bit of `cause` distinguishes an interrupt from an exception.
    pub fn enter_trap(&mut self, cause: u64, tval: u64) {
        let is_interrupt = cause >> 63 != 0;
        let code = cause & 63;
        let delegated = if is_interrupt { self.mideleg } else { self.medeleg };
        // An instruction that raises an exception does not retire, so `minstret` must not count it. The
        // icount does count it, so subtract one from the offset.
        if !is_interrupt && self.mcountinhibit & inhibit::IR == 0 {
            self.instret_offset = self.instret_offset.wrapping_sub(1);
        }
        let to_supervisor = self.mode <= Privilege::Supervisor && delegated >> code & 1 != 0;
        let vector = if to_supervisor {
            self.scause = cause;
            self.sepc = self.pc;
            self.stval = tval;
            let spie = if self.mstatus & status::SIE != 0 { status::SPIE } else { 0 };
            let spp = if self.mode == Privilege::Supervisor { status::SPP } else { 0 };
            self.mstatus &= !(status::SPIE | status::SPP | status::SIE);
            self.mstatus |= spie | spp;
            self.mode = Privilege::Supervisor;
            self.stvec
        } else {
            self.mcause = cause;
            self.mepc = self.pc;
            self.mtval = tval;
            let mpie = if self.mstatus & status::MIE != 0 { status::MPIE } else { 0 };
            self.mstatus &= !(status::MPIE | status::MPP | status::MIE);
            self.mstatus |= mpie | (self.mode as u64) << status::MPP_SHIFT;
            self.mode = Privilege::Machine;
            self.mtvec
        };
        let vectored = vector & 3 == 1 && is_interrupt;
        let offset = if vectored { code * 4 } else { 0 };
        self.pc = (vector & !3).wrapping_add(offset);
        self.fetch_page = None;
        self.is_idle = false;
    }

    /// Updates the privilege mode and `mstatus` for `mret`. The caller sets pc.
    pub fn return_machine(&mut self) {
        let mode = Privilege::from_bits(self.mstatus >> status::MPP_SHIFT);
        let mie = if self.mstatus & status::MPIE != 0 { status::MIE } else { 0 };
        self.mstatus &= !(status::MPP | status::MIE);
        self.mstatus |= mie | status::MPIE;
        if mode != Privilege::Machine {
            self.mstatus &= !status::MPRV;
        }
        self.mode = mode;
        self.fetch_page = None;
    }

    /// Updates the privilege mode and `mstatus` for `sret`. The caller sets pc.
    pub fn return_supervisor(&mut self) {
        let mode = if self.mstatus & status::SPP != 0 { Privilege::Supervisor } else { Privilege::User };
        let sie = if self.mstatus & status::SPIE != 0 { status::SIE } else { 0 };
        self.mstatus &= !(status::SPP | status::SIE | status::MPRV);
        self.mstatus |= sie | status::SPIE;
        self.mode = mode;
        self.fetch_page = None;
    }

    /// Invalidates all TLB entries.
    pub fn flush_tlb(&mut self) {
        self.tlb.fill(TlbEntry::EMPTY);
        self.fetch_page = None;
    }

    /// Invalidates the TLB entries for the page that contains `va`, and passes the virtual page number of each to
    /// `flushed`. A superpage can have many entries.
    pub fn flush_page(&mut self, va: u64, mut flushed: impl FnMut(u64)) {
        let vpn = va >> 12;
        for entry in &mut self.tlb {
            let differs = (entry.vpn ^ vpn).checked_shr(9 * u32::from(entry.level));
            if differs == Some(0) {
                flushed(entry.vpn);
                *entry = TlbEntry::EMPTY;
            }
        }
        self.fetch_page = None;
    }

    /// Returns a checksum of pc and the registers that is fast enough to compute before every instruction.
    ///
    /// Each value is multiplied by its own odd constant, so a single flipped bit always changes the sum. The
    /// multiplications are independent, so the host CPU can run them in parallel.
    #[inline]
    pub fn trace_checksum(&self) -> u64 {
        let times = |sum: u64, (value, n): (&u64, u64)| {
            sum.wrapping_add(value.wrapping_mul(n.wrapping_mul(0x9fb2_1c65_1e98_df25) | 1))
        };
        let pc = self.pc.wrapping_mul(0xa24b_aed4_963e_e407);
        let sum = self.x[1..SINK as usize].iter().zip(1u64..).fold(pc, times);
        let fcsr = u64::from(self.fcsr);
        self.enabled_float_registers().iter().chain([&fcsr]).zip(u64::from(SINK)..).fold(sum, times)
    }

    /// Returns a 64-bit checksum of pc and the registers, which replays use as a cheap divergence check.
    pub fn checksum(&self) -> u64 {
        let mut sum = self.pc.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        for value in self.x[1..SINK as usize].iter().chain(self.enabled_float_registers()) {
            sum = (sum.rotate_left(5) ^ value).wrapping_mul(0x517c_c1b7_2722_0a95);
        }
        sum ^= u64::from(self.fcsr);
        sum ^ sum >> 29
    }

    /// Returns the floating-point registers for the checksum, or an empty slice while `mstatus.FS` is off.
    /// The guest cannot change the registers while FS is off, and skipping them makes the checksum faster for
    /// most guest code.
    fn enabled_float_registers(&self) -> &[u64] {
        if self.mstatus & status::FS == 0 { &[] } else { &self.f }
    }
}
