//! A running hash of register values, which native code and the interpreter compute in the same way.
//!
//! Each step is one round of AES with the value as its key. That takes a single host instruction, and unlike in a sum,
//! two differences do not cancel each other.

/// The number of independent states. Steps on different lanes overlap in the host's pipeline.
pub(crate) const LANES: u8 = 4;

/// The hash. A value exists only on a host with AES instructions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C)]
pub struct RegisterHash([u128; LANES as usize]);

impl RegisterHash {
    /// Returns the hash of no values, or `None` if the host cannot compute it.
    pub fn new() -> Option<RegisterHash> {
        #[cfg(target_arch = "x86_64")]
        if std::arch::is_x86_feature_detected!("aes") && std::arch::is_x86_feature_detected!("sse4.1") {
            return Some(RegisterHash([0; LANES as usize]));
        }
        None
    }

    /// Adds the value of a register, with the page offset of the next instruction. Other values use the register 0.
    #[inline]
    #[cfg_attr(not(target_arch = "x86_64"), allow(unused_variables))]
    pub fn add(&mut self, register: u8, next: u16, value: u64) {
        let lane = &mut self.0[usize::from(register % LANES)];
        let key = u128::from(tag(register, next)) << 64 | u128::from(value);
        // SAFETY: `new` has checked for the instruction, and both types have 128 bits and no invalid values.
        #[cfg(target_arch = "x86_64")]
        unsafe {
            use std::arch::x86_64::__m128i;
            use std::mem::transmute;
            let [mut state, key] = transmute::<[u128; 2], [__m128i; 2]>([*lane, key]);
            // Unlike the intrinsic, this can be inlined into code that runs on every x86-64 host.
            std::arch::asm!("aesenc {}, {}", inout(xmm_reg) state, in(xmm_reg) key, options(pure, nomem, nostack));
            *lane = transmute::<__m128i, u128>(state);
        }
    }
}

/// Returns the third word of a step's key. It makes the hash depend on the order of writes to different lanes.
pub(crate) fn tag(register: u8, next: u16) -> u32 {
    u32::from(register) << 16 | u32::from(next)
}
