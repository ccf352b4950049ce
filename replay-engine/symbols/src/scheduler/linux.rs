//! The tasks of a 64-bit Linux, the sleeping locks of its kernel, and the mutexes of glibc.

use super::names::PTHREAD_MUTEX;
use super::{Call, Kernel, Listing, Mutex, Role, Waiter};
use crate::architecture::Architecture;
use crate::object::Object;
use crate::paging::{PageTable, Translation};
use crate::scope::Globals;
use crate::tasks::Read;
use crate::types::{Namespace, Type};
use crate::value::{Guest, Missing, Register, Value};
use heddle_proto::query::task_list::TaskState;

/// The functions that wait for the lock in their first argument, each with the lock's structure.
const LOCKING: [(&str, &str); 17] = [
    ("__mutex_lock_interruptible_slowpath", "mutex"),
    ("__mutex_lock_killable_slowpath", "mutex"),
    ("__mutex_lock_slowpath", "mutex"),
    ("__ww_mutex_lock_interruptible_slowpath", "mutex"),
    ("__ww_mutex_lock_slowpath", "mutex"),
    ("_mutex_lock_killable", "mutex"),
    ("_mutex_lock_nest_lock", "mutex"),
    ("mutex_lock_interruptible_nested", "mutex"),
    ("mutex_lock_io_nested", "mutex"),
    ("mutex_lock_killable_nested", "mutex"),
    ("mutex_lock_nested", "mutex"),
    ("rt_mutex_lock", "rt_mutex"),
    ("rt_mutex_lock_interruptible", "rt_mutex"),
    ("rt_mutex_lock_killable", "rt_mutex"),
    ("rt_mutex_lock_nested", "rt_mutex"),
    ("rwsem_down_read_slowpath", "rw_semaphore"),
    ("rwsem_down_write_slowpath", "rw_semaphore"),
];
const BLOCKING: [&str; 11] = [
    "__down",
    "__down_interruptible",
    "__down_killable",
    "__down_timeout",
    "msleep",
    "msleep_interruptible",
    "wait_for_completion",
    "wait_for_completion_interruptible",
    "wait_for_completion_interruptible_timeout",
    "wait_for_completion_killable",
    "wait_for_completion_timeout",
];
/// The maximum number of a task's ancestors.
const GENERATIONS_MAX: usize = 4096;
/// The bits of a task's state for a stop by a signal and by a debugger.
const STOPPED: u64 = 4 | 8;
/// The flags in the `owner` of a lock. In a read-write semaphore, the lowest means that readers hold it.
const OWNER_FLAGS: u64 = 7;
const READER_OWNED: u64 = 1;
/// The operations of `futex`, and the bits of a lock word that hold a thread id.
const FUTEX_OPERATION: u64 = 0x7f;
const FUTEX_WAIT: u64 = 0;
const FUTEX_WAIT_BITSET: u64 = 9;
const FUTEX_LOCK_PI: [u64; 2] = [6, 13];
const FUTEX_PRIVATE: u64 = 0x80;
const FUTEX_TID: u64 = 0x3fff_ffff;
/// The distance from the stack pointer within which glibc keeps the word on which it parks a thread.
const PARKING_FRAMES_BYTES: u64 = 256;
/// The lock word of a plain mutex that has waiters.
const CONTENDED: u64 = 2;

pub(super) struct Linux {
    architecture: Architecture,
    task: Type,
    /// The `exit_state` of the task at address 0.
    exit_state: Read<Object>,
    locks: Vec<Type>,
}

/// The arguments of a call of `futex`.
struct Futex {
    address: u64,
    operation: u64,
    is_private: bool,
    expected: u64,
    has_timeout: bool,
}

/// The id by which a thread knows itself.
struct ThreadId {
    process: u64,
    namespace: u64,
    tid: u64,
}

impl Linux {
    pub fn new(globals: &Globals, task: Type) -> Linux {
        Linux {
            architecture: globals.architecture,
            exit_state: task.at(0).field("exit_state"),
            task,
            locks: LOCKING.iter().filter_map(|(_, tag)| globals.find_type(Namespace::Tag, tag)).collect(),
        }
    }

    /// Returns `init_task`, which is its own parent. Many kernels do not have its symbol.
    fn first_task(&self, mut task: u64, guest: &mut dyn Guest) -> Read<u64> {
        for _ in 0..GENERATIONS_MAX {
            match self.task.at(task).number("real_parent", guest)? {
                parent if parent == task => return Ok(task),
                parent => task = parent,
            }
        }
        Err(Missing::Unavailable)
    }

    /// Returns the tasks that are linked through their field `link` to `head`.
    fn linked(
        &self,
        head: Read<Object>,
        link: &str,
        listing: &mut Listing,
        guest: &mut dyn Guest,
    ) -> Vec<u64> {
        let (Ok(head), Ok(link)) = (head, self.task.at(0).field(link)) else {
            listing.is_complete = false;
            return vec![];
        };
        let first = head.number("next", guest);
        let nodes = listing.walk(first, head.address, |at| head.ty.at(at).number("next", guest));
        nodes.into_iter().map(|node| node.wrapping_sub(link.address)).collect()
    }

    fn kernel_lock(&self, call: &Call, guest: &mut dyn Guest) -> Option<Mutex> {
        let (_, tag) = LOCKING.into_iter().find(|(function, _)| *function == &*call.function)?;
        let lock = self.locks.iter().find(|lock| lock.tag() == Some(tag))?.at(call.number(0)?);
        let owner = lock.field("owner").or_else(|_| lock.field("rtmutex.owner")).ok()?;
        let owner = Value::Memory(owner.address).unsigned(8, guest).ok()? as u64;
        let is_shared = tag == "rw_semaphore" && owner & READER_OWNED != 0;
        let holder = Some(owner & !OWNER_FLAGS).filter(|holder| *holder != 0 && !is_shared)?;
        Some(Mutex { address: lock.address, tag, holder: Some(holder) })
    }

    /// Reads the mutex for which a call of `futex` waits. Its first fields are the lock word, a count, the holder's
    /// thread id and the number of users, and are part of glibc's ABI.
    fn pthread_mutex(&self, futex: &Futex, waiter: &Waiter, guest: &mut dyn Guest) -> Option<Mutex> {
        let mut field =
            |offset| Some(Value::Memory(futex.address).skip(offset).unsigned(4, guest).ok()? as u64);
        let word = field(0)?;
        let tid = if futex.inherits_priority() { word & FUTEX_TID } else { field(8)? };
        let has_users = field(12).is_some_and(|users| users > 0);
        let waits_for_word =
            [FUTEX_WAIT, FUTEX_WAIT_BITSET].contains(&futex.operation) && futex.expected != 0;
        if tid == 0 || !(futex.inherits_priority() || waits_for_word) {
            return None;
        }
        let holder = self.find_thread(tid, futex.is_private, waiter, guest);
        let is_certain = futex.inherits_priority()
            || waiter.is_in(locks_pthread_mutex)
            || waiter.names.has_type(futex.address, PTHREAD_MUTEX);
        // Without symbols, all fields must fit. The word of a robust mutex repeats the thread id.
        let is_locked =
            (word == CONTENDED && futex.expected == word) || (word >> 31 == 1 && word & FUTEX_TID == tid);
        let fits = (futex.operation == FUTEX_WAIT || futex.has_timeout) && is_locked && has_users;
        (is_certain || (fits && holder.is_some())).then_some(Mutex {
            address: futex.address,
            tag: PTHREAD_MUTEX,
            holder,
        })
    }

    /// Returns the mutex with priority inheritance that the kernel has just refused to wait for, because that would close
    /// a cycle or its holder has exited. glibc then puts the thread to sleep forever.
    fn refused_mutex(&self, call: &Call, waiter: &Waiter, guest: &mut dyn Guest) -> Option<Mutex> {
        let lock = Futex::of(waiter.previous_syscall?)
            .filter(|lock| lock.inherits_priority() && !lock.has_timeout)?;
        let mutex = self.pthread_mutex(&lock, waiter, guest)?;
        // Without symbols, the sign is a wait for a zero in the innermost frames, while another thread has the mutex.
        let is_parked = |futex: Futex| {
            let is_local =
                waiter.user_sp.is_some_and(|sp| futex.address.wrapping_sub(sp) < PARKING_FRAMES_BYTES);
            futex.operation == FUTEX_WAIT_BITSET && futex.expected == 0 && !futex.has_timeout && is_local
        };
        let is_refused = match Futex::of(call) {
            Some(futex) if futex.inherits_priority() || futex.expected != 0 => false,
            _ if waiter.is_in(locks_pthread_mutex) => true,
            futex => mutex.holder != Some(waiter.task) && futex.is_some_and(is_parked),
        };
        is_refused.then_some(mutex)
    }

    /// Finds the thread that has an id in the waiter's PID namespace.
    fn find_thread(&self, tid: u64, is_own: bool, waiter: &Waiter, guest: &mut dyn Guest) -> Option<u64> {
        let own = self.identify(waiter.task, guest).ok()?;
        waiter.all.iter().copied().find(|task| {
            self.identify(*task, guest).is_ok_and(|other| {
                other.tid == tid
                    && other.namespace == own.namespace
                    && (!is_own || other.process == own.process)
            })
        })
    }

    fn identify(&self, task: u64, guest: &mut dyn Guest) -> Read<ThreadId> {
        let task = self.task.at(task);
        let process = task.number("tgid", guest)?;
        let Ok(pid) = task.follow("thread_pid", guest) else {
            return Ok(ThreadId { process, namespace: 0, tid: task.number("pid", guest)? });
        };
        let innermost = pid.field("numbers")?.element(pid.number("level", guest)?)?;
        Ok(ThreadId {
            process,
            namespace: innermost.number("ns", guest)?,
            tid: innermost.number("nr", guest)?,
        })
    }
}

impl Futex {
    fn of(call: &Call) -> Option<Futex> {
        let flags = call.number(1).filter(|_| &*call.function == "futex")?;
        Some(Futex {
            address: call.number(0)?,
            operation: flags & FUTEX_OPERATION,
            is_private: flags & FUTEX_PRIVATE != 0,
            expected: call.number(2)? & u64::from(u32::MAX),
            has_timeout: call.number(3)? != 0,
        })
    }

    fn inherits_priority(&self) -> bool {
        FUTEX_LOCK_PI.contains(&self.operation)
    }
}

fn locks_pthread_mutex(function: &str) -> bool {
    function.contains("pthread_mutex_") && function.contains("lock")
}

impl Kernel for Linux {
    fn role(&self, function: &str) -> Option<Role> {
        let waits = BLOCKING.contains(&function) || LOCKING.iter().any(|(name, _)| *name == function);
        match function {
            "start_kernel" => Some(Role::Boots),
            // `__switch_to` would be too late: it runs with the next task's page table and, on x86, its stack.
            "__schedule" => Some(Role::Schedules),
            _ => waits.then_some(Role::Waits),
        }
    }

    fn continues_call(&self, function: &str) -> bool {
        ["mutex_lock", "mutex_slowlock", "down_common", "wait_for_common"]
            .iter()
            .any(|part| function.contains(part))
    }

    fn list(&self, running: u64, guest: &mut dyn Guest) -> Option<Listing> {
        let first = self.first_task(running, guest).ok()?;
        let mut listing = Listing::new();
        listing.tasks.push(first);
        for process in self.linked(self.task.at(first).field("tasks"), "tasks", &mut listing, guest) {
            let head =
                self.task.at(process).follow("signal", guest).and_then(|signal| signal.field("thread_head"));
            let threads = self.linked(head, "thread_node", &mut listing, guest);
            listing.tasks.push(process);
            listing.tasks.extend(threads);
        }
        Some(listing)
    }

    fn state(&self, task: u64, guest: &mut dyn Guest) -> Read<TaskState> {
        Ok(match self.task.at(task).number("__state|state", guest)? {
            _ if self.is_exiting(task, guest)? => TaskState::Exited,
            0 => TaskState::Ready,
            bits if bits & STOPPED != 0 => TaskState::Suspended,
            _ => TaskState::Waiting,
        })
    }

    fn mutex(&self, waiter: &Waiter, guest: &mut dyn Guest) -> Option<Mutex> {
        let call = waiter.call?;
        if !call.is_syscall {
            return self.kernel_lock(call, guest);
        }
        let awaited = Futex::of(call).and_then(|futex| self.pthread_mutex(&futex, waiter, guest));
        self.refused_mutex(call, waiter, guest).or(awaited)
    }

    fn is_paged_out(&self, waiter: &Waiter, guest: &mut dyn Guest) -> bool {
        waiter.call.and_then(Futex::of).is_some_and(|futex| guest.read(futex.address, &mut [0]).is_none())
    }

    fn is_exiting(&self, task: u64, guest: &mut dyn Guest) -> Read<bool> {
        let Object { ty, address } = self.exit_state.as_ref().map_err(|missing| *missing)?;
        Ok(ty.at(task.wrapping_add(*address)).read(guest)? != 0)
    }

    fn page_table(&self, task: u64, guest: &mut dyn Guest) -> Option<PageTable> {
        let memory = self.task.at(task).follow("mm", guest).ok().filter(|memory| memory.address != 0)?;
        let root = memory.number("pgd", guest).ok()?;
        let architecture = self.architecture;
        let mut table = |is_upper| {
            let register = &mut |name| guest.register(architecture, Register::System(name));
            let Translation::Table(table) = Translation::of_cpu(architecture, is_upper, register)? else {
                return None;
            };
            Some(table)
        };
        let kernel = table(true)?;
        let user = table(false)?;
        let read = &mut |address, bytes| guest.physical(address, bytes);
        Some(user.with_root(kernel.of_kernel(root, read).translate(root, read)?))
    }
}
