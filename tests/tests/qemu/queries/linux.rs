//! Asks questions about a boot of Debian's Linux, whose only symbols are those that the kernel keeps in memory.

use super::{assert_close, assert_kaslr_on_pc, backtrace, cost, hits, number};
use heddle_tests::gdb::{Session, values};
use heddle_tests::{CommandOutput, Processes, qemu_path, root, run, seed};
use rand::rngs::ChaCha8Rng;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use std::ops::Range;
use std::path::PathBuf;
use std::process::Command;

const PC: &str = "-M pc -m 256 -kernel vmlinuz -initrd initrd -append console=ttyS0";
/// Linux starts that count five minutes before its low 32 bits overflow. Debian's kernels tick 250 times per second.
const INITIAL_JIFFIES: u64 = (1 << 32) - 300 * 250;

/// A cluster with the recording `linux`.
struct Boot {
    p: Processes,
    qemu: PathBuf,
    instructions: u64,
    snapshots: Vec<u64>,
}

impl Boot {
    /// Records the guest in `target/GUEST_DIR` until its init program waits for input.
    async fn record(qemu: PathBuf, guest_dir: &str, machine: &str) -> Boot {
        let p = Processes::with_qemu(1, 60_000, vec![qemu.clone()]).await;
        let dir = tempfile::tempdir().unwrap();
        let disk = dir.path().join("disk.img");
        std::fs::File::create(&disk).unwrap().set_len(16 << 20).unwrap();
        let mut record = p.command();
        record.current_dir(root().join("target").join(guest_dir));
        record.args(["record", "qemu", "--name", "linux", "--snapshot-every", "100000000"]);
        record.args(["--until", "type a line", "--"]).arg(&qemu).args(machine.split(' '));
        record.args(["-nographic", "-no-reboot", "-nic", "none", "-drive"]);
        record.arg(format!("file={},format=raw,if=virtio", disk.display()));
        tokio::task::block_in_place(|| run(&mut record, b"")).expect(0);
        let row = p.row("linux").await.unwrap();
        let snapshots = row.snapshots.iter().map(|snapshot| snapshot.icount).collect();
        Boot { p, qemu, instructions: row.committed_icount, snapshots }
    }

    /// Returns a `heddle` command that finds the recording's QEMU.
    fn command(&self) -> Command {
        let mut command = self.p.command();
        let first = self.qemu.parent().unwrap();
        command.env("PATH", format!("{}:{}", first.display(), std::env::var("PATH").unwrap()));
        command
    }

    fn heddle(&self, line: &str) -> CommandOutput {
        run(self.command().args(line.split(' ')).args(["-o", "json"]), b"")
    }

    /// Asks a question that has exactly one hit.
    fn hit(&self, question: &str) -> Value {
        let [hit] = <[Value; 1]>::try_from(hits(self.heddle(&format!("query linux {question}")))).unwrap();
        hit
    }

    /// Runs the checks that apply to every architecture. They share the recording, because a boot is expensive.
    /// `jiffies` is the address of `jiffies_64`.
    fn check(&self, jiffies: u64) {
        self.check_profile();
        let start = self.check_names();
        // From the first tick until the kernel starts init. Later, a user program's page table may hide the variable.
        let tick = number(&self.hit(&format!("writes {jiffies:#x}:8 --first --after {start}"))["icount"]);
        let end = number(&self.hit("calls free_initmem --last")["icount"]);
        self.check_writes_against_gdb(jiffies, tick + 2..end);
    }

    fn check_profile(&self) {
        let profile = self.heddle("profile linux").expect(0).json();
        assert_close(number(&profile["instructions"]), self.instructions);
        for function in ["rest_init", "free_initmem"] {
            assert_eq!(cost(&profile, function)["calls"], 1, "{function}");
        }
    }

    /// Checks the names around `rest_init`, with which `start_kernel` ends. Returns the icount of its call.
    fn check_names(&self) -> u64 {
        let call = self.hit("calls rest_init --first");
        assert_eq!(call["function"], "rest_init", "{call}");
        let state = self.heddle("state linux --at rest_init").expect(0).json();
        assert_eq!((&state["icount"], &state["pc"]), (&call["icount"], &call["pc"]));
        let functions = backtrace(&state);
        assert!(
            functions.starts_with(&["rest_init"]) && functions.contains(&"start_kernel"),
            "{functions:?}"
        );
        number(&call["icount"])
    }

    /// Checks that variables have names, and returns the address of `jiffies_64`.
    fn check_variables(&self) -> u64 {
        let state = self.heddle("state linux --at rest_init --memory linux_banner:14").expect(0).json();
        assert_eq!(state["memory"]["bytes"], hex::encode("Linux version "));
        number(&self.hit("writes jiffies_64 --last")["address"])
    }

    /// Returns the address of `jiffies_64` from the code that increments it. Debian's arm64 kernel names no variables.
    fn jiffies_on_arm64(&self) -> u64 {
        let at = self.snapshots.iter().max().unwrap();
        let code = Session::start(self.command(), "linux", *at, &[]).gdb_after(&[], &["x/12i do_timer"]);
        let operand = |instruction: &str, prefix: &str, radix: u32| {
            let line = code.lines().find(|line| line.contains(instruction)).expect(&code);
            let mut digits = line.rsplit(prefix).next().unwrap().split(|c: char| !c.is_digit(radix));
            u64::from_str_radix(digits.next().unwrap(), radix).unwrap()
        };
        operand("\tadrp\t", ", 0x", 16) + operand("\tldr\t", "#", 10)
    }

    /// Checks that a backtrace crosses a timer interrupt, and that a per-CPU variable changes in a switch of tasks.
    fn check_interrupt_and_current_task(&self) {
        let tick = self.hit("calls do_timer --first --after rest_init");
        let state = self.heddle(&format!("state linux --at {}", tick["icount"])).expect(0).json();
        let trap = self.hit(&format!("traps --last --before {}", tick["icount"]));
        let functions = backtrace(&state);
        let handler = functions
            .iter()
            .position(|function| function.starts_with("asm_") && !function.starts_with("asm_call"))
            .expect("an interrupt's stub");
        assert!(!state["backtrace"].to_string().contains("guessed"), "{functions:?}");
        // The last instruction before the interrupt may have left its function.
        let before =
            self.heddle(&format!("state linux --at {}", number(&trap["icount"]) - 1)).expect(0).json();
        let before = backtrace(&before);
        let interrupted = &functions[handler + 1..];
        let is_same = interrupted.iter().take(2).any(|function| trap["function"] == *function);
        assert!(
            is_same || interrupted == &before[1..] || interrupted[1..] == before[1..],
            "{interrupted:?} does not follow {before:?}"
        );
        assert_eq!(self.hit("writes current_task:8 --last")["function"], "__switch_to");
    }

    /// Compares the last write before random icounts with the position at which `reverse-continue` stops.
    fn check_writes_against_gdb(&self, jiffies: u64, icounts: Range<u64>) {
        let mut random = ChaCha8Rng::seed_from_u64(seed());
        for at in std::iter::repeat_with(|| random.random_range(icounts.clone())).take(5) {
            let write = self.hit(&format!("writes {jiffies:#x}:8 --last --before {at}"));
            let watch = format!("watch *(unsigned long *){jiffies:#x}");
            let print = format!("p/x *(unsigned long *){jiffies:#x}");
            let steps = [
                watch.as_str(),
                "reverse-continue",
                "monitor info replay",
                &print,
                "delete",
                "reverse-stepi",
                "p/x $pc",
                &print,
            ];
            let output = Session::start(self.command(), "linux", at, &[]).gdb_after(&[], &steps);
            let stop =
                output.split("instruction count = ").nth(1).and_then(|rest| rest.split_whitespace().next());
            // QEMU stops after the instruction that has written.
            let expected = (number(&write["icount"]) + 1).to_string();
            assert_eq!(stop, Some(expected.as_str()), "before {at}: {write}\n{output}");
            let printed = Vec::from_iter(values(&output).into_iter().map(|value| number(&value.into())));
            let [after, pc, before] = printed[..] else { panic!("before {at}: {output}") };
            assert_eq!((after, pc), (number(&write["value"]), number(&write["pc"])), "before {at}: {output}");
            assert!(INITIAL_JIFFIES <= before && before < after, "before {at}: {output}");
        }
    }
}

async fn check_pc(qemu: PathBuf, kernel: &str) {
    assert!(
        root().join("target/guests/initrd").exists(),
        "the Linux guest is missing: run tests/linux-guest"
    );
    let boot = Boot::record(qemu, "guests", &PC.replace("vmlinuz", kernel)).await;
    tokio::task::block_in_place(|| {
        boot.check(boot.check_variables());
        assert_kaslr_on_pc(|option| boot.heddle(&format!("state linux --at end-1M {option}")));
        boot.check_interrupt_and_current_task();
    });
    boot.p.cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn x86_64_boot_has_names_and_agrees_with_gdb() {
    heddle_tests::only_if_full!();
    check_pc(qemu_path("x86_64").into(), "vmlinuz").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn qemu_10_boot_has_names_and_agrees_with_gdb() {
    heddle_tests::only_if_full!();
    check_pc(root().join("target/qemu10/qemu-system-x86_64"), "vmlinuz").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn oldest_and_newest_kernel_have_names_and_agree_with_gdb() {
    heddle_tests::only_if_full!();
    run(&mut Command::new(root().join("tests/linux-kernels")), b"").expect(0);
    check_pc(qemu_path("x86_64").into(), "oldest/vmlinuz").await;
    check_pc(root().join("target/qemu11/qemu-system-x86_64"), "newest/vmlinuz").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn aarch64_boot_has_names_and_agrees_with_gdb() {
    heddle_tests::only_if_full!();
    run(Command::new(root().join("tests/foreign-guests")).arg("arm64"), b"").expect(0);
    let machine = "-M virt -cpu cortex-a57 -m 512 -kernel kernel -initrd initrd -append console=ttyAMA0";
    let boot = Boot::record(qemu_path("aarch64").into(), "guests/arm64", machine).await;
    tokio::task::block_in_place(|| boot.check(boot.jiffies_on_arm64()));
    boot.p.cluster.stop().await;
}
