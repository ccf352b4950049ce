//! Reports the guest's writes, discards and flushes, and keeps the host's timing out of the data of each request.
//!
//! QEMU lets a worker thread read and write the guest's own buffers, at a moment that the log omits. The tap gives that
//! thread a copy instead. A write takes its data when the guest makes the request, and a read delivers its data at the
//! logged completion.
//!
//! Most drives have a `blkreplay` node on top, whose driver the tap hooks. Flash, SD cards and floppies have none, because
//! they wait for each request. They only read and write, and the tap sees their writes in the driver of the qcow2 overlay.

use super::{Buffer, Kind, report_transfer};
use crate::exported::is_static;
use crate::internals::{
    Actions, DRIVER_WORDS, Drives, FLUSH_DISTANCE_MAX, IoVec, IoVector, Opaque, REGISTERED_BUFFER,
};
use crate::runtime::{ReplayLocked, SetOnce};
use crate::{VCPU, thread};
use core::ffi::{CStr, c_uint};
use core::iter::successors;
use core::mem::{replace, transmute};
use core::ptr::null_mut;

/// The most disks that a manifest can have, and as many drives again for read-only firmware.
const DRIVES_MAX: usize = 128;

type Transfer = unsafe extern "C" fn(Opaque, i64, i64, *const IoVector, c_uint) -> i32;
type WritePart = unsafe extern "C" fn(Opaque, i64, i64, *const IoVector, usize, c_uint) -> i32;
type Zero = unsafe extern "C" fn(Opaque, i64, i64, c_uint) -> i32;
type Discard = unsafe extern "C" fn(Opaque, i64, i64) -> i32;
type Flush = unsafe extern "C" fn(Opaque) -> i32;

/// The functions that the tap has replaced, and the drives that it reports.
struct Hooked {
    read: Transfer,
    write: Transfer,
    zero: Zero,
    discard: Discard,
    flush: Flush,
    write_overlay: WritePart,
    drives: [Option<Drive>; DRIVES_MAX],
}

#[derive(Clone, Copy)]
struct Drive {
    /// The address of the node whose requests count.
    node: usize,
    name: &'static CStr,
}

/// A read whose completion QEMU has yet to log.
struct Read {
    next: *mut Read,
    copy: IoVec,
    guest: *const IoVector,
}

static HOOKED: SetOnce<Hooked> = SetOnce::new();
static READS: ReplayLocked<*mut Read> = ReplayLocked::new(null_mut());

/// Replaces the drivers' functions. Returns `None` if the drivers differ from what the tap expects.
pub(super) unsafe fn watch() -> Option<()> {
    let qemu = Drives::get()?;
    // SAFETY: a driver has at least that many words, and the guest has made no request yet.
    unsafe {
        let driver =
            |name: &CStr| (qemu.bdrv_find_format)(name.as_ptr()).cast::<[Opaque; DRIVER_WORDS]>().as_mut();
        let layer = driver(c"blkreplay")?;
        let overlay = driver(c"qcow2")?;
        let (read, flush) = find_functions(layer, overlay)?;
        let drives = find_drives(qemu)?;
        HOOKED.set(Hooked {
            read: transmute::<Opaque, Transfer>(replace(&mut layer[read], on_read as Opaque)),
            write: transmute::<Opaque, Transfer>(replace(&mut layer[read + 3], on_write as Opaque)),
            zero: transmute::<Opaque, Zero>(replace(&mut layer[read + 5], on_zero as Opaque)),
            discard: transmute::<Opaque, Discard>(replace(&mut layer[read + 6], on_discard as Opaque)),
            flush: transmute::<Opaque, Flush>(replace(&mut layer[flush], on_flush as Opaque)),
            write_overlay: transmute::<Opaque, WritePart>(replace(
                &mut overlay[read + 4],
                on_overlay_write as Opaque,
            )),
            drives,
        })
    }
}

/// Returns the indexes of the functions that read and that flush, which vary between releases.
///
/// A driver has seven consecutive functions: read, read a part, write sectors, write, write a part, write zeros, and discard.
/// The two drivers implement different ones, which makes the place recognizable. The next function of `blkreplay` flushes.
fn find_functions(layer: &[Opaque], overlay: &[Opaque]) -> Option<(usize, usize)> {
    let has = |driver: &[Opaque], at: usize, pattern: [u8; 7]| {
        let mut words = driver[at..].iter().zip(pattern);
        words.all(|(word, is_set)| if is_set == 0 { word.is_null() } else { is_static(*word) })
    };
    let read = (0..DRIVER_WORDS - FLUSH_DISTANCE_MAX)
        .find(|at| has(layer, *at, [1, 0, 0, 1, 0, 1, 1]) && has(overlay, *at, [0, 1, 0, 0, 1, 1, 1]))?;
    let flush = (read + 7..read + FLUSH_DISTANCE_MAX).find(|at| !layer[*at].is_null())?;
    overlay[flush].is_null().then_some((read, flush))
}

/// Lists the drives that have both a device and a medium. Returns `None` if there are too many.
unsafe fn find_drives(qemu: &Drives) -> Option<[Option<Drive>; DRIVES_MAX]> {
    let mut drives = [None; DRIVES_MAX];
    let mut slots = drives.iter_mut();
    // SAFETY: the caller holds QEMU's main lock. A child starts with its node, and the copy of the name is never freed.
    unsafe {
        let next = |backend: &Opaque| Some((qemu.blk_all_next)(*backend)).filter(|next| !next.is_null());
        for backend in successors(next(&null_mut()), next) {
            let mut node = (qemu.blk_bs)(backend);
            if node.is_null() || (qemu.blk_get_attached_dev)(backend).is_null() {
                continue;
            }
            // A recording may have a `raw` node above the overlay.
            if CStr::from_ptr((qemu.bdrv_get_format_name)(node)) == c"raw" {
                node = *(qemu.bdrv_primary_child)(node).as_ref()?;
            }
            let name = CStr::from_ptr((qemu.g_strdup)((qemu.blk_name)(backend)));
            *slots.next()? = Some(Drive { node: node.addr(), name });
        }
    }
    Some(drives)
}

impl Hooked {
    fn get() -> &'static Hooked {
        HOOKED.get().expect("the hooks are called only after they were installed")
    }

    fn name(&self, node: Opaque) -> Option<&'static CStr> {
        self.drives.iter().map_while(|drive| *drive).find(|drive| drive.node == node.addr()).map(|it| it.name)
    }

    unsafe fn report(&self, kind: Kind, node: Opaque, offset: i64, bytes: i64, data: &[u8]) {
        if let Some(name) = self.name(node) {
            // SAFETY: a request runs with QEMU's main lock.
            unsafe { report_transfer(kind, name, offset as u64, bytes as u64, data) };
        }
    }
}

unsafe extern "C" fn on_read(
    node: Opaque,
    offset: i64,
    bytes: i64,
    guest: *const IoVector,
    flags: c_uint,
) -> i32 {
    let copy = Buffer::new(bytes as usize);
    // SAFETY: the arguments are QEMU's own, and `read` leaves the list before it goes out of scope.
    unsafe {
        let mut read = Read { next: *READS.get(), copy: IoVec { ..copy.0 }, guest };
        let read = &raw mut read;
        *READS.get() = read;
        let result =
            (Hooked::get().read)(node, offset, bytes, &IoVector::of(&copy.0), flags & !REGISTERED_BUFFER);
        let mut link = READS.get();
        while *link != read {
            link = &raw mut (**link).next;
        }
        *link = (*read).next;
        if result >= 0 {
            (*read).deliver();
        }
        result
    }
}

/// Delivers the data of all reads in flight, which the host must have finished. The final state of a guest that exits
/// during a read includes that data.
pub fn deliver_reads() {
    // SAFETY: the caller holds QEMU's locks, and a read stays valid while it is in the list.
    unsafe {
        let mut next = *READS.get();
        while let Some(read) = next.as_ref() {
            read.deliver();
            next = read.next;
        }
    }
}

impl Read {
    unsafe fn deliver(&self) {
        let Some(qemu) = Actions::get() else { return };
        // SAFETY: the guest's buffers stay mapped until the request ends.
        unsafe {
            let IoVector { parts, count, .. } = *self.guest;
            (qemu.iov_from_buf_full)(parts, count, 0, self.copy.from.cast(), self.copy.bytes);
        }
    }
}

unsafe extern "C" fn on_write(
    node: Opaque,
    offset: i64,
    bytes: i64,
    guest: *const IoVector,
    flags: c_uint,
) -> i32 {
    let hooked = Hooked::get();
    // SAFETY: the arguments are QEMU's own.
    unsafe {
        let copy = Buffer::gather((*guest).parts, (*guest).count, 0, bytes as usize);
        hooked.report(Kind::DiskWrite, node, offset, bytes, copy.data());
        (hooked.write)(node, offset, bytes, &IoVector::of(&copy.0), flags & !REGISTERED_BUFFER)
    }
}

unsafe extern "C" fn on_zero(node: Opaque, offset: i64, bytes: i64, flags: c_uint) -> i32 {
    // SAFETY: the arguments are QEMU's own.
    unsafe {
        Hooked::get().report(Kind::DiskZeros, node, offset, bytes, &[]);
        (Hooked::get().zero)(node, offset, bytes, flags)
    }
}

unsafe extern "C" fn on_discard(node: Opaque, offset: i64, bytes: i64) -> i32 {
    // SAFETY: the arguments are QEMU's own.
    unsafe {
        Hooked::get().report(Kind::DiskDiscard, node, offset, bytes, &[]);
        (Hooked::get().discard)(node, offset, bytes)
    }
}

unsafe extern "C" fn on_flush(node: Opaque) -> i32 {
    // SAFETY: the argument is QEMU's own.
    unsafe {
        Hooked::get().report(Kind::DiskFlush, node, 0, 0, &[]);
        (Hooked::get().flush)(node)
    }
}

unsafe extern "C" fn on_overlay_write(
    node: Opaque,
    offset: i64,
    bytes: i64,
    data: *const IoVector,
    skipped: usize,
    flags: c_uint,
) -> i32 {
    let hooked = Hooked::get();
    // SAFETY: the arguments are QEMU's own.
    unsafe {
        // After it has loaded a snapshot, the main thread rewrites the whole flash, which the guest has not asked for.
        if thread() == VCPU && hooked.name(node).is_some() {
            let copy = Buffer::gather((*data).parts, (*data).count, skipped, bytes as usize);
            hooked.report(Kind::DiskWrite, node, offset, bytes, copy.data());
        }
        (hooked.write_overlay)(node, offset, bytes, data, skipped, flags)
    }
}
