//! State that QEMU's callbacks share.

use alloc::boxed::Box;
use core::cell::{OnceCell, RefCell};

/// A value that is set while the plugin is installed, and lent to one callback at a time.
pub struct Global<T>(OnceCell<Box<RefCell<T>>>);

// SAFETY: the caller of `new` guarantees that threads never use the value at the same time.
unsafe impl<T> Sync for Global<T> {}

impl<T> Global<T> {
    /// Creates the place for a value.
    ///
    /// # Safety
    /// Only code that QEMU calls may use the result. QEMU calls the plugin on the thread that runs all CPUs, or while that
    /// thread is paused.
    pub const unsafe fn new() -> Global<T> {
        Global(OnceCell::new())
    }

    /// Sets the value, which must not be set yet.
    pub fn set(&self, value: T) {
        assert!(self.0.set(Box::new(RefCell::new(value))).is_ok());
    }

    pub fn is_set(&self) -> bool {
        self.0.get().is_some()
    }

    /// Calls `use_value` if the value is set. Panics if `use_value` leads to another such call for the same value.
    #[inline(always)]
    pub fn with<R>(&self, use_value: impl FnOnce(&mut T) -> R) -> Option<R> {
        Some(use_value(&mut self.0.get()?.borrow_mut()))
    }
}
