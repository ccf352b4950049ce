//! Chooses the board, shift, snapshots and ending of a boot from a seed.

use crate::boot::{Board, NVME, SMP_ARM_VIRT, SMP_PC};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::fmt;
use std::time::Duration;

/// The values of `-icount shift`. `auto` appears twice, because it is the default and depends on the load.
const SHIFTS: [&str; 6] = ["auto", "auto", "4", "5", "6", "7"];
/// The longest time between the guest's first line and a signal. The signal may therefore find the guest
/// either busy or idle.
const SIGNAL_DELAY_MAX_MS: u64 = 600;

/// The snapshots that a recording has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Snapshots {
    None,
    Last,
    /// Snapshots during the boot, at which the replay is split into spans.
    Periodic,
}

impl Snapshots {
    pub fn record_options(self) -> &'static [&'static str] {
        match self {
            Snapshots::None => &["--no-last-snapshot"],
            Snapshots::Last => &[],
            Snapshots::Periodic => &["--snapshot-every", "150M"],
        }
    }

    pub fn replay_options(self) -> &'static [&'static str] {
        if self == Snapshots::Periodic { &["--spans", "3"] } else { &[] }
    }
}

/// The way in which a recording ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    PowerOff,
    Until,
    /// SIGTERM to the recorder.
    Terminate,
    /// SIGINT to the recorder, as Ctrl-C sends it.
    Interrupt,
}

/// The settings of one boot.
#[derive(Debug, PartialEq, Eq)]
pub struct Variant {
    pub seed: u64,
    pub board: &'static Board,
    pub cpus: u32,
    pub shift: &'static str,
    pub snapshots: Snapshots,
    pub ending: Ending,
    /// The time between the guest's first line and the signal, if a signal ends the recording.
    pub signal_delay: Duration,
}

impl Variant {
    /// Chooses the settings. `boards` must not be empty.
    pub fn from_seed(seed: u64, boards: &[&'static Board]) -> Variant {
        fn choose<T: Copy>(random: &mut StdRng, values: &[T]) -> T {
            values[random.random_range(0..values.len())]
        }
        let random = &mut StdRng::seed_from_u64(seed);
        let mut variant = Variant {
            seed,
            cpus: 1,
            shift: choose(random, &SHIFTS),
            snapshots: choose(random, &[Snapshots::None, Snapshots::Last, Snapshots::Periodic]),
            ending: choose(random, &[Ending::PowerOff, Ending::Until, Ending::Terminate, Ending::Interrupt]),
            signal_delay: Duration::from_millis(random.random_range(0..=SIGNAL_DELAY_MAX_MS)),
            board: choose(random, boards),
        };
        // Most versions of QEMU cannot save an NVMe controller.
        if *variant.board == NVME && variant.snapshots == Snapshots::Periodic {
            variant.snapshots = Snapshots::Last;
        }
        variant
    }

    /// Chooses the settings of a boot with several CPUs. Four consecutive seeds have both boards with both numbers.
    pub fn with_several_cpus(seed: u64) -> Variant {
        let board = [&SMP_PC, &SMP_ARM_VIRT][seed as usize % 2];
        let cpus = [2, 4][seed as usize / 2 % 2];
        Variant { cpus, snapshots: Snapshots::Periodic, ..Variant::from_seed(seed, &[board]) }
    }
}

impl fmt::Display for Variant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let snapshots = match self.snapshots {
            Snapshots::None => "no snapshot",
            Snapshots::Last => "final snapshot",
            Snapshots::Periodic => "periodic snapshots",
        };
        let ending = match self.ending {
            Ending::PowerOff => "power-off",
            Ending::Until => "--until",
            Ending::Terminate => "SIGTERM",
            Ending::Interrupt => "Ctrl-C",
        };
        let cpus = if self.cpus > 1 { format!(", {} CPUs", self.cpus) } else { String::new() };
        write!(f, "{}{cpus}, shift={}, {snapshots}, {ending}", self.board.name, self.shift)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::boot::{PC, Q35};
    use std::collections::BTreeSet;

    #[test]
    fn consecutive_seeds_reach_every_combination_and_repeat() {
        let variants = || (0..2000).map(|seed| Variant::from_seed(seed, &[&PC, &Q35]));
        assert!(variants().eq(variants()));
        let distinct: BTreeSet<String> = variants().map(|variant| variant.to_string()).collect();
        assert_eq!(distinct.len(), 2 * 5 * 3 * 4);
    }
}
