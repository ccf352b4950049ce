//! Replaces the function through which QEMU takes its main lock.

use super::exported::symbol;
use super::internals::{LOCK_HOOKS, Lock, Opaque};
use super::runtime::SetOnce;
use core::ffi::c_void;
use core::mem::transmute;
use core::sync::atomic::{AtomicPtr, Ordering};

/// QEMU's own function, and those that tell a replacement in which situation it is called.
pub struct MainLock {
    pub take: Lock,
    pub has_replay_lock: extern "C" fn() -> bool,
    pub is_running: extern "C" fn() -> bool,
}

pub static MAIN_LOCK: SetOnce<MainLock> = SetOnce::new();

/// Sets [`MAIN_LOCK`], and makes QEMU call `lock`. Returns `None` if this QEMU lacks a symbol, or already has a replacement.
pub fn replace(lock: Lock) -> Option<()> {
    // SAFETY: these are the types that QEMU declares.
    unsafe {
        let hook: &AtomicPtr<c_void> = LOCK_HOOKS.iter().find_map(|name| symbol(name))?;
        MAIN_LOCK.set(MainLock {
            take: transmute::<Opaque, Lock>(hook.load(Ordering::Relaxed)),
            has_replay_lock: symbol(c"replay_mutex_locked")?,
            is_running: symbol(c"runstate_is_running")?,
        })?;
        hook.store(lock as Opaque, Ordering::Release);
    }
    Some(())
}
