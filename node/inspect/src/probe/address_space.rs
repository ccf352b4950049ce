//! Tells processes apart by their page tables, which needs no knowledge of the guest's kernel.

use heddle_symbols::{Architecture, Guest, Register};

/// The memory that a CPU sees.
#[derive(Clone, Copy, Default)]
pub(super) struct AddressSpace {
    /// The page table of user mode, without the tags that a kernel may change at any switch.
    pub root: Option<u64>,
    pub is_in_user_mode: bool,
}

impl AddressSpace {
    pub fn of(guest: &mut dyn Guest, architecture: Architecture) -> AddressSpace {
        let mut read = |name, mask: u64| Some(guest.register(architecture, Register::System(name))? & mask);
        let (root, is_in_user_mode) = match architecture {
            Architecture::X86 | Architecture::X86_64 => {
                (read("cr3", 0xf_ffff_ffff_f000), read("cs", 3) == Some(3))
            }
            Architecture::Aarch64 => (read("TTBR0_EL1", 0xffff_ffff_fff0), read("cpsr", 0xc) == Some(0)),
            Architecture::Riscv32 => (read("satp", 0x3f_ffff), read("priv", 3) == Some(0)),
            Architecture::Riscv64 => (read("satp", 0xfff_ffff_ffff), read("priv", 3) == Some(0)),
            Architecture::Arm => (None, false),
        };
        AddressSpace { root, is_in_user_mode }
    }
}

/// A guest whose call has replaced the process's memory, as `execve` does, so that its arguments point to nothing.
pub(super) struct KernelOnly<'a>(pub &'a mut dyn Guest);

impl Guest for KernelOnly<'_> {
    fn cpu(&self) -> u8 {
        self.0.cpu()
    }

    fn register(&mut self, architecture: Architecture, register: Register) -> Option<u64> {
        self.0.register(architecture, register)
    }

    fn read(&mut self, address: u64, out: &mut [u8]) -> Option<()> {
        (address >> 63 == 1).then(|| self.0.read(address, out))?
    }
}
