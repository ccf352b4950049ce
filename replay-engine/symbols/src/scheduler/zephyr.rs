//! The threads and mutexes of Zephyr, which has a list of its threads only with `CONFIG_THREAD_MONITOR`.

use super::{Kernel, Listing, Mutex, Role, Waiter};
use crate::object::Object;
use crate::scope::Globals;
use crate::tasks::Read;
use crate::types::{Namespace, Type};
use crate::value::Guest;
use heddle_proto::query::task_list::TaskState;

/// The blocking functions, without the prefix of a system call's implementation.
const BLOCKING: [&str; 33] = [
    "k_condvar_wait",
    "k_event_wait",
    "k_event_wait_all",
    "k_event_wait_all_safe",
    "k_event_wait_safe",
    "k_futex_wait",
    "k_heap_aligned_alloc",
    "k_heap_alloc",
    "k_mbox_get",
    "k_mbox_put",
    "k_mem_slab_alloc",
    "k_msgq_get",
    "k_msgq_put",
    "k_mutex_lock",
    "k_pipe_get",
    "k_pipe_put",
    "k_pipe_read",
    "k_pipe_write",
    "k_poll",
    "k_queue_get",
    "k_sem_take",
    "k_sleep",
    "k_sleep_ticks",
    "k_stack_pop",
    "k_thread_join",
    "k_thread_suspend",
    "k_timer_status_sync",
    "k_usleep",
    "k_work_cancel_delayable_sync",
    "k_work_cancel_sync",
    "k_work_flush",
    "k_work_flush_delayable",
    "k_work_queue_drain",
];
const LOCK: &str = "z_impl_k_mutex_lock";
const MUTEX: &str = "k_mutex";
/// The bits of `thread_state` for a placeholder and for a dead thread.
const GONE: u64 = 1 << 0 | 1 << 3;
/// The bits for a thread that is pending, and for one that is sleeping or has not started.
const BLOCKED: u64 = 1 << 1 | 1 << 2;
const SUSPENDED: u64 = 1 << 4;

pub(super) struct Zephyr {
    thread: Type,
    mutex: Option<Type>,
    kernel: Option<Object>,
}

impl Zephyr {
    pub fn new(globals: &Globals, thread: Type) -> Zephyr {
        Zephyr { thread, mutex: globals.find_type(Namespace::Tag, MUTEX), kernel: globals.object("_kernel") }
    }
}

impl Kernel for Zephyr {
    fn role(&self, function: &str) -> Option<Role> {
        match function {
            "z_cstart" => Some(Role::Boots),
            "z_setup_new_thread" => Some(Role::Creates(0)),
            "z_impl_k_thread_abort" => Some(Role::Deletes),
            _ => BLOCKING.contains(&function.trim_start_matches("z_impl_")).then_some(Role::Waits),
        }
    }

    fn continues_call(&self, function: &str) -> bool {
        ["z_", "k_", "arch_", "do_swap", "reschedule"].iter().any(|start| function.starts_with(start))
    }

    fn list(&self, _: u64, guest: &mut dyn Guest) -> Option<Listing> {
        let first = self.kernel.as_ref()?.field("threads").ok()?.read(guest);
        let mut listing = Listing::new();
        listing.tasks = listing.walk(first, 0, |at| self.thread.at(at).number("next_thread", guest));
        Some(listing)
    }

    fn state(&self, task: u64, guest: &mut dyn Guest) -> Read<TaskState> {
        let thread = self.thread.at(task);
        Ok(match thread.number("base.thread_state", guest)? {
            bits if bits & GONE != 0 => TaskState::Exited,
            // Until version 4.0, a sleeping thread was a suspended one with a timeout.
            bits if bits & SUSPENDED != 0 => match thread.number("base.timeout.node.next", guest) {
                Ok(1..) if bits & BLOCKED == 0 => TaskState::Waiting,
                _ => TaskState::Suspended,
            },
            bits if bits & BLOCKED != 0 => TaskState::Waiting,
            _ => TaskState::Ready,
        })
    }

    fn mutex(&self, waiter: &Waiter, guest: &mut dyn Guest) -> Option<Mutex> {
        let mutex = self.mutex.as_ref()?;
        let queue =
            self.thread.at(waiter.task).number("base.pended_on", guest).ok().filter(|queue| *queue != 0)?;
        let mutex = mutex.at(queue.checked_sub(mutex.at(0).field("wait_q").ok()?.address)?);
        // All objects have the same kind of queue.
        let is_mutex = waiter.is_in(|function| function == LOCK)
            || waiter
                .call
                .is_some_and(|call| &*call.function == LOCK && call.object() == Some(mutex.address))
            || waiter.names.has_type(mutex.address, MUTEX);
        let holder = self.holder(mutex.address, guest).filter(|_| is_mutex)?;
        Some(Mutex { address: mutex.address, tag: MUTEX, holder: Some(holder) })
    }

    fn holder(&self, mutex: u64, guest: &mut dyn Guest) -> Option<u64> {
        self.mutex.as_ref()?.at(mutex).number("owner", guest).ok().filter(|owner| *owner != 0)
    }
}
