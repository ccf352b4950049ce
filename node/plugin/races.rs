//! Passes the guest's accesses to the race detector. [`crate::blocks`] owns the detector, passes the traps to it, and
//! knows the icount.

use crate::api::{self, Handle, NO_REGISTERS, READS, WRITES};
use crate::blocks::{BLOCKS, Blocks};
use crate::global::Global;
use crate::qemu::{self, Identity, Qemu};
use alloc::boxed::Box;
use core::ffi::{c_uint, c_void};
use core::ptr;
use heddle_observe::operands::Operand;
use heddle_observe::races::Access;

// SAFETY: only QEMU's callbacks use it.
pub static RACES: Global<Races> = unsafe { Global::new() };

/// An instruction of a translated block. It is never freed, because QEMU does not say when it discards a block.
struct Site {
    pc: u64,
    /// The address of the block, and the number of its instructions before this one.
    block: u64,
    index: u64,
    operand: Operand,
}

pub struct Races {
    pub qemu: Qemu,
    pub is_cortex_m: bool,
}

impl Races {
    pub fn instrument(&mut self, block: Handle) {
        let instructions = self.qemu.instructions(block);
        let operands = self.qemu.operands(&instructions, self.is_cortex_m);
        for ((instruction, operand), index) in instructions.iter().zip(operands).zip(0..) {
            let site = Site { pc: instruction.pc, block: instructions[0].pc, index, operand };
            let site = ptr::from_mut(Box::leak(Box::new(site))).cast();
            let handle = instruction.handle;
            // SAFETY: the handle belongs to the block that is being translated, and the site is never freed.
            unsafe {
                match operand {
                    Operand::Synchronizes => {
                        api::qemu_plugin_register_vcpu_insn_exec_cb(handle, synchronizing, NO_REGISTERS, site)
                    }
                    _ => api::qemu_plugin_register_vcpu_mem_cb(
                        handle,
                        accessed,
                        NO_REGISTERS,
                        READS | WRITES,
                        site,
                    ),
                }
            }
        }
    }

    #[inline(always)]
    fn access(&mut self, blocks: &mut Blocks, access: u32, address: u64, site: &Site) {
        let icount = blocks.icount_at(site.pc, site.block, site.index);
        let pc = blocks.moved(site.pc);
        if let Some(detector) = &mut blocks.races
            && detector.admit(site.operand, address)
        {
            let bytes = 1 << api::qemu_plugin_mem_size_shift(access);
            let Identity { location, value, is_device } = self.qemu.identify(access, address, bytes);
            detector.access(Access {
                icount,
                pc,
                address,
                location: if self.is_cortex_m { address } else { location },
                value,
                bytes: bytes as u8,
                is_write: api::qemu_plugin_mem_is_store(access),
                // QEMU 7.2 also takes RAM for a device if an MPU region ends in its page.
                is_device: match self.is_cortex_m {
                    true => qemu::is_cortex_m_device(address),
                    false => is_device,
                },
            });
        }
    }
}

extern "C" fn synchronizing(_: c_uint, site: *mut c_void) {
    // SAFETY: `instrument` registered this pointer.
    let site: &Site = unsafe { &*site.cast() };
    BLOCKS.with(|blocks| {
        let icount = blocks.icount_at(site.pc, site.block, site.index);
        blocks.races.iter_mut().for_each(|detector| detector.synchronize(icount));
    });
}

extern "C" fn accessed(_: c_uint, access: u32, address: u64, site: *mut c_void) {
    // SAFETY: `instrument` registered this pointer.
    let site = unsafe { &*site.cast() };
    RACES.with(|races| BLOCKS.with(|blocks| races.access(blocks, access, address, site)));
}
