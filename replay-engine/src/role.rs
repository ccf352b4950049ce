//! Tracks whether the running code acts as the vCPU thread or as the iothread.
//!
//! A thread is assigned its role explicitly, either for its lifetime or for one step of a single-threaded
//! schedule. The role is never inferred from the kind of an event.

use heddle_proto::Role;
use std::cell::Cell;

thread_local! {
    static CURRENT: Cell<Role> = const { Cell::new(Role::Vcpu) };
}

/// Returns whether the calling thread currently acts as the vCPU thread or as the iothread.
pub fn current() -> Role {
    CURRENT.get()
}

/// Runs `f` with the thread role set to `role`, and then restores the previous role.
pub fn enter<T>(role: Role, f: impl FnOnce() -> T) -> T {
    struct RestoreRole(Role);
    impl Drop for RestoreRole {
        fn drop(&mut self) {
            CURRENT.set(self.0);
        }
    }
    let _restore = RestoreRole(CURRENT.replace(role));
    f()
}
