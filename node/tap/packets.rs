//! Keeps the packets that wait for a network card across pauses and snapshots.
//!
//! QEMU logs a packet when it arrives, and queues it until the card has room. A pause offers that queue to the card once more and
//! then drops it, and a saved state omits it. A recording and its replays pause at different instructions, so their guests would
//! receive different packets.
//!
//! The tap hides the queues while QEMU stops or resumes the guest. When QEMU saves a state, the tap writes them to
//! the file `packets-ICOUNT-LOG_OFFSET` in the scratch directory, which `node/src/qemu/snapshot.rs` stores and restores:
//!
//! ```text
//! u32 card | u32 1 | 8 zeros                              for a card with RECEIVE_DISABLED; all integers are big-endian
//! u32 card | u32 0 | u32 flags | u32 length | data        for each packet
//! 16 bytes FF                                             the end, which is not stored
//! ```
//!
//! QEMU's main thread makes all calls, while the vCPU is paused.

use super::directory::{CREATE, READ, open_for_state};
use super::disks::pread64;
use super::exported::{around_stop_and_start, symbol};
use super::header;
use super::internals::{
    CARD, IoVec, NetClient, NetQueue, Opaque, PACKET_BYTES_MAX, Packet, RECEIVE_DISABLED,
};
use super::libc::{close, pwrite64};
use super::runtime::{ReplayLocked, SetOnce, fail};
use core::ffi::{CStr, c_char, c_int, c_uint};
use core::mem::replace;
use core::ptr::{null, null_mut};
use core::sync::atomic::{AtomicU64, Ordering};

/// The greatest number of cards and their backends.
const CLIENTS_MAX: usize = 1024;
const FILE: &CStr = c"packets";
const END: Head = [[0xff; 4]; 4];

/// The numbers before a packet's data.
type Head = [[u8; 4]; 4];

struct Qemu {
    find_clients: extern "C" fn(*const c_char, *mut *mut NetClient, c_int, c_int) -> c_int,
    append: extern "C" fn(*mut NetQueue, *mut NetClient, c_uint, &IoVec, c_int, Opaque),
    purge: extern "C" fn(*mut NetQueue, *mut NetClient),
    icount: extern "C" fn() -> u64,
}

static QEMU: SetOnce<Qemu> = SetOnce::new();
/// The first packet and the flags of each card, while its queue is hidden.
static HIDDEN: ReplayLocked<[(*const Packet, u8); CLIENTS_MAX]> =
    ReplayLocked::new([(null(), 0); CLIENTS_MAX]);
/// The log offset of a loaded state whose packets have yet to be read, or 0.
static LOADED_AT: AtomicU64 = AtomicU64::new(0);

/// Registers the handlers. Returns `None` if this QEMU lacks a symbol.
pub fn keep() -> Option<()> {
    // SAFETY: these are the types that QEMU declares.
    QEMU.set(unsafe {
        Qemu {
            find_clients: symbol(c"qemu_find_net_clients_except")?,
            append: symbol(c"qemu_net_queue_append_iov")?,
            purge: symbol(c"qemu_net_queue_purge")?,
            icount: symbol(c"replay_get_current_icount")?,
        }
    })?;
    around_stop_and_start(toggle_hiding, [null_mut(); 2])?;
    header()?.keeps_packets.store(1, Ordering::Release);
    Some(())
}

/// Hides the queues before QEMU's own handlers, and shows them again after those.
extern "C" fn toggle_hiding(_: Opaque, _is_running: bool, _state: c_int) {
    let Some((qemu, header)) = QEMU.get().zip(header()) else { return };
    qemu.finish_loading();
    if header.drops_packets_at.load(Ordering::Relaxed).checked_sub(1) == Some((qemu.icount)()) {
        return;
    }
    // SAFETY: no handler adds a packet, so QEMU reads only the start of each list in between.
    unsafe {
        for (card, (first, flags)) in qemu.cards().zip(&mut *HIDDEN.get()) {
            *first = replace(&mut (*(*card).queue).first, *first);
            *flags = replace(&mut (*card).flags, *flags);
        }
    }
}

/// Writes the waiting packets for the state that QEMU is saving.
pub fn state_saved(log_offset: u64) {
    let Some(qemu) = QEMU.get() else { return };
    qemu.finish_loading();
    if let Some(fd) = qemu.cards().next().and_then(|_| open_for_state(FILE, log_offset, CREATE)) {
        // A full disk must not end the recording. The file then lacks its end, so the node rejects the snapshot.
        qemu.write_packets(fd);
        close(fd);
    }
}

/// Drops the packets of the previous state. The icount of the new one may not be loaded yet.
pub fn state_loaded(log_offset: u64) {
    let Some(qemu) = QEMU.get() else { return };
    for card in qemu.cards() {
        // SAFETY: `cards` returns valid pointers.
        unsafe {
            (qemu.purge)((*card).queue, (*card).peer);
            (*card).flags &= !RECEIVE_DISABLED;
        }
    }
    LOADED_AT.store(log_offset, Ordering::Relaxed);
}

impl Qemu {
    /// Returns the network cards that have a backend, in the order of their creation.
    fn cards(&self) -> impl Iterator<Item = *mut NetClient> {
        let mut clients = [null_mut(); CLIENTS_MAX];
        let count = (self.find_clients)(null(), clients.as_mut_ptr(), 0, CLIENTS_MAX as c_int);
        // SAFETY: QEMU has stored that many valid pointers, or filled the array.
        clients.into_iter().take(count as usize).filter(|&client| unsafe {
            let is_card = *(*client).kind == CARD && !(*client).peer.is_null();
            if is_card && (*(*client).queue).owner != client {
                fail("Heddle's tap library does not know the network cards of this QEMU");
            }
            is_card
        })
    }

    fn finish_loading(&self) {
        if let log_offset @ 1.. = LOADED_AT.swap(0, Ordering::Relaxed)
            && let Some(fd) = open_for_state(FILE, log_offset, READ)
        {
            self.read_packets(fd).unwrap_or_else(|| fail("the snapshot's network packets are damaged"));
            close(fd);
        }
    }

    fn write_packets(&self, fd: c_int) -> Option<()> {
        let mut offset = 0;
        // SAFETY: the lists are QEMU's, and each packet's data follows it.
        unsafe {
            let mut write = |from: *const u8, bytes: usize| {
                (pwrite64(fd, from, bytes, offset) == bytes as isize).then(|| offset += bytes as i64)
            };
            for (number, card) in (0..).zip(self.cards()) {
                if (*card).flags & RECEIVE_DISABLED != 0 {
                    write([number, 1, 0, 0].map(u32::to_be_bytes).as_ptr().cast(), size_of::<Head>())?;
                }
                let mut next = (*(*card).queue).first;
                while let Some(packet) = next.as_ref() {
                    let head = [number, 0, packet.flags, packet.bytes];
                    write(head.map(u32::to_be_bytes).as_ptr().cast(), size_of::<Head>())?;
                    write(next.add(1).cast(), packet.bytes as usize)?;
                    next = packet.next;
                }
            }
            write(END.as_ptr().cast(), size_of::<Head>())
        }
    }

    fn read_packets(&self, fd: c_int) -> Option<()> {
        let mut offset = 0;
        let mut read = |to: &mut [u8]| {
            // SAFETY: the length is that of the buffer.
            let bytes = unsafe { pread64(fd, to.as_mut_ptr(), to.len(), offset) };
            (bytes == to.len() as isize).then(|| offset += to.len() as i64)
        };
        let mut buffer = [0; PACKET_BYTES_MAX];
        loop {
            let mut head = Head::default();
            read(head.as_flattened_mut())?;
            if head == END {
                return Some(());
            }
            let [number, kind, flags, bytes] = head.map(u32::from_be_bytes);
            let card = self.cards().nth(number as usize)?;
            read(buffer.get_mut(..bytes as usize)?)?;
            let data = IoVec { from: buffer.as_ptr().cast(), bytes: bytes as usize };
            // SAFETY: `cards` returns valid pointers.
            unsafe {
                match kind {
                    0 => (self.append)((*card).queue, (*card).peer, flags, &data, 1, null_mut()),
                    _ => (*card).flags |= RECEIVE_DISABLED,
                }
            }
        }
    }
}
