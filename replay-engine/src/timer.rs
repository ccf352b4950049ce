//! Timers, one list per clock.

use crate::stored::{stored, stored_whole};
use serde::{Deserialize, Serialize, Serializer};

/// A clock on which timers can be armed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TimerClock {
    /// The guest's clock, computed from the icount plus the time during which the guest was idle.
    Virtual,
    /// The host's wall clock.
    Host,
    /// Elapsed real time, which is used only to measure how long the guest is idle (clock warps).
    VirtualRt,
}

/// Identifies a timer by the device or function that uses it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TimerId {
    /// The CLINT's `mtimecmp` register for the given hart.
    Clint(usize),
    /// The `stimecmp` register of the given hart.
    Supervisor(usize),
    /// The goldfish RTC's alarm.
    RtcAlarm,
    /// The warp timer, which wakes the vCPU at the end of an idle period.
    Warp,
    /// The timeout for the second half of a partly written HTIF request.
    Htif,
}

stored_whole!(TimerId);

/// The armed timers. There are only a few, so each clock's list is a sorted vector.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Timers {
    #[serde(serialize_with = "by_clock")]
    lists: [Vec<(i64, TimerId)>; 3],
}

stored!(Timers { lists });

impl Timers {
    /// Arms timer `id` to expire when `clock` reaches `deadline` nanoseconds, replacing any earlier setting.
    pub fn arm(&mut self, clock: TimerClock, id: TimerId, deadline: i64) {
        self.disarm(clock, id);
        let list = &mut self.lists[clock as usize];
        list.push((deadline, id));
        list.sort_unstable();
    }

    /// Disarms `id` on `clock`.
    pub fn disarm(&mut self, clock: TimerClock, id: TimerId) {
        self.lists[clock as usize].retain(|(_, armed)| *armed != id);
    }

    /// Returns whether timer `id` is armed on `clock`.
    pub fn is_armed(&self, clock: TimerClock, id: TimerId) -> bool {
        self.lists[clock as usize].iter().any(|(_, armed)| *armed == id)
    }

    /// Returns the earliest deadline on `clock`.
    pub fn deadline(&self, clock: TimerClock) -> Option<i64> {
        self.lists[clock as usize].first().map(|(deadline, _)| *deadline)
    }

    /// Returns the deadline and the id of the earliest timer on `clock`.
    pub fn earliest(&self, clock: TimerClock) -> Option<(i64, TimerId)> {
        self.lists[clock as usize].first().copied()
    }

    /// Removes and returns the earliest timer on `clock` if its deadline is at or before `now`.
    pub fn take_expired(&mut self, clock: TimerClock, now: i64) -> Option<TimerId> {
        let list = &mut self.lists[clock as usize];
        let (deadline, id) = *list.first()?;
        (deadline <= now).then(|| {
            list.remove(0);
            id
        })
    }
}

/// Serializes the timers as a map from clock name to a list of (deadline, timer) pairs.
fn by_clock<S: Serializer>(lists: &[Vec<(i64, TimerId)>; 3], serializer: S) -> Result<S::Ok, S::Error> {
    let clocks = [TimerClock::Virtual, TimerClock::Host, TimerClock::VirtualRt];
    serializer.collect_map(clocks.into_iter().zip(lists))
}
