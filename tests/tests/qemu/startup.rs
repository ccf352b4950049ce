//! Tests how Heddle finds QEMU and its firmware, and that a command runs only the QEMU that it needs.

use heddle_node::qemu::install::discovery::find;
use heddle_node::qemu::record::{MissingFile, PlanOptions, plan};
use heddle_qemu::command::PlanMode;
use heddle_tests::{Child, CommandOutput, Embedded, multiboot, qemu_path, run};
use std::io::Write;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tempfile::TempDir;

const X86: &str = "qemu-system-x86_64";
/// The options of a small PC whose guest can set QEMU's exit code.
const PC: &str = "-m 16 -nodefaults -display none -device isa-debug-exit,iobase=0xf4,iosize=4";

/// An embedded cluster with its own cache, whose `PATH` has only the directories `first` and `bin`.
struct Host {
    dir: TempDir,
    cluster: Embedded,
}

impl Host {
    fn new() -> Host {
        let host = Host { dir: TempDir::new().unwrap(), cluster: Embedded::default() };
        for dir in ["first", "bin", "roms", "work"] {
            std::fs::create_dir(host.path(dir)).unwrap();
        }
        host
    }

    fn with_qemu() -> Host {
        let host = Host::new();
        symlink(qemu_path("x86_64"), host.path("bin").join(X86)).unwrap();
        host
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn script(&self, name: &str, body: &str) -> PathBuf {
        let path = self.path(name);
        std::fs::write(&path, format!("#!/bin/sh\n{body}\n")).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        path
    }

    /// Writes a BIOS of `bytes` bytes that makes QEMU exit with the odd `code`.
    fn bios(&self, name: &str, bytes: usize, code: u8) {
        let mut image = vec![0; bytes];
        // The reset vector has `mov al, code / 2; out 0xf4, al; hlt`.
        image[bytes - 16..][..5].copy_from_slice(&[0xb0, code / 2, 0xe6, 0xf4, 0xf4]);
        std::fs::write(self.path(name), image).unwrap();
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.cluster.command();
        command.env("PATH", std::env::join_paths([self.path("first"), self.path("bin")]).unwrap());
        command.env("XDG_CACHE_HOME", self.path("cache")).current_dir(self.path("work"));
        command.args(line.split_whitespace());
        command
    }

    fn heddle(&self, line: &str) -> CommandOutput {
        run(&mut self.command(line), b"")
    }

    /// Records a guest whose BIOS exits with 33.
    fn record(&self, name: &str, qemu: &str) {
        self.bios("work/exit.bin", 64 << 10, 33);
        self.heddle(&format!("record qemu --name {name} -- {qemu} {PC} -bios exit.bin")).expect(33);
    }

    /// Returns the QEMU builds that `get nodes` lists.
    fn offered(&self) -> Vec<String> {
        let nodes = self.heddle("get nodes -o json").expect(0).json();
        let builds = nodes[0]["builds"].as_array().unwrap().iter().map(|build| build.as_str().unwrap());
        builds.filter(|build| build.starts_with("qemu-")).map(Into::into).collect()
    }
}

#[test]
fn embedded_cluster_probes_only_the_needed_qemu() {
    let host = Host::with_qemu();
    let marker = host.path("probed");
    host.script("bin/qemu-system-arm", &format!(": > {}", marker.display()));
    host.heddle("get recordings").expect(0);
    assert!(!host.path("cache").exists(), "starting the cluster probed a QEMU");
    host.record("guest", X86);
    std::fs::remove_dir_all(host.path("cache")).unwrap();
    host.heddle("replay guest").expect(0);
    assert!(!marker.exists(), "an unrelated QEMU was probed");
    assert!(matches!(&host.offered()[..], [build] if build.starts_with("qemu-x86_64-")));
    assert!(marker.exists(), "`get nodes` did not probe every QEMU");
}

#[test]
fn joining_process_replays_with_qemu_outside_the_path() {
    let host = Host::new();
    let mut server = Child::spawn(host.command("get recordings --watch").stdout(Stdio::null()));
    while !host.cluster.path().join("heddle.sock").exists() {
        assert!(server.try_wait().is_none(), "the first process has exited");
        std::thread::sleep(std::time::Duration::from_millis(10));
    }
    let before = host.offered();
    host.record("guest", &qemu_path("x86_64"));
    host.heddle("replay guest").expect(0);
    host.heddle(&format!("replay guest --against {}", host.offered()[0])).expect(0);
    let missing = host.heddle("replay guest --against qemu-x86_64-7.0.0-000000000000").expect(6);
    assert!(missing.err.contains("no node offers"), "{}", missing.err);
    server.kill();
    assert!(before.is_empty(), "{before:?}");
}

#[test]
fn stand_ins_are_skipped() {
    let host = Host::with_qemu();
    let marker = host.path("started");
    let stand_in =
        host.script(&format!("first/{X86}"), &format!("# heddle stand-in\n: > {}", marker.display()));
    host.record("by-name", X86);
    host.record("by-path", stand_in.to_str().unwrap());
    assert!(!marker.exists(), "the stand-in was started");

    let answer = "[ \"$HEDDLE_PROBE\" = 1 ] && echo 'heddle stand-in'";
    let wrapper = host.script(&format!("first/{X86}"), answer);
    std::fs::remove_dir_all(host.path("cache")).unwrap();
    assert_eq!(host.offered().len(), 1);
    host.record("behind-wrapper", X86);
    assert_eq!(find(&wrapper).unwrap(), find(Path::new(X86)).unwrap());
}

#[test]
fn wrapper_that_chooses_from_its_environment_is_probed_again() {
    let host = Host::new();
    let wrapper = host.script("wrapper", &format!("exec {} -L \"$ROMS\" \"$@\"", qemu_path("x86_64")));
    for (roms, code) in [("roms", 33), ("first", 35)] {
        host.bios(&format!("{roms}/own.bin"), 64 << 10, code);
        let mut record = host.command(&format!("record qemu -- {} {PC} -bios own.bin", wrapper.display()));
        run(record.env("ROMS", host.path(roms)), b"").expect(code.into());
    }
}

#[test]
fn firmware_from_a_given_directory_is_stored() {
    let host = Host::with_qemu();
    // The second recording reuses the list of firmware files, but must store the new contents.
    for (name, bytes, code) in [("small", 64 << 10, 33), ("large", 5 << 20, 35)] {
        host.bios("roms/bios-256k.bin", bytes, code);
        host.heddle(&format!("record qemu --name {name} -- {X86} {PC} -L ../roms")).expect(code.into());
    }
    std::fs::remove_dir_all(host.path("roms")).unwrap();
    host.heddle("replay small").expect(0);
    host.heddle("replay large").expect(0);
    host.heddle("rerun small --timeout 60").expect(0);
}

#[test]
fn firmware_is_watched_if_qemu_cannot_trace() {
    let host = Host::new();
    // A later `-D` sends the trace elsewhere, so that QEMU appears to have no trace backend.
    let wrapper = host.script("wrapper", &format!("exec {} \"$@\" -D /dev/null", qemu_path("x86_64")));
    host.bios("roms/bios-256k.bin", 5 << 20, 33);
    host.heddle(&format!("record qemu --name guest -- {} {PC} -L ../roms", wrapper.display())).expect(33);
    std::fs::remove_dir_all(host.path("roms")).unwrap();
    host.heddle("replay guest").expect(0);
}

#[test]
fn firmware_is_searched_in_the_order_of_qemu() {
    let host = Host::with_qemu();
    let record = |options: &str| host.heddle(&format!("record qemu -- {X86} {PC} -L ../roms {options}"));
    host.bios("roms/qboot.rom", 64 << 10, 33);
    record("-bios qboot.rom").expect(33);
    host.bios("work/qboot.rom", 64 << 10, 35);
    record("-bios qboot.rom -option-rom pvh.bin -device VGA,romfile=vgabios-cirrus.bin").expect(35);
    host.bios("work/bios-256k.bin", 64 << 10, 37);
    record("").expect(37);
}

#[test]
fn kernel_format_selects_the_stored_option_rom() {
    let host = Host::with_qemu();
    multiboot(&host.path("work"), ".long 0x1badb002,0,-0x1badb002\n.globl _start\n_start: hlt\n");
    let mut linux = vec![0; 8192];
    linux[0x202..0x208].copy_from_slice(b"HdrS\x0f\x02");
    std::fs::write(host.path("work/linux"), linux).unwrap();
    host.bios("work/exit.bin", 64 << 10, 33);
    for (kernel, rom) in [("k.elf", "multiboot_dma.bin"), ("linux", "linuxboot_dma.bin")] {
        host.heddle(&format!("record qemu --name {kernel} -- {X86} {PC} -bios exit.bin -kernel {kernel}"))
            .expect(33);
        let described = host.heddle(&format!("describe recording {kernel} -o json")).expect(0).out;
        assert!(described.contains(rom), "{described}");
    }
}

#[test]
fn similar_machine_starts_qemu_only_once() {
    let host = Host::with_qemu();
    host.record("first", X86);
    let entries = || {
        let dirs = ["cache/heddle/qemu-builds", "cache/heddle/qemu-firmware"];
        let files = dirs.iter().flat_map(|dir| std::fs::read_dir(host.path(dir)).unwrap());
        files.map(|file| file.unwrap().metadata().unwrap().modified().unwrap()).collect::<Vec<_>>()
    };
    let before = entries();
    host.bios("work/other.bin", 128 << 10, 35);
    host.heddle(&format!("record qemu -- {X86} {PC} -bios other.bin")).expect(35);
    // Every probe and every trial run writes a cache entry.
    assert_eq!((before.len(), entries()), (2, before));
}

#[test]
fn changed_executable_gets_a_new_name() {
    let host = Host::new();
    let program = host.path("bin").join(X86);
    std::fs::copy(qemu_path("x86_64"), &program).unwrap();
    let before = host.offered();
    std::fs::File::options().append(true).open(&program).unwrap().write_all(b"rebuilt").unwrap();
    let after = host.offered();
    assert!(before.len() == 1 && after.len() == 1 && before != after, "{before:?} {after:?}");
}

#[test]
fn unwritable_cache_is_skipped() {
    let host = Host::with_qemu();
    std::fs::write(host.path("cache"), "not a directory").unwrap();
    host.record("guest", X86);
    host.heddle("replay guest").expect(0);
}

#[test]
fn missing_input_has_its_own_error_type() {
    for option in ["-kernel", "-bios", "-hda"] {
        let line = [X86, option, "no-such-file"].map(String::from);
        let error = plan(&line, PlanOptions { mode: PlanMode::StandIn, ..Default::default() }).err().unwrap();
        assert_eq!(error.downcast::<MissingFile>().unwrap().path, Path::new("no-such-file"));
    }
}
