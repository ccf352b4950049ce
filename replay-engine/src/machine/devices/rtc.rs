//! The Goldfish real-time clock (RTC), which provides the host's wall-clock time and an alarm.
//!
//! ```text
//! 0x00  TIME_LOW      0x08  ALARM_LOW      0x10  IRQ_ENABLED      0x18  ALARM_STATUS
//! 0x04  TIME_HIGH     0x0c  ALARM_HIGH     0x14  CLEAR_ALARM      0x1c  CLEAR_INTERRUPT
//! ```
//! Times are 64-bit nanosecond values, split into two registers. The device behaves as in QEMU:
//! - Reading `TIME_LOW` latches the upper half for the next read of `TIME_HIGH`.
//! - Writing either register sets that half of the time. The guest's time is the host clock plus an offset.
//! - Writing `ALARM_LOW` arms the alarm, using the upper half written earlier. An alarm in the past fires
//!   immediately. The alarm registers keep their value after the alarm fires or is cleared.
//! - An armed alarm keeps its deadline on the host clock even if the guest changes the time.
//!
//! Each access that needs the current time reads the host clock, which is a recorded event. QEMU's RTC starts
//! at a whole second, whereas this one matches the host clock to the nanosecond until the guest sets it.

use crate::stored::stored;
use serde::Serialize;

const TIME_LOW: u64 = 0x00;
const TIME_HIGH: u64 = 0x04;
const ALARM_LOW: u64 = 0x08;
const ALARM_HIGH: u64 = 0x0c;
const IRQ_ENABLED: u64 = 0x10;
const CLEAR_ALARM: u64 = 0x14;
const ALARM_STATUS: u64 = 0x18;
const CLEAR_INTERRUPT: u64 = 0x1c;

/// The registers of the RTC.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Rtc {
    /// The guest's time minus the host clock, in nanoseconds, with wrapping arithmetic.
    time_offset: u64,
    /// The upper half of the time, latched by the last read of `TIME_LOW`.
    time_high: u32,
    /// The alarm time on the guest's clock, in nanoseconds.
    alarm: u64,
    is_alarm_set: bool,
    irq_enabled: bool,
    irq_pending: bool,
}

stored!(Rtc { time_offset, time_high, alarm, is_alarm_set, irq_enabled, irq_pending });

/// A change that the machine must make to the alarm's timer, which runs on the host clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AlarmTimer {
    /// Arm the timer for this host time, which is never negative.
    Arm(i64),
    /// Disarm the timer.
    Disarm,
}

impl Rtc {
    /// Returns whether reading the register at `offset` needs the host clock.
    pub fn load_reads_clock(offset: u64) -> bool {
        offset == TIME_LOW
    }

    /// Returns whether writing the register at `offset` needs the host clock.
    pub fn store_reads_clock(offset: u64) -> bool {
        matches!(offset, TIME_LOW | TIME_HIGH | ALARM_LOW)
    }

    /// Reads a register. `now` must be the host time if [`Rtc::load_reads_clock`] is true for `offset`.
    pub fn load(&mut self, offset: u64, now: i64) -> u32 {
        match offset {
            TIME_LOW => {
                let time = self.time(now);
                self.time_high = (time >> 32) as u32;
                time as u32
            }
            TIME_HIGH => self.time_high,
            ALARM_LOW => self.alarm as u32,
            ALARM_HIGH => (self.alarm >> 32) as u32,
            IRQ_ENABLED => u32::from(self.irq_enabled),
            ALARM_STATUS => u32::from(self.is_alarm_set),
            _ => 0,
        }
    }

    /// Writes a register, which may change the interrupt line. `now` must be the host time if
    /// [`Rtc::store_reads_clock`] is true for `offset`.
    pub fn store(&mut self, offset: u64, value: u32, now: i64) -> Option<AlarmTimer> {
        match offset {
            TIME_LOW => self.set_time(with_low(self.time(now), value), now),
            TIME_HIGH => self.set_time(with_high(self.time(now), value), now),
            ALARM_LOW => {
                self.alarm = with_low(self.alarm, value);
                return Some(self.set_alarm(now));
            }
            ALARM_HIGH => self.alarm = with_high(self.alarm, value),
            IRQ_ENABLED => self.irq_enabled = value & 1 != 0,
            CLEAR_ALARM => {
                self.is_alarm_set = false;
                return Some(AlarmTimer::Disarm);
            }
            CLEAR_INTERRUPT => self.irq_pending = false,
            _ => {}
        }
        None
    }

    /// Fires the alarm, which makes the interrupt pending.
    pub fn expire(&mut self) {
        self.is_alarm_set = false;
        self.irq_pending = true;
    }

    /// Returns whether the alarm raises the interrupt line when it fires.
    pub fn is_irq_enabled(&self) -> bool {
        self.irq_enabled
    }

    /// Returns whether the interrupt line is asserted.
    pub fn line(&self) -> bool {
        self.irq_enabled && self.irq_pending
    }

    /// Returns the guest's time at host time `now`.
    fn time(&self, now: i64) -> u64 {
        self.time_offset.wrapping_add(now as u64)
    }

    fn set_time(&mut self, time: u64, now: i64) {
        self.time_offset = time.wrapping_sub(now as u64);
    }

    fn set_alarm(&mut self, now: i64) -> AlarmTimer {
        if self.alarm <= self.time(now) {
            self.expire();
            return AlarmTimer::Disarm;
        }
        self.is_alarm_set = true;
        // As with QEMU's timers, a deadline that overflows the host clock is treated as being in the past.
        AlarmTimer::Arm((self.alarm.wrapping_sub(self.time_offset) as i64).max(0))
    }
}

fn with_low(word: u64, low: u32) -> u64 {
    word >> 32 << 32 | u64::from(low)
}

fn with_high(word: u64, high: u32) -> u64 {
    u64::from(high) << 32 | word & 0xffff_ffff
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 0x1797_9cff_e25c_0000;
    /// A guest time that differs from [`NOW`] in both 32-bit halves.
    const GUEST_TIME: u64 = 0x0100_0000_ffff_0000;

    fn time(rtc: &mut Rtc, now: i64) -> u64 {
        let low = rtc.load(TIME_LOW, now);
        u64::from(rtc.load(TIME_HIGH, 0)) << 32 | u64::from(low)
    }

    fn alarm(rtc: &mut Rtc) -> u64 {
        u64::from(rtc.load(ALARM_HIGH, 0)) << 32 | u64::from(rtc.load(ALARM_LOW, 0))
    }

    fn set_alarm(rtc: &mut Rtc, at: u64, now: i64) -> Option<AlarmTimer> {
        assert_eq!(rtc.store(ALARM_HIGH, (at >> 32) as u32, 0), None);
        rtc.store(ALARM_LOW, at as u32, now)
    }

    /// Returns an RTC with its interrupt enabled, whose time was set to [`GUEST_TIME`] at host time [`NOW`].
    fn rtc_with_guest_time() -> Rtc {
        let mut rtc = Rtc::default();
        assert_eq!(rtc.store(TIME_HIGH, (GUEST_TIME >> 32) as u32, NOW), None);
        assert_eq!(rtc.store(TIME_LOW, GUEST_TIME as u32, NOW), None);
        assert_eq!(rtc.store(IRQ_ENABLED, 1, 0), None);
        rtc
    }

    #[test]
    fn time_follows_host_clock_and_upper_half_is_latched() {
        let mut rtc = Rtc::default();
        assert_eq!(rtc.load(TIME_HIGH, NOW), 0);
        assert_eq!(time(&mut rtc, NOW), NOW as u64);
        assert_eq!(rtc.load(TIME_LOW, NOW + (1 << 32) + 5), NOW as u32 + 5);
        assert_eq!(rtc.load(TIME_HIGH, NOW), (NOW >> 32) as u32 + 1);
        let read: Vec<u64> = (0..0x24).step_by(4).filter(|at| Rtc::load_reads_clock(*at)).collect();
        let written: Vec<u64> = (0..0x24).step_by(4).filter(|at| Rtc::store_reads_clock(*at)).collect();
        assert_eq!((read, written), (vec![TIME_LOW], vec![TIME_LOW, TIME_HIGH, ALARM_LOW]));
    }

    #[test]
    fn time_continues_from_written_half() {
        let mut rtc = Rtc::default();
        assert_eq!(rtc.store(TIME_HIGH, 2, NOW), None);
        assert_eq!(rtc.load(TIME_HIGH, 0), 0, "TIME_HIGH was latched without a read of TIME_LOW");
        assert_eq!(time(&mut rtc, NOW), 2 << 32 | 0xe25c_0000);
        assert_eq!(rtc.store(TIME_LOW, 5, NOW + 10), None);
        assert_eq!(time(&mut rtc, NOW + 10), 2 << 32 | 5);
        assert_eq!(time(&mut rtc, NOW + 1010), 2 << 32 | 1005);
        let mut rtc = rtc_with_guest_time();
        assert_eq!(time(&mut rtc, NOW + 0x1_0000), 0x0100_0001_0000_0000);
        // Set the largest possible time, which then wraps around to zero.
        for half in [TIME_LOW, TIME_HIGH] {
            rtc.store(half, u32::MAX, NOW);
        }
        assert_eq!((time(&mut rtc, NOW), time(&mut rtc, NOW + 1)), (u64::MAX, 0));
    }

    #[test]
    fn alarm_uses_host_clock_and_keeps_registers_after_firing() {
        let mut rtc = rtc_with_guest_time();
        assert_eq!(set_alarm(&mut rtc, GUEST_TIME + 70_000, NOW + 500), Some(AlarmTimer::Arm(NOW + 70_000)));
        assert_eq!((alarm(&mut rtc), rtc.load(ALARM_STATUS, 0), rtc.line()), (GUEST_TIME + 70_000, 1, false));
        // Setting the time changes neither the alarm's registers nor its deadline on the host clock.
        assert_eq!(rtc.store(TIME_HIGH, 7, NOW + 600), None);
        assert_eq!((alarm(&mut rtc), rtc.load(ALARM_STATUS, 0)), (GUEST_TIME + 70_000, 1));
        rtc.expire();
        assert_eq!((alarm(&mut rtc), rtc.load(ALARM_STATUS, 0), rtc.line()), (GUEST_TIME + 70_000, 0, true));
        assert_eq!(rtc.store(CLEAR_INTERRUPT, 0, 0), None);
        assert!(!rtc.line());
    }

    #[test]
    fn alarm_in_the_past_fires_immediately() {
        for (at, fires_immediately) in
            [(GUEST_TIME - 1, true), (GUEST_TIME, true), (GUEST_TIME + 1, false), (0, true)]
        {
            let mut rtc = rtc_with_guest_time();
            let timer = set_alarm(&mut rtc, at, NOW);
            assert_eq!(timer == Some(AlarmTimer::Disarm), fires_immediately, "{at:#x}");
            assert_eq!(
                (rtc.line(), rtc.load(ALARM_STATUS, 0)),
                (fires_immediately, u32::from(!fires_immediately))
            );
            assert_eq!(alarm(&mut rtc), at);
        }
        // If the alarm time is too large for the host clock, the timer is armed with a deadline in the past.
        let mut rtc = Rtc::default();
        assert_eq!(set_alarm(&mut rtc, u64::MAX, NOW), Some(AlarmTimer::Arm(0)));
        assert_eq!(rtc.load(ALARM_STATUS, 0), 1);
    }

    #[test]
    fn clearing_alarm_keeps_interrupt_pending() {
        let mut rtc = rtc_with_guest_time();
        set_alarm(&mut rtc, GUEST_TIME, NOW);
        set_alarm(&mut rtc, GUEST_TIME + 9, NOW);
        assert_eq!(rtc.store(CLEAR_ALARM, 0, 0), Some(AlarmTimer::Disarm));
        assert_eq!((alarm(&mut rtc), rtc.load(ALARM_STATUS, 0), rtc.line()), (GUEST_TIME + 9, 0, true));
        // The interrupt stays pending while it is disabled. Only bit 0 of `IRQ_ENABLED` is used.
        rtc.store(IRQ_ENABLED, 2, 0);
        assert_eq!((rtc.load(IRQ_ENABLED, 0), rtc.line()), (0, false));
        rtc.store(IRQ_ENABLED, 3, 0);
        assert_eq!((rtc.load(IRQ_ENABLED, 0), rtc.line()), (1, true));
        for at in [CLEAR_ALARM, CLEAR_INTERRUPT, 0x20] {
            assert_eq!(rtc.load(at, NOW), 0);
        }
        assert_eq!((rtc.store(ALARM_STATUS, 1, 0), rtc.store(0x20, 1, 0)), (None, None));
        assert_eq!(rtc.load(ALARM_STATUS, 0), 0);
    }
}
