//! The table of QEMU's functions and structures through which the tap drives devices and adds its own records.
//!
//! Unless noted, everything is the same in QEMU 7.2, 10.0 and 11.1 on 64-bit hosts. QEMU promises none of it, so the tap checks
//! each layout that it can before the guest starts, and `heddle doctor` runs each device on each build.

use super::exported::{symbol, symbol_or_local};
use super::runtime::SetOnce;
use core::ffi::{CStr, c_char, c_int, c_uint, c_void};
use core::sync::atomic::{AtomicI32, AtomicI64, Ordering};

/// A pointer to a structure whose layout the tap does not know.
pub type Opaque = *mut c_void;
/// `QEMUBHFunc` and `QEMUTimerCB`.
pub type Callback = unsafe extern "C" fn(Opaque);

/// Defines a struct for each group of functions. Its `get` returns `None` if QEMU lacks one of them. A second
/// name is that of earlier versions.
macro_rules! functions {
    ($($(#[$doc:meta])* $group:ident { $($name:ident $(or $earlier:ident)? ($($argument:ty),*) $(-> $out:ty)?;)* })*) => {$(
        $(#[$doc])*
        pub struct $group {
            $(pub $name: unsafe extern "C" fn($($argument),*) $(-> $out)?,)*
        }

        impl $group {
            /// The first call must end before another thread needs the functions.
            pub fn get() -> Option<&'static $group> {
                static FOUND: SetOnce<Option<$group>> = SetOnce::new();
                // SAFETY: the table has the types that QEMU declares.
                let find = || unsafe {
                    Some($group {$(
                        $name: symbol(c_name!($name))$(.or_else(|| symbol(c_name!($earlier))))??,
                    )*})
                };
                if FOUND.get().is_none() {
                    FOUND.set(find());
                }
                FOUND.get()?.as_ref()
            }
        }
    )*};
}

functions! {
    /// The record/replay log. The caller holds the replay lock.
    Log {
        replay_save_instructions();
        replay_account_executed_instructions();
        replay_next_event_is(c_int) -> bool;
        replay_finish_event();
        replay_async_events();
    }
    /// The replay lock.
    ReplayLock {
        replay_mutex_locked() -> bool;
    }
    /// What a call of a CPU's accessor for gdb's registers needs.
    Registers {
        qemu_get_cpu(c_int) -> Opaque;
        g_byte_array_new() -> *mut ByteArray;
        g_byte_array_unref(*mut ByteArray);
    }
    /// The machine and its objects.
    Machine {
        qemu_add_machine_init_done_notifier(*mut Notifier);
        object_get_root() -> Opaque;
        object_child_foreach_recursive(Opaque, unsafe extern "C" fn(Opaque, Opaque) -> c_int, Opaque) -> c_int;
        object_dynamic_cast(Opaque, *const c_char) -> Opaque;
        object_resolve_path_component(Opaque, *const c_char) -> Opaque;
        object_property_get_bool(Opaque, *const c_char, Opaque) -> bool;
        qemu_chr_find(*const c_char) -> Opaque;
        runstate_is_running() -> bool;
    }
    /// The monitor commands that a replay repeats, and the state on which that depends. Errors may be null.
    Commands {
        qmp_system_reset(Opaque);
        qmp_system_powerdown(Opaque);
        replay_get_current_icount() -> u64;
        runstate_check(c_int) -> bool;
        qapi_enum_parse(Opaque, *const c_char, c_int, Opaque) -> c_int;
    }
    /// Resets of the machine.
    Resets {
        qemu_register_reset(Callback, Opaque);
        replay_get_current_icount() -> u64;
    }
    /// The guest's clock and its timers.
    Timers {
        timerlist_new(c_int, unsafe extern "C" fn(Opaque, c_int), Opaque) -> Opaque;
        timer_init_full(*mut Timer, Opaque, c_int, c_int, c_int, Option<Callback>, Opaque);
        timer_mod_ns(*mut Timer, i64);
        qemu_clock_deadline_ns_all(c_int, c_int) -> i64;
        cpu_get_clock() -> i64;
        icount_get() -> i64;
        icount_get_raw() -> i64;
        icount_to_ns(i64) -> i64;
        all_cpu_threads_idle() -> bool;
        qemu_in_vcpu_thread() -> bool;
        qemu_clock_run_timers(c_int) -> bool;
        replay_checkpoint(c_int) -> bool;
        replay_save_clock(c_int, i64, i64) -> i64;
    }
    /// The function that fires the due timers of a group of lists.
    TimerLists {
        timerlistgroup_run_timers(Opaque) -> bool;
    }
    /// What the reports of all devices' actions need.
    Actions {
        replay_mutex_locked() -> bool;
        bql_locked or qemu_mutex_iothread_locked() -> bool;
        replay_events_enabled() -> bool;
        replay_advance_current_icount(u64);
        qemu_get_cpu(c_int) -> Opaque;
        icount_update(Opaque);
        iov_size(*const IoVec, c_uint) -> usize;
        iov_to_buf_full(*const IoVec, c_uint, usize, *mut u8, usize) -> usize;
        iov_from_buf_full(*const IoVec, c_uint, usize, *const u8, usize) -> usize;
        object_class_by_name(*const c_char) -> Opaque;
    }
    /// The guest's drives, their nodes, and the drivers of those.
    Drives {
        blk_all_next(Opaque) -> Opaque;
        blk_bs(Opaque) -> Opaque;
        blk_name(Opaque) -> *const c_char;
        blk_get_attached_dev(Opaque) -> Opaque;
        bdrv_get_format_name(Opaque) -> *const c_char;
        bdrv_primary_child(Opaque) -> *const Opaque;
        bdrv_find_format(*const c_char) -> Opaque;
        g_strdup(*const c_char) -> *const c_char;
    }
    /// The means to wake the vCPU thread for queued events.
    WakeUps {
        main_loop_poll_add_notifier(*mut Notifier);
        replay_has_events() -> bool;
        qemu_clock_notify(c_int);
    }
    /// The start of an idle period, and the clock on which QEMU measures it.
    IdlePeriods {
        icount_start_warp_timer();
        cpu_disable_ticks();
        cpu_enable_ticks();
        qemu_notify_event();
    }
    /// The requests of the block layer's nodes. The last argument of `bdrv_drain_poll` excludes the nodes above the given one. It is
    /// the third since QEMU 8.0. Before that, the third is a pointer that is only compared.
    Requests {
        bdrv_next_all_states(Opaque) -> Opaque;
        bdrv_get_format_name(Opaque) -> *const c_char;
        bdrv_has_blk(Opaque) -> bool;
        bdrv_drain_poll(Opaque, usize, usize, usize) -> bool;
    }
    /// The parts of the vCPU thread's loop. QEMU 7.2 ignores the last argument of `icount_prepare_for_run`.
    Cpus {
        bql_lock_impl or qemu_mutex_lock_iothread_impl(*const c_char, c_int);
        bql_unlock or qemu_mutex_unlock_iothread();
        tcg_cpu_exec or tcg_cpus_exec(Opaque) -> c_int;
        qemu_process_cpu_events_common or qemu_wait_io_event_common(Opaque);
        replay_mutex_lock();
        replay_mutex_unlock();
        replay_has_events() -> bool;
        icount_account_warp_timer();
        icount_handle_deadline();
        icount_prepare_for_run(Opaque, i64);
        icount_update(Opaque);
        icount_process_data(Opaque);
        qemu_get_cpu(c_int) -> Opaque;
        qemu_notify_event();
        cpu_can_run(Opaque) -> bool;
        cpu_is_stopped(Opaque) -> bool;
        cpu_thread_is_idle(Opaque) -> bool;
        cpu_work_list_empty(Opaque) -> bool;
        cpu_handle_guest_debug(Opaque);
        cpu_single_step(Opaque, c_int);
        curr_cflags(Opaque) -> u32;
        tlb_flush(Opaque);
    }
    /// The function with which that loop must clear a CPU's request to end its run. Before QEMU 10.2, the run clears it.
    ExitRequests {
        qemu_process_cpu_events(Opaque);
    }
    /// The functions for the omitted parts of a RISC-V snapshot. Before QEMU 11.1, the floating-point flags are as wide as a register.
    RiscV {
        riscv_cpu_get_fflags(Opaque) -> u8;
        riscv_cpu_set_fflags(Opaque, u64);
        riscv_cpu_gdb_write_register(Opaque, *const u8, c_int) -> c_int;
        object_resolve_path_type(*const c_char, *const c_char, Opaque) -> Opaque;
        object_class_by_name(*const c_char) -> Opaque;
        qdev_get_vmsd(Opaque) -> Opaque;
        timer_del(*mut Timer);
    }
    /// The main loop's deferred work. QEMU 7.2 ignores the last argument of `qemu_bh_new_full`.
    BottomHalves {
        qemu_bh_new_full(Callback, Opaque, *const c_char, Opaque) -> *mut BottomHalf;
        qemu_bh_schedule(*mut BottomHalf);
        qemu_bh_cancel(*mut BottomHalf);
        qemu_bh_delete(*mut BottomHalf);
        aio_bh_call(*mut BottomHalf);
        aio_bh_schedule_oneshot_full(Opaque, Callback, Opaque, *const c_char);
        aio_poll(Opaque, bool) -> bool;
        qemu_get_aio_context() -> Opaque;
    }
    /// The input of character devices.
    Chardevs {
        object_resolve_path_type(*const c_char, *const c_char, Opaque) -> Opaque;
        qemu_chr_be_can_write(Opaque) -> c_int;
        qemu_chr_be_write(Opaque, *const u8, c_int);
        replay_has_events() -> bool;
    }
    /// The queues of virtio devices.
    Virtio {
        virtio_get_queue(Opaque, c_int) -> Opaque;
        virtio_notify(Opaque, Opaque);
        virtqueue_pop(Opaque, usize) -> *mut Element;
        virtqueue_unpop(Opaque, *mut Element, c_uint);
        virtqueue_push(Opaque, *mut Element, c_uint);
        iov_size(*const IoVec, c_uint) -> usize;
        iov_to_buf_full(*const IoVec, c_uint, usize, *mut u8, usize) -> usize;
        iov_from_buf_full(*const IoVec, c_uint, usize, *const u8, usize) -> usize;
        g_free(Opaque);
    }
    /// The 9p server.
    Server {
        pdu_alloc(Opaque) -> *mut Pdu;
        pdu_free(*mut Pdu);
        pdu_submit(*mut Pdu, *const u8);
        co_run_in_worker_bh(Opaque);
        qemu_coroutine_enter(Opaque);
        object_property_get_str(Opaque, *const c_char, Opaque) -> *const c_char;
    }
}

/// The variable with the icount at which a replay pauses next.
pub const BREAK_ICOUNT: &CStr = c"replay_break_icount";
/// The variable with the state of a replay, and the number of its 32-bit words among which the kind of the next event lies. That
/// field is -1 before the first event.
pub const REPLAY_STATE: &CStr = c"replay_state";
pub const REPLAY_STATE_WORDS: usize = 12;
/// The variable with the function through which QEMU takes its main lock, and its name in earlier versions.
pub const LOCK_HOOKS: [&CStr; 2] = [c"bql_mutex_lock_func", c"qemu_bql_mutex_lock_func"];
/// The type of that function, and of the next.
pub type Lock = unsafe extern "C" fn(Opaque, *const c_char, c_int);
/// The variable with the function through which QEMU takes any other mutex.
pub const MUTEX_HOOK: &CStr = c"qemu_mutex_lock_func";
/// The variable that says whether QEMU records or replays, and its value for the former.
pub const REPLAY_MODE: &CStr = c"replay_mode";
pub const RECORD_MODE: c_int = 1;
/// The table of the run states' names.
pub const RUN_STATES: &CStr = c"RunState_lookup";

/// The start of each reason against record/replay, and the ends of the reason for several CPUs in QEMU 7.2 and later.
pub const REPLAY_BLOCKER: &[u8] = b"Record/replay";
pub const CPU_BLOCKERS: [&[u8]; 2] = [b"'smp'", b"multiple CPUs"];
/// The variable with the function through which QEMU waits on condition variables.
pub const WAIT_HOOK: &CStr = c"qemu_cond_wait_func";
/// The thread-local variable with the CPU that is running.
pub const CURRENT_CPU: &CStr = c"current_cpu";
/// `CF_SINGLE_STEP`, the bit of `curr_cflags` for a CPU that a debugger steps.
pub const IS_STEPPING: u32 = 0x800;
/// `EXCP_INTERRUPT`, `EXCP_DEBUG`, `EXCP_HALTED` and `EXCP_YIELD`, which are results of `tcg_cpu_exec`.
pub const EXIT_INTERRUPT: c_int = 0x10000;
pub const EXIT_DEBUG: c_int = 0x10002;
pub const EXIT_HALTED: c_int = 0x10003;
pub const EXIT_YIELD: c_int = 0x10004;

/// `CPU_DUMP_FPU | CPU_DUMP_VPU`.
pub const DUMP_ALL_REGISTERS: c_int = 0xa_0000;
/// The number of words of a `CPUState` among which `work_mutex` lies, and `env_ptr` if this QEMU has that field.
pub const CPU_STATE_WORDS: usize = 128;
/// The number of words of a `CPUClass` among which `gdb_read_register` lies.
pub const CPU_CLASS_WORDS: usize = 40;

/// The index of `request_entropy` among the words of `RngBackendClass`.
pub const REQUEST_ENTROPY: usize = 12;

/// `Notifier`.
#[repr(C)]
pub struct Notifier {
    pub notify: unsafe extern "C" fn(*mut Notifier, Opaque),
    pub links: [Opaque; 2],
}

/// The start of `MainLoopPoll`, which the main loop passes to its notifiers.
#[repr(C)]
pub struct MainLoopPoll {
    pub state: c_int,
    pub timeout_ms: u32,
}

/// `MAIN_LOOP_POLL_FILL`, the state before the poll.
pub const POLL_FILL: c_int = 0;

/// `QEMUTimer`.
#[repr(C)]
pub struct Timer {
    pub expire_time: i64,
    pub list: Opaque,
    pub callback: Option<Callback>,
    pub opaque: Opaque,
    pub next: *mut Timer,
    pub attributes: c_int,
    scale: c_int,
}

/// The variable with the main loop's list of timers for each clock.
pub const MAIN_TIMER_LISTS: &CStr = c"main_loop_tlg";
/// The offset of the lock in a `QEMUTimerList`, and the number of words among which its first timer and its callback lie.
pub const LIST_LOCK: usize = 8;
pub const LIST_WORDS: usize = 13;
/// `QEMUTimerListNotifyCB`, which QEMU calls when a timer has become the first of its list.
pub type Notify = unsafe extern "C" fn(Opaque, c_int);

/// The start of glibc's `pthread_mutex_t`, and so of `QemuMutex`.
#[repr(C)]
pub struct Mutex {
    _state: [c_int; 2],
    /// The id of the thread that holds it, or 0.
    pub owner: AtomicI32,
}

/// `QEMU_CLOCK_REALTIME`, `QEMU_CLOCK_VIRTUAL` and `QEMU_CLOCK_HOST`.
pub const REAL_CLOCK: c_int = 0;
pub const GUEST_CLOCK: c_int = 1;
pub const HOST_CLOCK: c_int = 2;
/// `QEMU_CLOCK_MAX`.
pub const CLOCKS: c_int = 4;
/// `QEMU_TIMER_ATTR_EXTERNAL`. QEMU 11.1 keeps an overdue timer in its list only if it has this attribute.
pub const EXTERNAL: c_int = 1;
/// The time for which virtio-serial sets its timer after loading a snapshot.
pub const SERIAL_DUE_AT: i64 = 1;

/// The variable with the state of the clocks, and the indexes of four of its 64-bit words.
const TIMERS_STATE: &CStr = c"timers_state";
/// `qemu_icount_bias`, the part of the guest's time that instructions do not account for.
pub const CLOCK_BIAS: usize = 5;
/// `vm_clock_warp_start`, which is -1 outside an idle period.
pub const PENDING_WARP: usize = 6;
/// `cpu_clock_offset`, the difference between the virtual real-time clock and the host's.
pub const CLOCK_OFFSET: usize = 7;
/// `qemu_icount`, the number of instructions that QEMU has accounted for.
pub const EXECUTED: usize = 8;
/// `MAX_ICOUNT_SHIFT`.
pub const SHIFT_MAX: u32 = 10;
/// The variable with the mode of icount, and its value for `shift=auto`.
pub const USE_ICOUNT: &CStr = c"use_icount";
const ADAPTIVE_ICOUNT: c_int = 2;
/// The checkpoints at the start and at the end of an idle period, and the clock whose time follows each in the log.
pub const WARP_START: c_int = 0;
pub const WARP_ACCOUNT: c_int = 1;
pub const LOGGED_VIRTUAL_RT: c_int = 1;

/// QEMU's variables for the guest's time.
pub struct Clock {
    /// The first words of `timers_state`.
    pub state: &'static [AtomicI64; EXECUTED + 1],
    mode: &'static AtomicI32,
}

impl Clock {
    pub fn find() -> Option<Clock> {
        // SAFETY: the variables have these types.
        unsafe { Some(Clock { state: symbol_or_local(TIMERS_STATE)?, mode: symbol_or_local(USE_ICOUNT)? }) }
    }

    /// Returns whether QEMU runs with `shift=auto`.
    pub fn is_adaptive(&self) -> bool {
        self.mode.load(Ordering::Relaxed) == ADAPTIVE_ICOUNT
    }
}

/// The start of `QEMUBH`.
#[repr(C)]
pub struct BottomHalf {
    pub context: Opaque,
    pub name: *const c_char,
    pub callback: usize,
    pub argument: Opaque,
    pub next: *mut BottomHalf,
    pub flags: c_uint,
}

pub const BH_SCHEDULED: c_uint = 2;
pub const BH_DELETED: c_uint = 4;
/// The number of words of an `AioContext` among which the head of its list of bottom halves lies.
pub const CONTEXT_WORDS: usize = 64;

/// `struct iovec`.
#[repr(C)]
pub struct IoVec {
    pub from: *const c_void,
    pub bytes: usize,
}

/// `QEMUIOVector`.
#[repr(C)]
pub struct IoVector {
    pub parts: *const IoVec,
    pub count: c_uint,
    _padding: c_uint,
    /// The capacity of `parts`, or -1 if QEMU does not own them.
    capacity: c_int,
    unused: Opaque,
    bytes: usize,
}

impl IoVector {
    /// Returns a vector of one part, which must outlive it.
    pub fn of(part: &IoVec) -> IoVector {
        IoVector {
            parts: part,
            count: 1,
            _padding: 0,
            capacity: -1,
            unused: core::ptr::null_mut(),
            bytes: part.bytes,
        }
    }
}

/// The number of words of a `BlockDriver` among which its functions for requests lie, and the greatest distance from the one that
/// reads to the one that flushes.
pub const DRIVER_WORDS: usize = 96;
pub const FLUSH_DISTANCE_MAX: usize = 20;
/// `BDRV_REQ_REGISTERED_BUF`, the flag of a request whose buffers are the guest's RAM.
pub const REGISTERED_BUFFER: c_uint = 8;

/// The index of `instance_size` among the words of a `TypeImpl`.
pub const INSTANCE_BYTES: usize = 2;

/// The start of `NetClientState`, which is a network card or its backend.
#[repr(C)]
pub struct NetClient {
    pub kind: *const c_int,
    is_link_down: c_int,
    links: [Opaque; 2],
    pub peer: *mut NetClient,
    pub queue: *mut NetQueue,
    model: Opaque,
    pub name: *const c_char,
    description: [c_char; 256],
    pub flags: u8,
}

/// The kind `NET_CLIENT_DRIVER_NIC`.
pub const CARD: c_int = 1;
/// The flag of a card that has refused a packet, and gets no more until it asks for them.
pub const RECEIVE_DISABLED: u8 = 1;
/// `QEMU_NET_PACKET_FLAG_RAW`, the flag of a packet with which QEMU itself announces a card's address.
pub const ANNOUNCEMENT: c_uint = 1;
/// The index of `receive_iov` among the words of `NetFilterClass`.
pub const RECEIVE_PACKET: usize = 16;
/// `NET_BUFSIZE`.
pub const PACKET_BYTES_MAX: usize = 4096 + 65536;

/// The start of `NetQueue`, which holds the packets that its owner has yet to receive.
#[repr(C)]
pub struct NetQueue {
    pub owner: *mut NetClient,
    counts: [u32; 2],
    deliver: Opaque,
    pub first: *const Packet,
}

/// `NetPacket`, without the data that follows it.
#[repr(C)]
pub struct Packet {
    pub next: *const Packet,
    previous: Opaque,
    sender: Opaque,
    pub flags: c_uint,
    pub bytes: c_uint,
    on_sent: Opaque,
}

/// `VirtQueueElement`.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct Element {
    head: [c_uint; 3],
    pub request_buffers: c_uint,
    pub reply_buffers: c_uint,
    addresses: [Opaque; 2],
    pub reply: *const IoVec,
    pub request: *const IoVec,
}

/// The number of words of a `VirtQueue` among which its device lies. Its handler is the word before.
pub const QUEUE_WORDS: usize = 20;
/// The greatest distance in words to each of the two pointers that a 9p device has to its queue. After the second come
/// a size, the element of each PDU, and the server.
pub const DEVICE_WORDS: usize = 128;
/// The number of PDUs of a 9p server. Its pointer to the transport follows the last.
pub const PDUS: usize = 128;
/// The size in words of `V9fsTransport`, which has five callbacks before QEMU 11.1, and seven since.
pub const TRANSPORT_WORDS: usize = 8;
/// The index of `push_and_notify` among those callbacks.
pub const PUSH_AND_NOTIFY: usize = 4;

/// `V9fsPDU`, a request that the 9p server is working on.
#[repr(C)]
pub struct Pdu {
    pub reply_bytes: u32,
    waiters: [Opaque; 2],
    pub server: Opaque,
    links: [Opaque; 2],
    pub index: u32,
}

/// The words of a `MemoryRegion` among which its owner's pointer `opaque` lies. Its operations are the word before.
pub const REGION_WORDS: core::ops::Range<usize> = 6..20;
/// The size in words of `MemoryRegionOps`.
pub const OPERATIONS_WORDS: usize = 10;
/// The index of `write` among those operations.
pub const WRITE: usize = 1;

/// The name of the memory region with an NVMe controller's registers.
pub const NVME_REGION: &CStr = c"nvme[0]";
/// The bottom halves of an NVMe controller, each with the offset of the queue's number in its argument.
pub const NVME_WORK: [(&CStr, usize); 2] = [(c"nvme_process_sq", 8), (c"nvme_post_cqes", 10)];

/// The number of words of a `RISCVCPU` among which its registers and the pointers to its timers lie.
pub const HART_WORDS: usize = 8192;
/// The type of RISC-V's timer device, and the name of its memory region.
pub const ACLINT_TYPE: &CStr = c"riscv.aclint.mtimer";
pub const ACLINT_REGION: &CStr = c"riscv.aclint.mtimer[0]";
/// The type of the RTC of RISC-V's `virt` board.
pub const RTC_TYPE: &CStr = c"goldfish_rtc";
/// The version of the RTC's state whose `post_load` only sets the alarm. QEMU has it since 7.2.17, 8.2.10, 9.2.3 and 10.0.
pub const RTC_VERSION: c_int = 3;
/// The number of words of a `DeviceClass` among which `vmsd` lies.
pub const CLASS_WORDS: usize = 32;
/// An upper bound for the size in words of `VMStateDescription`, and the index of its first callback. The RTC has none before
/// `post_load`.
pub const DESCRIPTION_WORDS: usize = 24;
pub const FIRST_CALLBACK: usize = 3;
/// The index of `version_id` among its 32-bit words.
pub const VERSION_ID: usize = 3;

/// `Event`, an asynchronous event.
#[repr(C)]
pub struct Event {
    /// The kind, with the padding after it, which is zero.
    pub kind: u64,
    /// The bottom half, the callback, or the data.
    pub subject: Opaque,
    pub argument: Opaque,
    pub id: u64,
    /// The neighbours in the queue, or null.
    pub links: [Opaque; 2],
}

/// The kinds of the two sorts of bottom half and of a disk request, which the log identifies by their id.
pub const EVENTS_WITH_ID: [u64; 3] = [0, ONESHOT_EVENT, 5];
/// The only one of those that has an argument. Its subject is a function.
pub const ONESHOT_EVENT: u64 = 1;
/// The kinds of a character device's input and of a packet. Running them ends with freeing their data.
pub const EVENTS_WITH_DATA: [u64; 2] = [4, 6];
/// The log's code for the first kind of event.
pub const ASYNC_EVENT: u8 = 3;

/// GLib's `GByteArray`.
#[repr(C)]
pub struct ByteArray {
    data: *const u8,
    len: c_uint,
}

impl ByteArray {
    pub fn bytes(&self) -> &[u8] {
        // SAFETY: only GLib creates an array, and one that is not empty has `len` bytes of data.
        if self.len == 0 { &[] } else { unsafe { core::slice::from_raw_parts(self.data, self.len as usize) } }
    }
}
