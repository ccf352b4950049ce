//! Clock warp, which advances the virtual clock while all vCPUs are idle.
//!
//! ```text
//! iothread  start_warp_timer    checkpoint ClockWarpStart;   read VirtualRt, arm the warp timer
//! iothread  warp timer fires    checkpoint ClockVirtualRt;   only wake the vCPU
//! vcpu      account_warp_timer  checkpoint ClockWarpAccount; bias += VirtualRt time since the start
//! ```
//! The bias is the idle time that has been added to the virtual clock. Only `account_warp_timer` increases
//! it, by the real time that has passed. If the host wakes the vCPU late, the guest's timer therefore fires
//! late.

use crate::stored::stored;
use serde::Serialize;

/// The state of the current clock warp, which advances the virtual clock while the guest is idle.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Warp {
    /// The VirtualRt time at which the idle period started. With `sleep=off`, this is the virtual time
    /// instead.
    pub start: Option<i64>,
    /// With `sleep=off`, the timer deadline that the virtual clock will jump to.
    pub jump: Option<i64>,
    /// Whether the vCPU must wake up and add the idle time to the virtual clock, because the warp timer has
    /// fired or `jump` is set.
    pub wake: bool,
}

stored!(Warp { start, jump, wake });
