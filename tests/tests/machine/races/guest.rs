//! Compiles C guests, and records and replays them in process.

use heddle_proto::manifest::{MachineSpec, Positions, Sleep};
use heddle_proto::{AsyncEvent, Event, Hash, Position};
use heddle_replay_engine::io::{self, Cutoff, RecordControls, RecordSink, Replay, ReplayOptions};
use heddle_replay_engine::machine::loader::{self, Images};
use heddle_replay_engine::machine::{Machine, MachineVersion};
use heddle_replay_engine::{AsyncQueue, Build, Emulator, LogEnd, Replayer, Snapshot, guest};
use heddle_tests::assembler::Assembler;
use parking_lot::Mutex;
use std::sync::Arc;

const LINKER_SCRIPT: &str = "ENTRY(_start) SECTIONS { . = 0x80000000; .text : { *(.text.init) *(.text*) }
    .rodata : { *(.rodata* .srodata*) } . = ALIGN(4096); .data : { *(.data* .sdata* .sbss* .bss*) } }";
pub const CHECK_EVERY: u64 = 100_000;

/// A compiled guest and the board on which it runs.
pub struct Guest {
    images: Images,
    harts: u32,
    pub version: MachineVersion,
    /// The console input that is waiting at power-on. With `None`, the console stays open.
    pub input: Option<&'static [u8]>,
}

/// A finished recording.
pub struct Run {
    pub events: Vec<Event>,
    pub icount: u64,
    pub digest: Hash,
    pub exit_code: u16,
    pub cutoff: Option<Cutoff>,
}

impl Guest {
    /// Compiles `source`, which may include the files of this folder. Returns `None` if the test is skipped.
    pub fn compile(source: &str, harts: u32, options: &[&str]) -> Option<Guest> {
        let assembler = Assembler::new()?;
        let script = assembler.script("guest.ld", LINKER_SCRIPT);
        let include = format!("-I{}/tests/machine/races", env!("CARGO_MANIFEST_DIR"));
        let count = format!("-DHARTS={harts}");
        let mut all = vec!["-O1", "-ffreestanding", "-Wl,--build-id=none", &script, &include, &count];
        all.extend(options);
        all.push("-xc");
        let elf = std::fs::read(assembler.link("guest", &all, source)).unwrap();
        let images = Images { kernel: Some(elf.into()), ..Images::default() };
        Some(Guest { images, harts, version: MachineVersion::NEWEST, input: Some(b"") })
    }

    fn machine(&self) -> Machine {
        let spec = MachineSpec { harts: self.harts, memory_bytes: 4 << 20, drives: vec![], ..guest::spec() };
        loader::build(self.version, &spec, &self.images).unwrap()
    }

    pub fn record(&self, controls: RecordControls) -> Run {
        let queue = AsyncQueue::default();
        if let Some(input) = self.input {
            queue.push(AsyncEvent::Char { data: input.to_vec() });
            queue.close_console();
        }
        record(self.machine(), controls, queue)
    }

    /// Replays `run` from its events alone, and asserts that the replay matches.
    pub fn replay(&self, run: &Run) -> Replay {
        replay(self.machine(), run)
    }
}

pub fn record(machine: Machine, controls: RecordControls, queue: AsyncQueue) -> Run {
    let mut emulator = Emulator::record(machine, positions(), Sleep::Off, queue.clone());
    emulator.set_controls(controls);
    let sink = EventSink::default();
    let done = io::record(emulator, queue, Box::new(sink.clone()), |_| {}).unwrap();
    let events = std::mem::take(&mut *sink.0.lock());
    Run {
        events,
        icount: done.position.icount,
        digest: done.digest,
        exit_code: done.exit_code,
        cutoff: done.cutoff,
    }
}

pub fn replay(machine: Machine, run: &Run) -> Replay {
    let replayer =
        Replayer::new(Box::new(run.events.clone().into_iter()), Position::default(), LogEnd::Complete);
    let emulator = Emulator::replay(machine, replayer, positions(), Sleep::Off, Build::default());
    let options = ReplayOptions { console_icounts_max: usize::MAX, ..ReplayOptions::default() };
    let replay = io::replay(emulator, &options).unwrap();
    assert!(replay.verdict.is_match(), "{:?}", replay.verdict.outcome);
    assert_eq!((replay.verdict.to.icount, replay.verdict.digest), (run.icount, Some(run.digest)));
    replay
}

fn positions() -> Positions {
    Positions {
        check_every: CHECK_EVERY,
        digest_every: 10 * CHECK_EVERY,
        snapshot_every: 0,
        snapshots_at: vec![],
    }
}

#[derive(Clone, Default)]
struct EventSink(Arc<Mutex<Vec<Event>>>);

impl RecordSink for EventSink {
    fn events(&mut self, events: Vec<Event>) {
        self.0.lock().extend(events);
    }
    fn snapshot(&mut self, _: Snapshot) {}
    fn console(&mut self, _: &[u8]) {}
    fn is_full(&self) -> bool {
        false
    }
}
