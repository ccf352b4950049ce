//! Finds the omitted parts of a RISC-V machine in QEMU's memory, and accesses them.
//!
//! Their offsets differ between builds, so each part is recognized by its contents or by its neighbours.

use crate::exported::symbol;
use crate::internals::{
    ACLINT_REGION, ACLINT_TYPE, CLOCKS, HART_WORDS, Machine, Opaque, RTC_TYPE, Registers, RiscV, Timer,
    Timers, USE_ICOUNT,
};
use crate::runtime::is_readable;
use core::ffi::c_int;
use core::ptr::null_mut;
use core::sync::atomic::{AtomicI32, Ordering};

const HARTS_MAX: usize = 8;
/// A hart has a timer in the ACLINT, two for Sstc, and one for its performance counters. The RTC has another.
const TIMERS_MAX: usize = 4 * HARTS_MAX + 1;
/// The most values that [`Parts::read`] returns.
pub const VALUES_MAX: usize = 2 + HARTS_MAX + TIMERS_MAX;

/// The addresses of the parts. Its methods need QEMU's main lock and a paused guest.
pub struct Parts {
    qemu: &'static RiscV,
    clock: &'static Timers,
    uses_icount: &'static AtomicI32,
    /// The ACLINT's `time_delta`.
    time_offset: *mut i64,
    /// The `CPURISCVState` of each hart, and then nulls.
    harts: [Opaque; HARTS_MAX],
    /// The timers, and then nulls.
    timers: [*mut Timer; TIMERS_MAX],
}

impl Parts {
    /// Returns `None` unless the machine has exactly one ACLINT timer device, and either no RTC or one that loading does not change.
    /// The guest must not have started.
    pub unsafe fn find(keeps_rtc: bool) -> Option<Parts> {
        // SAFETY: `is_readable` precedes each access that QEMU's types do not guarantee.
        unsafe {
            let machine = Machine::get()?;
            let get_cpu = Registers::get()?.qemu_get_cpu;
            let cpus = || (0..).map(|number| get_cpu(number)).take_while(|cpu| !cpu.is_null());
            let qemu = RiscV::get()?;
            let aclint = (qemu.object_resolve_path_type)(c"".as_ptr(), ACLINT_TYPE.as_ptr(), null_mut());
            let aclint = aclint.as_mut().filter(|_| cpus().count() <= HARTS_MAX)? as Opaque;
            let region = (machine.object_resolve_path_component)(aclint, ACLINT_REGION.as_ptr());
            let region = (region.as_mut()? as Opaque).cast::<*const *mut Timer>();
            let mut parts = Parts {
                qemu,
                clock: Timers::get()?,
                uses_icount: symbol(USE_ICOUNT)?,
                time_offset: null_mut(),
                harts: [null_mut(); _],
                timers: [null_mut(); _],
            };
            let lists: [Opaque; CLOCKS as usize] = core::array::from_fn(|clock| {
                let mut probe: Timer = core::mem::zeroed();
                (parts.clock.timer_init_full)(
                    &raw mut probe,
                    null_mut(),
                    clock as c_int,
                    1,
                    0,
                    None,
                    null_mut(),
                );
                probe.list
            });
            let is_timer = |timer: *mut Timer| is_readable(timer) && lists.contains(&(*timer).list);
            // The device has `time_delta`, `timecmp` and `timers`, and then its region, possibly after padding.
            let array =
                [region.sub(1), region.sub(2)].into_iter().find(|at| is_readable(**at) && is_timer(***at))?;
            parts.time_offset = array.sub(2).cast();
            for (number, cpu) in cpus().enumerate() {
                parts.harts[number] = find_registers(qemu, cpu)?;
                parts.add_timer(Some(*(*array).add(number)).filter(|timer| is_timer(*timer))?)?;
            }
            let rtc = (qemu.object_resolve_path_type)(c"".as_ptr(), RTC_TYPE.as_ptr(), null_mut());
            (keeps_rtc || rtc.is_null()).then_some(())?;
            for owner in cpus().chain([rtc]).filter(|owner| !owner.is_null()) {
                for timer in words(owner.cast::<*mut Timer>()).map(|word| *word) {
                    if is_timer(timer) && (*timer).opaque == owner && !parts.timers.contains(&timer) {
                        parts.add_timer(timer)?;
                    }
                }
            }
            Some(parts)
        }
    }

    /// Returns the parts' values, in the order of the file.
    pub unsafe fn read(&self) -> impl Iterator<Item = i64> {
        // SAFETY: QEMU frees neither the harts nor their timers.
        unsafe {
            let flags = self.harts().map(|hart| (self.qemu.riscv_cpu_get_fflags)(hart).into());
            [self.harts().count() as i64, *self.time_offset]
                .into_iter()
                .chain(flags)
                .chain(self.timers().map(|timer| (*timer).expire_time))
        }
    }

    /// Sets the parts to values that [`Parts::read`] has returned.
    pub unsafe fn write(&self, mut values: impl Iterator<Item = i64>) {
        // SAFETY: QEMU frees neither the harts nor their timers.
        unsafe {
            *self.time_offset = values.nth(1).unwrap_or(0);
            for (hart, flags) in self.harts().zip(&mut values) {
                (self.qemu.riscv_cpu_set_fflags)(hart, flags as u64);
            }
            // With icount enabled, setting a timer could read a checkpoint from the log.
            let mode = self.uses_icount.swap(0, Ordering::Relaxed);
            for (timer, deadline) in self.timers().zip(values) {
                match deadline {
                    _ if deadline == (*timer).expire_time => {}
                    ..0 => (self.qemu.timer_del)(timer),
                    _ => (self.clock.timer_mod_ns)(timer, deadline),
                }
            }
            self.uses_icount.store(mode, Ordering::Relaxed);
        }
    }

    fn harts(&self) -> impl Iterator<Item = Opaque> {
        self.harts.into_iter().take_while(|hart| !hart.is_null())
    }

    fn timers(&self) -> impl Iterator<Item = *mut Timer> {
        self.timers.into_iter().take_while(|timer| !timer.is_null())
    }

    fn add_timer(&mut self, timer: *mut Timer) -> Option<()> {
        self.timers.iter_mut().find(|slot| slot.is_null()).map(|slot| *slot = timer)
    }
}

/// Returns the addresses of the readable values at the start of an object. They may extend past its end.
fn words<T>(start: *mut T) -> impl Iterator<Item = *mut T> {
    let all = (0..8 * HART_WORDS / size_of::<T>()).map(move |index| start.wrapping_add(index));
    all.take_while(|at| !at.addr().is_multiple_of(4096) || is_readable(*at))
}

/// Returns the `CPURISCVState` of `cpu`, which starts with the general registers. Those must still be zero.
unsafe fn find_registers(qemu: &RiscV, cpu: Opaque) -> Option<Opaque> {
    const MARK: u32 = 0x5a3c_7e19;
    // SAFETY: the buffer is as large as any register, and `words` returns readable addresses.
    unsafe {
        let set = |number: c_int, value: u32| {
            (qemu.riscv_cpu_gdb_write_register)(cpu, u128::from(value).to_le_bytes().as_ptr(), number)
        };
        let [x1, x2] = [1, 2].map(|number| {
            set(number, MARK);
            let found = words(cpu.cast::<u32>()).find(|word| word.read_volatile() == MARK);
            set(number, 0);
            found
        });
        let width = x2?.byte_offset_from(x1?);
        matches!(width, 4 | 8).then_some(x1?.wrapping_byte_offset(-width).cast())
    }
}
