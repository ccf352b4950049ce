//! Tests that chaos scheduling does not break Linux and OpenSBI on several harts.
//!
//! The test is skipped if `tests/riscv-guest` has not built the guest's files.

use super::guest::{record, replay};
use bytes::Bytes;
use heddle_proto::manifest::MachineSpec;
use heddle_replay_engine::machine::MachineVersion;
use heddle_replay_engine::machine::loader::{self, Images};
use heddle_replay_engine::{AsyncQueue, InputScript, RecordControls, guest};
use heddle_tests::{count, root, seed, skip};

const PROMPT: &[u8] = b"heddle# ";
const COMMAND: &[u8] = b"mount /dev/vda /mnt && cat /mnt/hello && echo harts=$(nproc); poweroff -f\n";
const INSTRUCTIONS_MAX: u64 = 5_000_000_000;

/// Types [`COMMAND`] at the first prompt.
#[derive(Default)]
struct Shell {
    console: Vec<u8>,
    prompted_at: Option<u64>,
    has_typed: bool,
}

impl InputScript for Shell {
    fn printed(&mut self, icount: u64, byte: u8) {
        self.console.push(byte);
        if self.console.ends_with(PROMPT) {
            self.prompted_at = Some(icount);
        }
    }
    fn due_icount(&self) -> Option<u64> {
        self.prompted_at.filter(|_| !self.has_typed)
    }
    fn take(&mut self, _: u64) -> Vec<u8> {
        self.has_typed = true;
        COMMAND.to_vec()
    }
}

#[test]
fn linux_boots_on_four_harts_with_chaos() {
    let files = root().join("target/guests/riscv");
    if !files.join("stamp").exists() {
        return skip(format_args!("{} is missing: run tests/riscv-guest", files.display()));
    }
    let file = |name: &str| Bytes::from(std::fs::read(files.join(name)).unwrap());
    let images = Images {
        bios: Some(file("fw_dynamic.bin")),
        kernel: Some(file("Image")),
        initrd: Some(file("initrd")),
        dtb: None,
        drives: vec![file("disk.img").into()],
    };
    let append = "console=ttyS0 quiet cryptomgr.notests".into();
    let spec = MachineSpec { harts: 4, memory_bytes: 256 << 20, seed: Some(1), append, ..guest::spec() };
    let machine = || loader::build(MachineVersion::NEWEST, &spec, &images).unwrap();
    let first = seed();
    for seed in (0..count(1, 3)).map(|number| first.wrapping_add(number)) {
        let controls = RecordControls {
            chaos_seed: Some(seed),
            max_instructions: Some(INSTRUCTIONS_MAX),
            script: Some(Box::new(Shell::default())),
        };
        let run = record(machine(), controls, AsyncQueue::default());
        eprintln!("seed {seed}: {} instructions, {} events", run.icount, run.events.len());
        let console = String::from_utf8_lossy(&replay(machine(), &run).console).into_owned();
        assert_eq!((run.exit_code, run.cutoff), (0, None), "{console}");
        assert!(console.contains("warp and weft") && console.contains("harts=4"), "{console}");
    }
}
