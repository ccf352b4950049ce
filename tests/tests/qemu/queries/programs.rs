//! Checks processes, programs and dumps of Linux against what the guest prints about itself. Addresses are randomized.

mod hangs;

use super::{backtrace, cost, gdb_on_dump, hits, number};
use heddle_tests::{CommandOutput, Embedded, QUICK_BOOT, is_installed, root, run, skip};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::process::Command;
use tempfile::TempDir;

/// Builds the programs with the tools whose prefix is `$1`, and appends stripped copies to the initramfs in `$0`.
const BUILD_INITRD: &str = r#"set -e; mkdir root
loader=$(basename "$(dirname "$($1gcc -print-file-name=libc.so.6)")"/ld-linux-*.so.?)
build="$1gcc -g -fno-stack-protector program.c -Wl,-rpath,/,--dynamic-linker=/$loader"
$build -DLIBRARY -shared -fPIC -o libentry.so
$build -DSALT=0 -fPIE -pie -L. -lentry -o movable
$build -DSALT=5 -no-pie -L. -lentry -o fixed
$build -DSALT=6 -no-pie -L. -lentry -o stranger
$1gcc -g hang.c -Wl,-rpath,/,--dynamic-linker=/$loader -o hang
for file in libentry.so movable fixed stranger hang; do $1strip $file -o root/$file; done
for file in libc.so.6 $loader; do cp "$($1gcc -print-file-name=$file)" root; done
printf '%s\n' '#!/bin/busybox sh' '/bin/busybox --install -s /bin; mount -t proc proc /proc' 'sleep 99 &' \
    '/movable 1; /movable 2; /movable 3; /stranger 4; /fixed 5; /movable 6; ulimit -s 512; /movable 7' \
    '/movable 8; /movable 9; /movable 10' \
    'ps -o pid,comm > /ps; sed "s/^/@ps /" /ps' /hang 'poweroff -f' > root/start
chmod +x root/start; (cat "$0"; cd root; find . | cpio --quiet -o -H newc) > initrd"#;
const SOURCE: &str = include_str!("program.c");
const QEMU: &str = "-nographic -no-reboot -nic none -initrd initrd";
const APPEND: &str = "quiet rdinit=/start";

/// The recording `boot`, with the symbols of all programs but `stranger`.
struct Boot {
    dir: TempDir,
    embedded: Embedded,
    console: String,
}

impl Boot {
    /// `machine` ends with the option that takes `append`. In it, `guest` is the directory with the kernel.
    fn record(tools: &str, guest: &str, machine: &str, append: &str) -> Option<Boot> {
        if !is_installed(&format!("{tools}gcc")) {
            skip(format!("{tools}gcc is not installed"));
            return None;
        }
        let dir = TempDir::new().unwrap();
        std::os::unix::fs::symlink(root().join("target").join(guest), dir.path().join("guest")).unwrap();
        std::fs::write(dir.path().join("program.c"), SOURCE).unwrap();
        std::fs::write(dir.path().join("hang.c"), hangs::SOURCE).unwrap();
        run(Command::new("sh").args(["-c", BUILD_INITRD, "guest/initrd", tools]).current_dir(&dir), b"")
            .expect(0);
        let embedded = Embedded::default();
        let (emulator, machine) = machine.split_once(' ').unwrap();
        let line = format!(
            "record {emulator} --name boot --snapshot-every 100000000 \
             --symbols movable --symbols libentry.so --symbols fixed --symbols hang {machine}"
        );
        let mut record = embedded.command();
        record.current_dir(&dir).args(line.split(' ')).arg(format!("{APPEND} {QUICK_BOOT} {append}"));
        let console = run(&mut record, b"").expect(0).out;
        Some(Boot { dir, embedded, console })
    }

    fn on_x86_64(options: &str, append: &str) -> Option<Boot> {
        let machine = format!(
            "qemu -- qemu-system-x86_64 -m 128 -vga none {QEMU} {options} -kernel guest/vmlinuz -append"
        );
        Boot::record("x86_64-linux-gnu-", "guests", &machine, &format!("console=ttyS0 {append}"))
    }

    fn heddle(&self, line: &str) -> CommandOutput {
        run(self.embedded.command().current_dir(&self.dir).args(line.split(' ')).args(["-o", "json"]), b"")
    }

    fn query(&self, question: &str) -> Vec<Value> {
        hits(self.heddle(&format!("query boot {question} --after end-100M")))
    }

    /// Runs a script of drgn on a dump of a position, and returns its output.
    fn drgn(&self, at: &str, script: &str) -> String {
        self.heddle(&format!("dump boot --at {at} --to core")).expect(0);
        let mut drgn = Command::new(root().join("target/venv/bin/drgn"));
        drgn.args(["--no-default-symbols", "-c", "core", "-s", "guest/vmlinux", "-e", script]);
        run(drgn.current_dir(&self.dir), b"").expect(0).out
    }

    /// Returns the words of the console lines that start with `mark`.
    fn printed(&self, mark: &str) -> Vec<Vec<&str>> {
        self.console
            .lines()
            .filter_map(|line| Some(line.split_once(mark)?.1.split_whitespace().collect()))
            .collect()
    }

    /// Checks the crashes of the rounds 2 and 6 to 10. Returns the icount of the first.
    fn check_crashes(&self, pids: &[u32]) -> u64 {
        let output = self.heddle("query boot calls do_coredump --backtrace --after end-100M");
        assert!(!output.err.contains("no symbol file"), "{}", output.err);
        let crashes = hits(output);
        assert_eq!(Vec::from_iter(crashes.iter().map(|hit| number(&hit["values"]["pid"]) as u32)), pids);
        let [null, wild, deep, text, zeros, trap] = &crashes[..] else { panic!("{crashes:?}") };
        assert!(backtrace(null).windows(2).any(|pair| pair == ["add_entry", "main"]), "{null}");
        assert!(null["backtrace"].to_string().contains(r#""module":"libc.so.6""#), "{null}");
        assert!(backtrace(deep).ends_with(&["recurse"; 20]), "{deep}");
        for crash in [wild, trap] {
            let is_main = |frame: &Value| frame["function"] == "main" && frame["guessed"].is_null();
            assert!(crash["backtrace"].as_array().unwrap().iter().any(is_main), "{crash}");
        }
        assert!([null, wild, deep, trap].iter().all(|crash| crash["find_writer"].is_null()), "{crashes:?}");
        let follow =
            |hit: &Value| hits(self.heddle(hit["find_writer"].as_str()?.strip_prefix("heddle ")?)).pop();
        for crash in [text, zeros] {
            let next = follow(crash).unwrap_or_else(|| panic!("{crash}"));
            let write = if next["kind"] == "read" { follow(&next).unwrap() } else { next };
            assert_eq!([&write["kind"], &write["function"]], ["write", "smash"]);
        }
        number(&null["icount"])
    }

    fn check(&self) {
        let runs = self.printed("@run ");
        assert!(runs[0][1] != runs[1][1] && runs[3][1..] == runs[4][1..], "{}", self.console);
        let pid = |run: usize| runs[run][0].parse::<u32>().unwrap();
        let pids =
            |hits: &[Value]| Vec::from_iter(hits.iter().map(|hit| number(&hit["values"]["pid"]) as u32));
        let attached = [0, 1, 2, 4];
        let calls = self.query("calls choose --print pid,round,&chosen_entry");
        assert_eq!(pids(&calls), attached.map(pid));
        for (call, run) in calls.iter().zip(attached) {
            assert_eq!(
                call["values"],
                json!({"pid": pid(run), "round": run + 1, "&chosen_entry": runs[run][2]})
            );
            assert_eq!([&call["pc"], &call["caller"]["function"]], [runs[run][1], "main"]);
        }
        let line = SOURCE.lines().position(|line| line.contains("total +=")).unwrap() + 1;
        let reached = self.query(&format!("line program.c:{line} --if *entry>3 --if *entry==libentry_round"));
        assert_eq!(pids(&reached), [3, 4].map(pid));
        let exits = self.query("syscalls exit_group --process movable --print libentry_total");
        assert_eq!(Vec::from_iter(exits.iter().map(|hit| &hit["values"]["libentry_total"])), [1, 3]);

        let crash = self.check_crashes(&[pid(1), pid(4) + 1, pid(4) + 2, pid(4) + 3, pid(4) + 4, pid(4) + 5]);
        let other_build =
            self.heddle(&format!("query boot writes {}:8 --process stranger --last --backtrace", runs[3][2]));
        assert!(
            other_build.err.contains("no symbol file matches the code of stranger"),
            "{}",
            other_build.err
        );
        assert_eq!(hits(other_build)[0]["backtrace"][0]["module"], "stranger");
        let fault = &self.query(&format!("traps --exceptions --process {}", pid(1)));
        let fault = fault.iter().rfind(|hit| hit["function"] == "add_entry").unwrap();
        assert_eq!(fault["line"], line);
        let at = number(&fault["icount"]);
        let state = self.heddle(&format!("state boot --at {}", at - 1)).expect(0).json();
        assert_eq!(backtrace(&state)[..2], ["add_entry", "main"]);
        assert_eq!([&state["task"]["name"], &state["task"]["pid"]], [&json!("movable"), &json!(pid(1))]);
        let writes = self.query("writes libentry_total --if libentry_total>0");
        assert_eq!(pids(&writes), [pid(0), pid(2), pid(3) + 1, pid(3), pid(4)]);
        let at_exit = format!("state boot --at {} --memory libentry_total", exits[1]["icount"]);
        assert_eq!(self.heddle(&at_exit).expect(0).json()["memory"]["bytes"], "03000000");
        let printed =
            self.heddle(&format!("state boot --at {} --print libentry_total,pid", exits[1]["icount"]));
        assert_eq!(printed.expect(0).json()["values"], json!({"libentry_total": 3, "pid": pid(2)}));
        let printed = self.heddle(&format!("state boot --at {} --print *entry", reached[0]["icount"]));
        assert_eq!(printed.expect(0).json()["values"]["*entry"], 4);

        let dump = self.heddle(&format!("dump boot --at {crash} --to core")).expect(0).json();
        let arguments = dump["gdb_arguments"].to_string();
        assert!(arguments.contains("movable") && !arguments.contains("fixed"), "{arguments}");
        let gdb = gdb_on_dump(&dump, self.dir.path(), &["p entry", "up", "p round", "x/i schedule"]);
        for expected in ["$1 = (int *) 0x0\n", "$2 = 2\n", "<schedule>:\t"] {
            assert!(gdb.contains(expected) && !gdb.contains("Cannot access"), "{gdb}");
        }

        let profile = self.heddle("profile boot --process movable --folded stacks").expect(0).json();
        assert_eq!(cost(&profile, "add_entry")["calls"], 3);
        assert_eq!(profile["tasks"], json!([{"task": "movable", "instructions": profile["instructions"]}]));
        let stacks = std::fs::read_to_string(self.dir.path().join("stacks")).unwrap();
        assert!(
            stacks.contains(";main;add_entry ") && stacks.lines().all(|line| line.starts_with("[movable];"))
        );
    }
}

#[test]
fn programs_on_x86_64_with_isolated_page_tables() {
    Boot::on_x86_64("-smp 1", "pti=on").iter().for_each(Boot::check);
}

#[test]
fn programs_on_the_builtin_machine() {
    let machine = "builtin --bios guest/fw_dynamic.bin --kernel guest/Image --initrd initrd --append";
    let Some(boot) = Boot::record("riscv64-linux-gnu-", "guests/riscv", machine, "console=ttyS0") else {
        return;
    };
    boot.check();
    boot.check_hang();
}

#[test]
fn programs_on_aarch64() {
    heddle_tests::only_if_full!();
    run(Command::new(root().join("tests/foreign-guests")).arg("arm64"), b"").expect(0);
    let machine = format!(
        "qemu -- qemu-system-aarch64 -M virt -cpu cortex-a76 -m 256 {QEMU} -kernel guest/kernel -append"
    );
    let Some(boot) = Boot::record("aarch64-linux-gnu-", "guests/arm64", &machine, "kpti=1") else { return };
    boot.check();
    boot.check_hang();
}

#[test]
fn tasks_agree_with_ps_and_with_drgn_on_a_dump() {
    const LIST: &str = "for task in for_each_task(): print(task.pid.value_(), task.comm.string_().decode())";
    heddle_tests::only_if_full!();
    let Some(boot) = Boot::on_x86_64("-smp 2", "pti=on") else { return };
    let at = &boot.query("syscalls exit_group --process ps")[0]["icount"];
    let listed = boot.drgn(&at.to_string(), LIST);
    // /proc adds the latest work to the name of a kworker.
    let task = |pid: &str, name: &str| format!("{pid} {}", name.split(['-', '+']).next().unwrap());
    let listed = BTreeSet::from_iter(
        listed.lines().filter_map(|line| line.split_once(' ')).map(|(pid, name)| task(pid, name)),
    );
    assert!(listed.len() > 20);
    assert_eq!(listed, boot.printed("@ps ")[1..].iter().map(|words| task(words[0], words[1])).collect());
    boot.check_hang();
    boot.check_backtraces();
}
