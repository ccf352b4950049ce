//! Records and replays 9p shared folders, by answering each request inside the guest's doorbell write.
//!
//! A recording runs QEMU's own server there, and logs the reply. A replay takes the reply from the log and never calls
//! the server. No request is ever in flight, and a replay has no open files, so snapshots need no state of the server.
//!
//! A reply consists of one record for each MiB. `replay-engine/qemu/src/shared_folder.rs` reads the same format.
//!
//! ```text
//! u32 hash of the request's start | u32 bytes in the following records | u16 skew | the reply's bytes
//! ```
//!
//! Numbers are big-endian. The *skew* is the file offset of a read, modulo the size of a page.

use super::bottom_halves::scheduled;
use crate::actions::{self, Buffer};
use crate::exported::find_word;
use crate::internals::{
    DEVICE_WORDS, Element, IoVec, Log, Opaque, PDUS, PUSH_AND_NOTIFY, Pdu, QUEUE_WORDS, Server,
    TRANSPORT_WORDS, Virtio,
};
use crate::output::Kind;
use crate::own_records::{self, Tag};
use crate::runtime::fail;
use crate::semihosting::records::end_request;
use crate::{PROT_READ_WRITE, VCPU, heap, is_recording, mmap64, thread};
use core::ffi::CStr;
use core::mem::transmute;
use core::ptr::null_mut;
use core::sync::atomic::{AtomicBool, AtomicPtr, AtomicU32, Ordering};

const TAG: Tag = *b"HD9P";
const HEAD_BYTES: usize = 10;
const PART_BYTES: usize = 1 << 20;
/// The size of the buffer for a reply. Linux asks for at most 500 KiB.
const REPLY_BYTES_MAX: usize = 256 << 20;
/// The size of the length, type and tag with which each 9p message starts.
const MESSAGE_BYTES_MIN: usize = 7;
/// The number of bytes of each request whose hash is in its reply.
const CHECKED_BYTES: usize = 128;
const T_ATTACH: u8 = 104;
const T_READ: u8 = 116;
const T_WRITE: u8 = 118;
/// `MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE`.
const MAP_ON_DEMAND: i32 = 0x4022;
const UNANSWERED: u32 = u32::MAX;

/// `VirtIOHandleOutput`, whose arguments are the device and the queue.
type Handler = unsafe extern "C" fn(Opaque, Opaque);

struct Share {
    next: *const Share,
    device: Opaque,
    mount_tag: &'static CStr,
    /// QEMU's handler of the doorbell.
    handler: Handler,
    /// The device's array of elements, which the server follows in memory. It is null in a replay.
    elements: *mut *mut Element,
    transport: [Opaque; TRANSPORT_WORDS],
}

static SHARES: AtomicPtr<Share> = AtomicPtr::new(null_mut());
/// The buffer for a reply. The server must not write to the guest's memory, because it may write more than it returns.
static REPLY: AtomicPtr<u8> = AtomicPtr::new(null_mut());
static REPLY_BYTES: AtomicU32 = AtomicU32::new(0);
static IS_ATTACHING: AtomicBool = AtomicBool::new(false);

/// Replaces the doorbell handler of a `virtio-9p-device`. Returns `None` if QEMU differs from what the tap expects.
pub unsafe fn take_over(device: Opaque) -> Option<()> {
    let virtio = Virtio::get()?;
    let server = Server::get()?;
    Log::get()?;
    // SAFETY: the searches stay within the device and its queue, and the PDU confirms the layout of the server.
    unsafe {
        if REPLY.load(Ordering::Relaxed).is_null() {
            let buffer = mmap64(null_mut(), REPLY_BYTES_MAX, PROT_READ_WRITE, MAP_ON_DEMAND, -1, 0);
            REPLY.store((buffer as isize != -1).then_some(buffer.cast())?, Ordering::Relaxed);
        }
        let queue = (virtio.virtio_get_queue)(device, 0);
        let handler = find_word(queue.cast(), QUEUE_WORDS, device)?.sub(1).replace(on_doorbell as Opaque);
        let mount_tag = (server.object_property_get_str)(device, c"mount_tag".as_ptr(), null_mut());
        let share = core::ptr::NonNull::new(heap::malloc(size_of::<Share>()).cast::<Share>())?.as_ptr();
        share.write(Share {
            next: SHARES.swap(share, Ordering::Relaxed),
            device,
            mount_tag: CStr::from_ptr(mount_tag.as_ref()?),
            handler: transmute::<Opaque, Handler>(handler),
            elements: null_mut(),
            transport: [null_mut(); TRANSPORT_WORDS],
        });
        if !is_recording() {
            return Some(());
        }
        let first = find_word(device.cast(), DEVICE_WORDS, queue)?;
        (*share).elements = find_word(first.add(1), DEVICE_WORDS, queue)?.add(2).cast();
        let state: Opaque = (*share).elements.add(PDUS).cast();
        let last = (server.pdu_alloc)(state);
        if last.as_ref().is_none_or(|last| last.server != state || last.index as usize != PDUS - 1) {
            return None;
        }
        (server.pdu_free)(last);
        let transport = last.add(1).cast::<*const [Opaque; TRANSPORT_WORDS]>();
        (*share).transport = **transport;
        (*share).transport[PUSH_AND_NOTIFY] = on_reply as Opaque;
        *transport = &raw const (*share).transport;
    }
    Some(())
}

unsafe extern "C" fn on_doorbell(device: Opaque, queue: Opaque) {
    let Some((virtio, log)) = Virtio::get().zip(Log::get()) else { return };
    // SAFETY: the caller holds QEMU's locks, and passes a device that `take_over` has listed.
    unsafe {
        let mut share = &*SHARES.load(Ordering::Relaxed);
        while share.device != device {
            share = &*share.next;
        }
        while let Some(element) = (virtio.virtqueue_pop)(queue, size_of::<Element>()).as_mut() {
            let mut request = [0; CHECKED_BYTES];
            let request_bytes = (virtio.iov_to_buf_full)(
                element.request,
                element.request_buffers,
                0,
                request.as_mut_ptr(),
                request.len(),
            );
            let room = (virtio.iov_size)(element.reply, element.reply_buffers).min(REPLY_BYTES_MAX);
            if request_bytes.min(room) < MESSAGE_BYTES_MIN {
                // QEMU's handler disables the device for such a request, without calling the server.
                (virtio.virtqueue_unpop)(queue, element, 0);
                (virtio.g_free)((&raw mut *element).cast());
                return (share.handler)(device, queue);
            }
            if request[4] == T_WRITE || request_bytes == CHECKED_BYTES {
                let whole = Buffer::of(element.request, element.request_buffers);
                let whole = whole.data();
                actions::report_transfer(Kind::FolderRequest, share.mount_tag, 0, whole.len() as u64, whole);
            }
            let bytes = match is_recording() {
                true => write_reply(log, &request, serve(share, element, &request, room)),
                false => read_reply(log, &request, room),
            };
            (virtio.iov_from_buf_full)(
                element.reply,
                element.reply_buffers,
                0,
                REPLY.load(Ordering::Relaxed),
                bytes,
            );
            (virtio.virtqueue_push)(queue, element, bytes as u32);
            (virtio.g_free)((&raw mut *element).cast());
            (virtio.virtio_notify)(device, queue);
        }
    }
}

/// Runs a request to its end on this thread, and returns the reply.
unsafe fn serve(
    share: &Share,
    element: &Element,
    request: &[u8; CHECKED_BYTES],
    room: usize,
) -> &'static [u8] {
    let Some(server) = Server::get() else { return &[] };
    // The server's file operations are not semihosting calls.
    end_request();
    let reply = IoVec { from: REPLY.load(Ordering::Relaxed).cast(), bytes: room };
    let mut private = *element;
    private.reply = &raw const reply;
    private.reply_buffers = 1;
    REPLY_BYTES.store(UNANSWERED, Ordering::Relaxed);
    IS_ATTACHING.store(request[4] == T_ATTACH, Ordering::Relaxed);
    // SAFETY: no other request is in flight, so a PDU is free, and only its coroutine can have asked for a worker.
    unsafe {
        let pdu = (server.pdu_alloc)(share.elements.add(PDUS).cast());
        let slot = share.elements.add((*pdu).index as usize);
        *slot = &raw mut private;
        (server.pdu_submit)(pdu, request.as_ptr());
        while REPLY_BYTES.load(Ordering::Relaxed) == UNANSWERED {
            let handover = scheduled().find(|work| (**work).callback == server.co_run_in_worker_bh as usize);
            let Some(handover) = handover else { fail("Heddle cannot record a 9p request that waits") };
            let coroutine = (*handover).argument;
            // The first call does the worker thread's part and deletes the bottom half. The second does the main loop's.
            (server.qemu_coroutine_enter)(coroutine);
            (server.qemu_coroutine_enter)(coroutine);
        }
        *slot = null_mut();
        IS_ATTACHING.store(false, Ordering::Relaxed);
        core::slice::from_raw_parts(reply.from.cast(), room.min(REPLY_BYTES.load(Ordering::Relaxed) as usize))
    }
}

unsafe extern "C" fn on_reply(pdu: *mut Pdu) {
    // SAFETY: the server passes a valid PDU.
    REPLY_BYTES.store(unsafe { (*pdu).reply_bytes }.min(UNANSWERED - 1), Ordering::Relaxed);
}

/// Returns whether the caller is the server, while the guest mounts a folder. The server then adds a migration blocker.
pub fn is_mounting_folder() -> bool {
    IS_ATTACHING.load(Ordering::Relaxed) && thread() == VCPU
}

/// Logs a reply, and returns its length.
fn write_reply(log: &Log, request: &[u8; CHECKED_BYTES], reply: &[u8]) -> usize {
    let skew = if request[4] == T_READ { u16::from_le_bytes([request[11], request[12]]) % 4096 } else { 0 };
    let mut rest = reply;
    loop {
        let part;
        (part, rest) = rest.split_at(rest.len().min(PART_BYTES));
        let left = (rest.len() as u32).to_be_bytes();
        own_records::write(log, TAG, &[&hash(request), &left, &skew.to_be_bytes(), part]);
        if rest.is_empty() {
            return reply.len();
        }
    }
}

/// Reads a reply from the log into [`REPLY`], and returns its length.
fn read_reply(log: &Log, request: &[u8; CHECKED_BYTES], room: usize) -> usize {
    let mut done = 0;
    loop {
        let Some(bytes) = own_records::start(log, TAG).and_then(|bytes| bytes.checked_sub(HEAD_BYTES)) else {
            fail("Missing 9p reply in the replay log")
        };
        let mut head = [0; HEAD_BYTES];
        own_records::read(&mut head);
        if head[..4] != hash(request) || bytes > room - done {
            fail("The guest's 9p request differs from the one in the replay log");
        }
        // SAFETY: the buffer has at least `room` bytes, and the caller holds the replay lock.
        unsafe {
            own_records::read(core::slice::from_raw_parts_mut(
                REPLY.load(Ordering::Relaxed).add(done),
                bytes,
            ));
            (log.replay_finish_event)();
        }
        done += bytes;
        if head[4..8] == [0; 4] {
            return done;
        }
    }
}

/// Computes the 32-bit FNV-1a hash.
fn hash(bytes: &[u8]) -> [u8; 4] {
    bytes
        .iter()
        .fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193))
        .to_be_bytes()
}
