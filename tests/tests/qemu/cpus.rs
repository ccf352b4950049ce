//! Tests the ways to record several CPUs. `answers/cpus.rs` checks the answers about such a recording.

use heddle_tests::{CommandOutput, Embedded, is_full, qemu_path, root, run};
use std::path::PathBuf;
use tempfile::TempDir;

/// A PC without a guest, whose firmware counts the CPUs in the file `log`.
const PC: &str =
    "qemu-system-x86_64 -m 16 -nodefaults -display none -debugcon file:log -global isa-debugcon.iobase=0x402";

struct Site {
    embedded: Embedded,
    dir: TempDir,
    qemu: PathBuf,
}

impl Site {
    fn new() -> Site {
        Site {
            embedded: Embedded::default(),
            dir: TempDir::new().unwrap(),
            qemu: "qemu-system-x86_64".into(),
        }
    }

    /// Returns a site for the installed QEMU, and with `--full` also for the later versions.
    fn for_each_version() -> impl Iterator<Item = Site> {
        let later = ["qemu10", "qemu11"].into_iter().filter(|_| is_full());
        let later = later.map(|name| Site {
            qemu: root().join(format!("target/{name}/qemu-system-x86_64")),
            ..Site::new()
        });
        [Site::new()].into_iter().chain(later)
    }

    /// Runs `heddle` with the words of `line`, followed by `last` if that is not empty.
    fn heddle(&self, line: &str, last: &str) -> CommandOutput {
        let mut command = self.embedded.command_with_qemu(&self.qemu);
        command.current_dir(&self.dir).env("XDG_STATE_HOME", self.dir.path()).args(line.split_whitespace());
        run(command.args((!last.is_empty()).then_some(last)), b"")
    }

    /// Returns the number of CPUs that the firmware has found in each of its runs.
    fn found_cpus(&self) -> Vec<u32> {
        let log = std::fs::read_to_string(self.dir.path().join("log")).unwrap();
        log.lines()
            .filter_map(|line| line.strip_prefix("Found ")?.split_once(" cpu(s)")?.0.parse().ok())
            .collect()
    }

    /// Runs the firmware `runs` times under `heddle exec`, with a reset in between.
    fn exec(&self, options: &str, smp: &str, runs: u32) -> CommandOutput {
        let script = format!(
            r#"rm -f log; for n in $(seq {runs}); do
                until [ "$(grep -sc 'No bootable device' log)" = $n ]; do sleep 0.02; done
                if [ $n = {runs} ]; then echo quit; else echo system_reset; fi
            done | {PC} -monitor stdio -smp {smp}"#
        );
        self.heddle(&format!("exec {options} -- sh -c"), &script).expect(0)
    }
}

#[test]
fn exec_reduces_the_cpus_only_on_request() {
    let site = Site::new();
    for (option, smp, found, note) in [
        ("--strict --verify", "3", 3, "verified 1 recording"),
        ("--strict --verify --smp=1", "3", 1, "-smp 3: replaced by -smp 1, because of --smp=1"),
        ("--strict --verify --smp", "12", 8, "because of --smp=8"),
        (
            "",
            "12",
            12,
            "left to plain QEMU: -smp 12 cannot be recorded: heddle records at most 8 CPUs; pass --smp=8",
        ),
    ] {
        let summary = site.exec(option, smp, 1).err;
        assert!(summary.contains(note), "{summary}");
        assert_eq!(site.found_cpus(), [found]);
    }
    assert!(site.heddle("exec --smp 4 -- true", "").expect(2).err.contains("equals sign"));
}

#[test]
fn resets_of_several_cpus_replay() {
    for site in Site::for_each_version() {
        site.exec("--strict --verify", "sockets=2,cores=2", 4);
        assert_eq!(site.found_cpus(), [4; 4]);
        assert_eq!(site.heddle("get recording guest -o json", "").expect(0).json()["harts"], 4);
        assert!(site.heddle("events guest", "").expect(0).out.contains("vcpu      switch to CPU 3"));
    }
}

#[test]
fn qemu_that_cannot_record_several_cpus_runs_them_unrecorded() {
    let site = Site::new();
    let checks = site.heddle("doctor -o json", &qemu_path("x86_64")).expect(0).json();
    let check = checks.as_array().unwrap().iter().find(|check| check["check"] == "smp").unwrap();
    assert_eq!(check["state"], "ok", "{check}");
    let results = site.dir.path().join("heddle/doctor").join(check["build"].as_str().unwrap());
    std::fs::write(results, "smp the replay has stalled").unwrap();
    let summary = site.exec("", "2", 1).err;
    assert!(
        summary.contains("left to plain QEMU") && summary.contains("the replay has stalled"),
        "{summary}"
    );
    assert_eq!(site.found_cpus(), [2]);

    let refused = site.heddle("record qemu -- qemu-system-i386 -smp 2", "").expect(2);
    assert!(refused.err.contains("only for x86_64, Arm and RISC-V"), "{}", refused.err);
}

#[test]
fn linux_replays_whole_and_in_spans() {
    let guests = root().join("target/guests");
    let guests = guests.display();
    let record = format!(
        "record qemu --name linux --smp 2 --snapshot-every 150M -- qemu-system-x86_64 -m 128 -vga none -nographic -nic none \
         -no-reboot -icount shift=5 -kernel {guests}/vmlinuz -initrd {guests}/initrd -append"
    );
    let kernel_options = "console=ttyS0 panic=-1 cryptomgr.notests lpj=4000000 noline rounds=2 \
        initcall_blacklist=trace_eval_init,tracer_init_tracefs,load_system_certificate_list,inet6_init";
    for site in Site::for_each_version() {
        let console = site.heddle(&record, kernel_options).expect(0).out;
        assert!(
            console.contains("Brought up 1 node, 2 CPUs") && console.contains("guest: done"),
            "{console}"
        );
        site.heddle("replay linux", "").expect(0);
        let report = site.heddle("replay linux --spans 3 -o json", "").expect(0).json();
        let spans = report["spans"].as_array().unwrap();
        assert!(spans.len() == 3 && spans[1..].iter().all(|span| span["from"] != 0), "{report}");
    }
}
