//! Changes one result of a guest at a time, for each way in which a guest can end, and checks that no replay matches.
//!
//! A guest takes each result from a *knob*, a byte after the text "KNOBS" in one of its files. It erases the knobs and
//! executes the same instructions for all their values, so a replay with another value differs in nothing else.

use crate::emulator_bugs::WRONG_FSQRT;
use crate::upgrades::qemu;
use heddle_node::backend::{Emulators, Recording, SpanRequest, TaskContext};
use heddle_node::control::Control;
use heddle_node::files::blocks::put_image;
use heddle_node::qemu::install::builds::QemuBuild;
use heddle_node::qemu::install::discovery::offered;
use heddle_proto::event::output::Output;
use heddle_proto::verdict::TaskResult;
use heddle_proto::{Divergence, DivergenceKind, EmulatorSpec, Event, RecordingId, Verdict, v1};
use heddle_qemu::feed::is_output;
use heddle_tests::qemu_copy::{Bug, with_bug_in_module, with_bugs};
use heddle_tests::{CommandOutput, Processes, copy, is_installed, packaged, qemu_path, root, run, skip};
use std::path::PathBuf;
use std::process::Command;
use tempfile::TempDir;

/// The knobs, in their order in a file.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Knob {
    Output,
    ExitCode,
    Register,
    Ram,
    FloatFlags,
    /// This one affects nothing, and so shows that the change of the file itself causes no divergence.
    Unused,
    Packet,
    DiskData,
    Discard,
    Flush,
    Flash,
    Folder,
    Timer,
    IdleTimer,
    Rtc,
    DueTimer,
}

struct Guest {
    target: &'static str,
    source: &'static str,
    compiler: &'static str,
    board: &'static str,
    /// The file with the knobs.
    knobs: &'static str,
    /// The names of the changed register in QEMU's dump and in a snapshot.
    register: [&'static str; 2],
}

const X86: Guest = Guest {
    target: "x86_64",
    source: include_str!("endings/x86.S"),
    compiler: "cc -m32 -Wl,--oformat=binary,-Ttext=0",
    board: "-M pc -m 2 -vga none -no-reboot -device isa-debug-exit,iobase=0xf4 -bios guest \
            -device loader,file=knobs,addr=0x1000,force-raw=on",
    knobs: "knobs",
    register: ["ESI 00000000 / 00000001", "env.regs[6]"],
};
const RISCV: Guest = Guest {
    target: "riscv64",
    source: include_str!("endings/riscv.S"),
    compiler: "riscv64-unknown-elf-gcc -march=rv64g -mabi=lp64 -Wl,-n,--no-relax,-Ttext=0x80000000",
    board: "-M virt -m 8 -bios none -semihosting -kernel guest",
    knobs: "guest",
    register: ["x18/s2", "env.gpr[18]"],
};
const CORTEX_M: Guest = Guest {
    target: "arm",
    source: include_str!("endings/cortex_m.S"),
    compiler: "arm-linux-gnueabihf-gcc -mcpu=cortex-m3 -mfloat-abi=soft -Wl,-n,-Ttext=0",
    board: "-M mps2-an385 -semihosting -kernel guest -device loader,file=knobs,addr=0x20000000,force-raw=on",
    knobs: "knobs",
    register: ["R08 00000000 / 00000001", "env.regs[8]"],
};
const PC_DEVICES: Guest = Guest {
    source: include_str!("endings/devices.c"),
    compiler: "cc -x c -m32 -O1 -fno-inline -ffreestanding -fno-pie -fno-toplevel-reorder -Wl,-n,-Ttext=0x100000",
    board: "-M pc -m 8 -vga none -icount shift=3 -kernel guest -device loader,file=knobs,addr=0x300000,force-raw=on \
            -drive if=none,id=d,file=disk,format=raw,discard=unmap -device virtio-blk-pci,drive=d,addr=5 \
            -drive if=pflash,file=bios,format=raw,readonly=on -drive if=pflash,file=flash,format=raw \
            -fsdev local,id=f,path=.,security_model=none -device virtio-9p-pci,fsdev=f,mount_tag=share,addr=6 \
            -netdev user,id=n,restrict=on -device rtl8139,netdev=n,addr=7,romfile= -device virtio-gpu-pci,addr=8 \
            -device i6300esb,addr=9",
    ..X86
};

struct Workspace {
    dir: TempDir,
    processes: Processes,
}

impl Workspace {
    async fn new(qemu: Vec<PathBuf>) -> Workspace {
        let dir = TempDir::new().unwrap();
        std::fs::write(dir.path().join("knobs"), [&b"KNOBS"[..], &[0; 16]].concat()).unwrap();
        Workspace { dir, processes: Processes::with_qemu(qemu.len().min(1) as u64, 10_000, qemu).await }
    }

    fn heddle(&self, line: &str) -> CommandOutput {
        run(self.processes.command().current_dir(&self.dir).args(line.split_whitespace()), b"")
    }

    /// Compiles `guest` with the macro `ending`, and records it on `qemu` or else on the built-in machine.
    async fn record(
        &self,
        guest: &Guest,
        ending: &str,
        options: &str,
        qemu: Option<&str>,
    ) -> Option<Recording> {
        let (compiler, flags) = guest.compiler.split_once(' ').unwrap();
        if let Some(missing) = qemu.into_iter().chain([compiler]).find(|program| !is_installed(program)) {
            skip(format!("{missing} is not installed"));
            return None;
        }
        let flags = format!(
            "-x assembler-with-cpp {flags} -D{ending} -nostdlib -static -Wl,--build-id=none - -o guest"
        );
        run(Command::new(compiler).current_dir(&self.dir).args(flags.split(' ')), guest.source.as_bytes())
            .expect(0);
        let line = match qemu {
            Some(qemu) => {
                format!(
                    "record qemu -o json {options} -- {qemu} -display none -nic none -serial stdio {}",
                    guest.board
                )
            }
            None => format!("record builtin -o json {options} --kernel guest"),
        };
        let id = serde_json::from_value(self.heddle(&line).json()["id"].clone()).unwrap();
        Some(self.open(id, qemu.into_iter().map(PathBuf::from).collect()).await)
    }

    async fn open(&self, id: RecordingId, qemu_programs: Vec<PathBuf>) -> Recording {
        let client = &self.processes.client;
        let emulators = Emulators::Local { qemu_programs };
        let address = client.file.coordinator.clone();
        let context = TaskContext::new(client.store.clone(), client.coordinator.clone(), address, emulators);
        Recording::open(&context, id).await.unwrap()
    }

    /// Replays a copy of `recording` in which one knob of `file` is 1.
    async fn replay_with(&self, recording: &Recording, file: &str, knob: Knob) -> Verdict {
        let mut bytes = std::fs::read(self.dir.path().join(file)).unwrap();
        let at = bytes.windows(5).position(|text| text == b"KNOBS").unwrap();
        bytes[at + 5 + knob as usize] = 1;
        let store = &recording.context.store;
        let mut manifest = recording.manifest.clone();
        let image = match &mut manifest.emulator {
            EmulatorSpec::Qemu(spec) => spec.files.iter_mut().find(|image| image.name == file),
            EmulatorSpec::Builtin { machine, .. } => machine.kernel.as_mut(),
        };
        *image.unwrap() = put_image(store, manifest.id, file, &bytes.into()).await.unwrap();
        let row = v1::RecordingRow { manifest: manifest.encode().into(), ..recording.row.clone() };
        let id = copy(store, &row, "changed", &events(recording).await, |event| event).await;
        let changed = Recording::open(&recording.context, id).await.unwrap();
        replay(&changed, SpanRequest::default()).await
    }
}

async fn replay(recording: &Recording, request: SpanRequest) -> Verdict {
    match recording.backend().replay(recording, request, Control::default()).await.unwrap().result {
        TaskResult::Replay(verdict) => verdict,
        other => panic!("{other:?}"),
    }
}

async fn events(recording: &Recording) -> Vec<Event> {
    heddle_store::log::read_all(&recording.context.store, recording.manifest.id).await.unwrap()
}

/// Returns the knobs that affect `guest` with this ending.
fn knobs(guest: &Guest, ending: &str) -> Vec<Knob> {
    let mut knobs = vec![Knob::Output, Knob::Register, Knob::Ram];
    knobs.extend(["DEVICE", "SEMIHOSTING", "HTIF"].contains(&ending).then_some(Knob::ExitCode));
    knobs.extend((guest.target != "arm").then_some(Knob::FloatFlags));
    knobs
}

/// Checks each guest with its ending and its options for recording. The last field is what a match does not compare.
async fn check_qemu(qemu: impl Fn(&str) -> String, cases: &[(&Guest, &str, &str, &[&str])]) {
    let workspace = Workspace::new(vec![]).await;
    for (guest, ending, options, not_compared) in cases {
        let Some(recording) = workspace.record(guest, ending, options, Some(&qemu(guest.target))).await
        else {
            return;
        };
        let case = format!("{} {ending} {options}", guest.target);
        let same = workspace.replay_with(&recording, guest.knobs, Knob::Unused).await;
        assert_eq!(same.divergence(), None, "{case}");
        assert_eq!(Vec::from_iter(same.not_compared()), *not_compared, "{case}");
        assert_eq!(same.instructions, recording.row.committed_icount, "{case}");
        let is_write = |event: &Event| matches!(Output::from_event(&event.body), Some(Output::Write(_)));
        let second_write = events(&recording).await.into_iter().filter(is_write).nth(1).unwrap().icount;
        let has_snapshot = !recording.row.snapshots.is_empty();
        for knob in knobs(guest, ending) {
            let verdict = workspace.replay_with(&recording, guest.knobs, knob).await;
            let found =
                verdict.divergence().unwrap_or_else(|| panic!("{case} matches with another {knob:?}"));
            let is_x86 = guest.target == "x86_64";
            let (kind, text) = match knob {
                Knob::Output if guest.target == "arm" => {
                    (DivergenceKind::Output, r#"data "PASS\n" / file data "PBSS\n""#)
                }
                Knob::Output => {
                    assert_eq!(found.position.icount, second_write, "{case}");
                    (DivergenceKind::Output, r#"output "PASS\n" / output "PBSS\n""#)
                }
                Knob::ExitCode if is_x86 => (DivergenceKind::Output, "exit code 129 / exit code 131"),
                Knob::ExitCode => (DivergenceKind::Output, "exit code 5 / exit code 6"),
                Knob::Register => (DivergenceKind::State, guest.register[usize::from(has_snapshot)]),
                Knob::Ram => {
                    (DivergenceKind::State, if has_snapshot { "differs in page" } else { "differs in RAM" })
                }
                _ if is_x86 => (DivergenceKind::State, "1fa0"),
                _ if has_snapshot => (DivergenceKind::State, "fflags 0x0 / 0x1"),
                _ => (DivergenceKind::State, "fflags 00 / 01"),
            };
            let sides = format!("{} / {}", found.expected.what, found.found.what);
            assert!(found.kind == kind && sides.contains(text), "{case}, {knob:?}: {found}");
        }
    }
}

const DEVICES: &str = "final device and system registers";
const POSITION: &str = "final pc and condition flags";

#[tokio::test(flavor = "multi_thread")]
async fn no_change_matches_on_qemu_7() {
    if !run(Command::new(qemu_path("x86_64")).arg("--version"), b"").out.contains("version 7.") {
        return skip("the installed QEMU is not version 7");
    }
    let cases: [(_, _, _, &[&str]); 8] = [
        (&X86, "DEVICE", "", &[DEVICES, POSITION]),
        (&X86, "RESET", "", &[]),
        (&X86, "RESET", "--no-last-snapshot", &[DEVICES]),
        (&RISCV, "DEVICE", "", &[DEVICES, POSITION]),
        (&RISCV, "SEMIHOSTING", "", &[DEVICES]),
        (&RISCV, "IDLE", "--until PASS", &[]),
        (&CORTEX_M, "SEMIHOSTING", "", &[DEVICES]),
        (&CORTEX_M, "LOCKUP", "", &[DEVICES]),
    ];
    check_qemu(qemu_path, &cases).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_change_matches_on_qemu_10_and_11() {
    for version in [10, 11] {
        let qemu = |target: &str| format!("{}/target/qemu{version}/qemu-system-{target}", root().display());
        let cases: [(_, _, _, &[&str]); 3] = [
            (&X86, "DEVICE", "", &[]),
            (&RISCV, "DEVICE", "--no-last-snapshot", &[DEVICES]),
            (&CORTEX_M, "SEMIHOSTING", "", &[DEVICES]),
        ];
        check_qemu(qemu, &cases).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_change_of_what_devices_do_matches() {
    let workspace = Workspace::new(vec![]).await;
    let dir = workspace.dir.path();
    std::fs::copy(packaged("/usr/share/seabios/bios-256k.bin"), dir.join("bios")).unwrap();
    std::fs::write(dir.join("disk"), vec![0; 1 << 20]).unwrap();
    std::fs::write(dir.join("flash"), vec![0; 128 << 10]).unwrap();
    for release in [7, 11] {
        let qemu = qemu(release, "x86_64");
        let Some(recording) = workspace.record(&PC_DEVICES, "NONE", "", qemu.to_str()).await else { return };
        let same = workspace.replay_with(&recording, "knobs", Knob::Unused).await;
        assert_eq!((same.divergence(), same.not_compared().next()), (None, None), "QEMU {release}");
        for (knob, expected, found) in [
            (Knob::Packet, "60 bytes to network n (from byte 40: 00 00", "to network n (from byte 40: 00 01"),
            (Knob::DiskData, "write of 512 bytes at offset 0x200 of disk d", "differs after byte 32"),
            (Knob::Discard, "discard of 65536 bytes at offset 0x20000 of disk d", "at offset 0x30000"),
            (Knob::Flush, "flush of disk d", "no request to disk d"),
            (Knob::Flash, "at offset 0x0 of disk pflash1 (from byte 0: 00", "(from byte 0: 01"),
            (Knob::Folder, "9p request of 200 bytes to folder share", "differs after byte 128"),
            (Knob::Timer, "no timer that is due", "timer of apic due at"),
            (Knob::IdleTimer, "timer", "timer of apic due at"),
            (Knob::Rtc, "ns of host time", "timer of mc146818rtc due at"),
            (Knob::DueTimer, "no timer that is due", "ns of guest time"),
        ] {
            let verdict = workspace.replay_with(&recording, "knobs", knob).await;
            let at = verdict
                .divergence()
                .unwrap_or_else(|| panic!("QEMU {release} matches with another {knob:?}"));
            let is_named = at.expected.what.contains(expected) && at.found.what.contains(found);
            assert!(at.kind == DivergenceKind::Output && is_named, "QEMU {release}, {knob:?}: {at}");
        }

        let whole = v1::SpanBounds::default();
        let rest = rest_after_fsqrt(&recording).await;
        let replay_on = async |candidate: PathBuf, bounds: &v1::SpanBounds| {
            let build = Some(QemuBuild::probe(&candidate).unwrap().into_candidate().unwrap().name);
            let opened = workspace.open(recording.manifest.id, vec![qemu.clone(), candidate]).await;
            replay(&opened, SpanRequest { bounds: bounds.clone(), build, ..SpanRequest::default() }).await
        };
        let twin = with_bug_in_module(
            &qemu,
            dir.join("twin"),
            "hw-display-virtio-gpu.so",
            Bug::Crashes("virtio_gpu_reset"),
        );
        for bounds in [&whole, &rest] {
            let verdict = replay_on(twin.clone(), bounds).await;
            assert!(verdict.divergence().is_some_and(Divergence::is_crash), "QEMU {release}: {verdict:?}");
        }

        // The comparison that goes on after an accepted bug in `fsqrt` sees the same changes.
        let accepted = with_bugs(&qemu, dir.join("accepted"), &[WRONG_FSQRT]);
        assert!(!replay_on(accepted.clone(), &whole).await.is_match(), "QEMU {release}");
        assert_eq!(replay_on(accepted, &rest).await.divergence(), None, "QEMU {release}");
        for (number, (bug, expected)) in [
            (Bug::Skips("qemu_send_packet"), "packet of 60 bytes to network n"),
            (
                Bug::Calls("blk_aio_pwritev", "blk_aio_preadv"),
                "write of 65536 bytes at offset 0x200 of disk d",
            ),
            (Bug::Skips("blk_aio_flush"), "flush of disk d"),
            (Bug::Skips("apic_next_timer"), "checkpoint ClockVirtual"),
        ]
        .into_iter()
        .enumerate()
        {
            let verdict =
                replay_on(with_bugs(&qemu, dir.join(number.to_string()), &[WRONG_FSQRT, bug]), &rest).await;
            let at = verdict.divergence().unwrap_or_else(|| panic!("QEMU {release} matches with {bug:?}"));
            assert!(at.expected.what.contains(expected), "QEMU {release}, {bug:?}: {at}");
        }
    }
}

/// Returns the span of a [`PC_DEVICES`] recording from a temporary snapshot between its `fsqrt` and its first disk write.
async fn rest_after_fsqrt(recording: &Recording) -> v1::SpanBounds {
    let is_write = |event: &Event| matches!(Output::from_event(&event.body), Some(Output::Action(action)) if action.place() == "disk d");
    let icount = events(recording).await.into_iter().find(is_write).unwrap().icount - 20;
    let saved =
        recording.backend().snapshot(recording, v1::SpanBounds::default(), icount, Control::default());
    let saved = saved.await.unwrap().unwrap();
    assert_eq!(saved.row.icount, icount);
    recording.context.store.put_blocks(recording.manifest.id, saved.blocks).await.unwrap();
    v1::SpanBounds {
        snapshot_root: saved.row.root,
        from_icount: icount,
        from_event: saved.row.event,
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn no_change_matches_on_the_builtin_machine() {
    let workspace = Workspace::new(vec![]).await;
    for (ending, options) in [("DEVICE", ""), ("HTIF", ""), ("IDLE", "--until PASS")] {
        let Some(recording) = workspace.record(&RISCV, ending, options, None).await else { return };
        let same = workspace.replay_with(&recording, RISCV.knobs, Knob::Unused).await;
        assert_eq!((same.divergence(), same.not_compared().next()), (None, None), "{ending}");
        for knob in knobs(&RISCV, ending) {
            let verdict = workspace.replay_with(&recording, RISCV.knobs, knob).await;
            assert!(!verdict.is_match(), "{ending} matches with another {knob:?}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn recording_without_its_output_says_so_and_still_checks_a_candidate() {
    let qemu = qemu_path("arm");
    let workspace = Workspace::new(vec![qemu.clone().into()]).await;
    // The file must not overwrite the knobs that the candidates set.
    std::fs::write(workspace.dir.path().join("knobs"), "KNOBS").unwrap();
    let Some(recording) = workspace.record(&CORTEX_M, "SEMIHOSTING", "", Some(&qemu)).await else { return };
    // Releases before 0.8.0 logged the same events, but no output.
    let mut old = events(&recording).await;
    old.retain(|event| !is_output(event));
    let id = copy(&recording.context.store, &recording.row, "old", &old, |event| event).await;

    let words = "not compared: exit code, final state, output";
    let report = workspace.heddle("replay old -o json --junit report.xml").expect(0).json();
    assert_eq!(report["reason"], words);
    assert_eq!(report["not_compared"], serde_json::json!(["exit code", "final state", "output"]));
    let url = format!("{}/api/recordings/{id}/history", workspace.processes.client.file.coordinator);
    let (_, page) = heddle_tests::page(&url, None).await;
    for text in [
        std::fs::read_to_string(workspace.dir.path().join("report.xml")).unwrap(),
        workspace.heddle("replay old").expect(0).out,
        workspace.heddle("replay old --console").expect(0).err,
        workspace.heddle("replay -l name=old").expect(0).out,
        page,
    ] {
        assert!(text.contains(words), "{text}");
    }

    // Each candidate is another build, behind a script that sets one knob.
    for (knob, code, expected) in
        [(Knob::Unused, 0, DEVICES), (Knob::Output, 3, "PBSS"), (Knob::ExitCode, 3, "exit code 6")]
    {
        let loader = format!("-device loader,addr={},data=1,data-len=1", 0x2000_0005 + knob as usize);
        let script = format!(
            r#"mkdir -p {knob:?}/real; cd {knob:?}; cp {qemu} real; printf {knob:?} >> real/qemu-system-arm
            printf '#!/bin/sh\nexec %s/real/qemu-system-arm "$@" {loader}\n' "$PWD" > qemu-system-arm; chmod +x qemu-system-arm"#
        );
        run(Command::new("sh").args(["-ec", &script]).current_dir(&workspace.dir), b"").expect(0);
        let program = workspace.dir.path().join(format!("{knob:?}/qemu-system-arm"));
        let name = offered(std::slice::from_ref(&program)).0.remove(0).name;
        let line =
            format!("replay old --console --against {name} --qemu {qemu} --qemu {}", program.display());
        let verdict = workspace.heddle(&line).expect(code).err;
        assert!(verdict.contains(expected) && !verdict.contains(", output"), "{verdict}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn spans_keep_the_float_flags_and_compare_the_ending() {
    let qemu = qemu_path("x86_64");
    let workspace = Workspace::new(vec![qemu.clone().into()]).await;
    std::fs::write(workspace.dir.path().join("knobs"), b"KNOBS\0\0\0\0\x01").unwrap();
    for ending in ["DEVICE", "RESET"] {
        let Some(recording) = workspace.record(&X86, ending, "", Some(&qemu)).await else { return };
        let id = recording.manifest.id;
        workspace.heddle(&format!("index {id} --snapshots 1")).expect(0);
        let [whole, parts] = [1, 2]
            .map(|spans| workspace.heddle(&format!("replay {id} --spans {spans} -o json")).expect(0).json());
        assert!(parts["spans"][1]["from"].as_u64() > Some(10), "{parts}");
        assert!(parts["digest"].is_string(), "{parts}");
        assert_eq!([&parts["digest"], &parts["reason"]], [&whole["digest"], &whole["reason"]]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hunt_reports_a_replaced_string_that_only_semihosting_reads() {
    let qemu = qemu_path("riscv64");
    let workspace = Workspace::new(vec![qemu.clone().into()]).await;
    let source = ".option norvc; .macro call number, block; li a0, \\number; la a1, \\block; slli zero, zero, 0x1f; ebreak
        srai zero, zero, 7; .endm; .globl _start; _start: call 4, text; call 0xe, remove
        call 1, open; call 1, open; call 5, write; call 0x18, code
        text: .asciz \"PASS\"; code: .dword 0x20026; .ascii \"CODE\"; .word 0; remove: .dword name, 4; open: .dword name, 4, 4
        .ascii \"FILE\"; write: .dword 1, text, 4; name: .asciz \"NAME\"\n";
    let guest = Guest { source, ..RISCV };
    let Some(recording) = workspace.record(&guest, "NONE", "", Some(&qemu)).await else { return };
    for (word, offset, expected) in [
        (b"PASS", 0, "console output"),
        (b"CODE", 0, "exit code 68"),
        (b"NAME", 0, "remove OAME"),
        (b"FILE", 4, "another port or file"),
    ] {
        let mut bytes = std::fs::read(workspace.dir.path().join("guest")).unwrap();
        let at = bytes.windows(4).position(|text| text == word).unwrap();
        bytes[at + offset] += 1;
        std::fs::write(workspace.dir.path().join("changed"), bytes).unwrap();
        let report =
            workspace.heddle(&format!("hunt {} --with kernel=changed", recording.manifest.id)).expect(3).out;
        assert!(report.contains(expected), "{report}");
    }
}
