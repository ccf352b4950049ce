//! Chooses a guest of the census from a seed, and builds its command line.

use super::boards::{Board, Family};
use crate::soak::variant::Snapshots;
use heddle_cli::exit::{INTERRUPTED, OK};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use std::fmt;

const SHIFTS: [&str; 5] = ["auto", "auto", "3", "5", "7"];

/// Something that happens during a run. `guest/main.c` has the same order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Activity {
    Idle,
    FastTimer,
    Input,
    Clocks,
    Resets,
    Disk,
    Network,
    Entropy,
    TwoCpus,
    Hpet,
    // The guest is not aware of the rest.
    Chaos,
    Jitter,
    /// A harness stops and resumes the guest through the monitor.
    Pauses,
    SleepOff,
}

/// The way in which a run ends. `guest/main.c` has the same order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd)]
pub enum Ending {
    PowerOff,
    /// Semihosting or an exit device.
    Exit,
    /// A reset under `-no-reboot`.
    Reboot,
    Panic,
    Watchdog,
    // The host causes the rest.
    Until,
    Terminate,
    Interrupt,
    /// The monitor command `quit`.
    Quit,
}

impl Ending {
    /// Returns the exit code of `heddle record`.
    pub fn exit_code(self) -> u8 {
        match self {
            Ending::Exit => 33,
            Ending::Panic | Ending::Watchdog => 1,
            Ending::Terminate | Ending::Interrupt => INTERRUPTED,
            _ => OK,
        }
    }
}

/// The settings of one run.
#[derive(Debug, PartialEq, Eq)]
pub struct Case {
    seed: u64,
    pub board: &'static Board,
    /// The index of the QEMU installation.
    pub installation: usize,
    shift: &'static str,
    pub snapshots: Snapshots,
    activities: Vec<Activity>,
    pub ending: Ending,
}

impl Case {
    /// Chooses the settings. Consecutive seeds go through every board on every installation.
    pub fn from_seed(seed: u64, boards: &[&'static Board], installations: usize) -> Case {
        use Activity::*;
        use Ending::*;
        let mut random = StdRng::seed_from_u64(seed);
        let board = boards[seed as usize % boards.len()];
        let mut endings = vec![PowerOff, Exit, Reboot, Until, Terminate, Interrupt, Quit];
        let mut activities = vec![Idle, FastTimer, Input, Clocks, Resets, Chaos, Jitter, Pauses];
        if matches!(board.family, Family::Pc | Family::Virt) {
            activities.extend([Disk, Network, Entropy, TwoCpus]);
        }
        if board.family == Family::Pc {
            endings.extend([Panic, Watchdog]);
            activities.push(Hpet);
        }
        let ending = endings[random.random_range(0..endings.len())];
        activities.retain(|activity| random.random_bool(0.4) && (*activity, ending) != (Resets, Reboot));
        if board.family == (Family::CortexM { cpus: 2 }) {
            activities.push(TwoCpus);
        }
        // The wait for input keeps the guest from ending before the pauses.
        if activities.contains(&Pauses) && !activities.contains(&Input) {
            activities.push(Input);
        }
        let shift = SHIFTS[random.random_range(0..SHIFTS.len())];
        let snapshots = [Snapshots::None, Snapshots::Last, Snapshots::Periodic][random.random_range(0..3)];
        if activities.contains(&Idle) && random.random_bool(0.5) {
            activities.push(SleepOff);
        }
        Case {
            seed,
            board,
            installation: seed as usize / boards.len() % installations,
            shift,
            snapshots,
            activities,
            ending,
        }
    }

    /// Returns the name of the recording.
    pub fn name(&self) -> String {
        format!("census-{}", self.seed)
    }

    pub fn has(&self, activity: Activity) -> bool {
        self.activities.contains(&activity)
    }

    /// Returns the options of `heddle record qemu`, separated by spaces.
    pub fn heddle_options(&self) -> String {
        // A PC spends millions of instructions in its firmware.
        let interval = if self.board.family == Family::Pc { "4M" } else { "400k" };
        select(&[
            (true, &format!("--name {} --stall 20s", self.name())),
            (self.snapshots == Snapshots::None, "--no-last-snapshot"),
            (self.snapshots == Snapshots::Periodic, &format!("--snapshot-every {interval}")),
            (self.has(Activity::TwoCpus), "--smp 2"),
            (self.has(Activity::Hpet), "--strict"),
            (self.has(Activity::SleepOff), "--sleep off"),
            (self.has(Activity::Chaos), &format!("--chaos={}", self.seed)),
            (self.has(Activity::Input) && self.has(Activity::Chaos), "--prompt ready"),
            (self.ending == Ending::Until, "--until done"),
        ])
    }

    /// Returns QEMU's options, separated by spaces. They name the files `guest`, `disk` and `monitor`.
    pub fn qemu_options(&self) -> String {
        let Board { options, settings, family, .. } = self.board;
        let is_pc = *family == Family::Pc;
        let virtio = |name: &str, slot: u32| match is_pc {
            true => format!("-device virtio-{name}-pci,romfile=,addr={:x}", 8 + slot),
            false => format!("-device virtio-{name}-device,bus=virtio-mmio-bus.{slot}"),
        };
        let bits: u64 = self.activities.iter().map(|activity| 1 << *activity as u32).sum();
        let data = (self.ending as u64) << 32 | bits;
        select(&[
            (true, options),
            (!matches!(family, Family::CortexM { .. }), "-m 8"),
            (true, "-nodefaults -display none -serial stdio -kernel guest"),
            (
                true,
                &format!(
                    "-icount shift={} -device loader,addr={settings},data={data},data-len=8",
                    self.shift
                ),
            ),
            (self.needs_monitor(), "-qmp unix:monitor,server=on,wait=off"),
            (
                self.has(Activity::Disk),
                &format!("-drive file=disk,format=raw,if=none,id=d {},drive=d", virtio("blk", 0)),
            ),
            (
                self.has(Activity::Network),
                &format!("-netdev user,id=n,restrict=on {},netdev=n", virtio("net", 1)),
            ),
            (self.has(Activity::Entropy), &virtio("rng", 2)),
            (self.has(Activity::Entropy) && is_pc, "-device vmgenid"),
            (self.ending == Ending::Exit && is_pc, "-device isa-debug-exit"),
            (self.ending == Ending::Reboot, "-no-reboot"),
            (self.ending == Ending::Panic, "-device pvpanic"),
            (self.ending == Ending::Watchdog, "-device i6300esb,addr=b -action watchdog=poweroff"),
        ])
    }

    fn needs_monitor(&self) -> bool {
        self.has(Activity::Pauses) || self.ending == Ending::Quit
    }
}

/// Joins the options whose conditions hold.
fn select(options: &[(bool, &str)]) -> String {
    Vec::from_iter(options.iter().filter(|(is_wanted, _)| *is_wanted).map(|(_, text)| *text)).join(" ")
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Case { board, shift, snapshots, activities, ending, .. } = self;
        write!(f, "{}, shift={shift}, snapshots={snapshots:?}, {activities:?}, {ending:?}", board.name)
    }
}
