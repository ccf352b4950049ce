//! Tests the QEMU of other distributions and of developers, by means of changed copies of Debian's.

use heddle_node::qemu::install::builds::QemuBuild;
use heddle_node::qemu::install::discovery;
use heddle_tests::{CommandOutput, Embedded, qemu_copy, qemu_path, root, run};
use serde_json::Value;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

const GUEST: &str = "-M virt -m 16 -nographic -nic none -kernel tick-arm.elf";
/// The number in the header of the logs of QEMU 7.2, as its code has it.
const LOG_VERSION: [u8; 4] = 0x00e0_200c_u32.to_le_bytes();

/// An embedded cluster that has neither probed nor tested a QEMU yet.
struct Host {
    dir: TempDir,
    cluster: Embedded,
}

impl Host {
    fn new() -> Host {
        Host { dir: TempDir::new().unwrap(), cluster: Embedded::default() }
    }

    /// Copies Debian's QEMU for Arm to a file called `name`, and replaces the first bytes of each pair by the second.
    fn qemu(&self, name: &str, changes: &[(&[u8], &[u8])]) -> String {
        let original = PathBuf::from(qemu_path("arm"));
        let mut elf = std::fs::read(&original).unwrap();
        for (from, to) in changes {
            let places = Vec::from_iter(memchr::memmem::find_iter(&elf, from));
            assert!(!places.is_empty(), "QEMU lacks {}", from.escape_ascii());
            places.into_iter().for_each(|at| elf[at..at + to.len()].copy_from_slice(to));
        }
        let prefix = TempDir::new_in(self.dir.path()).unwrap().keep();
        symlink(original.ancestors().nth(2).unwrap().join("share"), prefix.join("share")).unwrap();
        std::fs::create_dir(prefix.join("bin")).unwrap();
        write_program(&prefix.join("bin").join(name), &elf)
    }

    /// Copies QEMU with another version of six characters.
    fn version(&self, version: &str, changes: &[(&[u8], &[u8])]) -> String {
        let new = format!("QEMU emulator version {version}");
        self.qemu(
            "qemu-system-arm",
            &[&[(&b"QEMU emulator version 7.2."[..], new.as_bytes())], changes].concat(),
        )
    }

    fn heddle(&self, line: &str) -> CommandOutput {
        let mut command = self.cluster.command();
        command.envs(["XDG_CACHE_HOME", "XDG_STATE_HOME"].map(|name| (name, self.dir.path())));
        run(command.current_dir(root().join("replay-engine/guest")).args(line.split(' ')), b"")
    }

    fn record(&self, name: &str, qemu: &str) -> CommandOutput {
        self.heddle(&format!("record qemu --name {name} -- {qemu} {GUEST}"))
    }

    fn build_of(&self, name: &str) -> String {
        self.heddle(&format!("get recording {name} -o json")).expect(0).json()["build"]
            .as_str()
            .unwrap()
            .into()
    }

    /// Returns the name and the text of each check that `heddle doctor` does not pass.
    fn failed_checks(&self, qemu: &str, code: i32) -> Vec<(String, String)> {
        let checks = self.heddle(&format!("doctor -o json {qemu}")).expect(code).json();
        let text = |value: &Value| value.as_str().unwrap().to_string();
        let failed = checks.as_array().unwrap().iter().filter(|check| check["state"] != "ok");
        failed.map(|check| (text(&check["check"]), text(&check["text"]))).collect()
    }
}

fn write_program(path: &Path, bytes: &[u8]) -> String {
    qemu_copy::write_program(path, bytes);
    path.display().to_string()
}

#[test]
fn architecture_does_not_depend_on_the_file_name() {
    let host = Host::new();
    for (number, name) in
        [".qemu-system-arm-wrapped", "qemu-kvm", "qemu-system-x86_64"].into_iter().enumerate()
    {
        host.record(&format!("r{number}"), &host.qemu(name, &[])).expect(0);
        assert!(host.build_of(&format!("r{number}")).starts_with("qemu-arm-7.2."), "{name}");
    }
    host.heddle("replay r1").expect(0);
}

#[test]
fn recording_of_an_unknown_architecture_still_finds_its_build() {
    let host = Host::new();
    let qemu = host.qemu("qemu-kvm", &[(b"Fabrice Bellard", b"a vendor's copy")]);
    let build = QemuBuild::probe(qemu.as_ref()).unwrap();
    let found = discovery::named(&build.name.replace("qemu-arm-", "qemu-unknown-")).unwrap();
    assert_eq!(found.program, Path::new(&qemu));
}

#[test]
fn build_without_seccomp_records_and_replays() {
    let host = Host::new();
    host.record("own", &host.qemu("qemu-system-arm", &[(b"sandbox", b"unknown")])).expect(0);
    host.heddle("replay own").expect(0);
    let file = host.dir.path().join("own.heddle");
    host.heddle(&format!("export own --with-emulator --to {}", file.display())).expect(0);
    let other = Host::new();
    other.heddle(&format!("import {} --trust-emulator", file.display())).expect(0);
    let report = other.heddle("replay own").expect(0);
    assert!(!format!("{}{}", report.out, report.err).contains("substitute"), "{}", report.out);
}

#[test]
fn development_version_records_and_is_a_candidate() {
    let host = Host::new();
    let master = host.version("7.2.50", &[]);
    host.record("released", &qemu_path("arm")).expect(0);
    host.heddle(&format!("replay released --against {master} --bisect")).expect(0);
    host.record("new", &master).expect(0);
    assert!(host.build_of("new").starts_with("qemu-arm-7.2.50-"));
    host.heddle("replay new").expect(0);
}

#[test]
fn later_log_format_works_if_a_trial_recording_replays() {
    let host = Host::new();
    let later = 0x00e0_2020_u32;
    host.record("new", &host.version("7.2.50", &[(&LOG_VERSION, &later.to_le_bytes())])).expect(0);
    host.heddle("replay new").expect(0);
    let log = host.dir.path().join("log");
    host.heddle(&format!("export new --qemu-log {}", log.display())).expect(0);
    assert!(std::fs::read(log).unwrap().starts_with(&later.to_be_bytes()));
}

#[test]
fn unreadable_builds_are_refused_with_version_and_reason() {
    let host = Host::new();
    host.record("released", &qemu_path("arm")).expect(0);
    // This QEMU does not count instructions in a replay as it does in a recording.
    let script = format!(
        "#!/bin/sh\ncase \"$*\" in *rr=replay*) set -- \"$@\" -icount shift=0;; esac\nexec {} \"$@\"\n",
        host.version("7.2.51", &[])
    );
    let unfaithful = write_program(&host.dir.path().join("wrapper"), script.as_bytes());
    let old_header = host.version("7.2.50", &[(&LOG_VERSION, &0x00e0_200a_u32.to_le_bytes())]);
    for (qemu, message) in [
        (host.version("7.1.10", &[]), "QEMU 7.1.10 is not supported, because its log numbers the events"),
        (old_header, "QEMU 7.2.50 is not supported, because its log has the unknown format 0xe0200a"),
        (unfaithful, "QEMU 7.2.51 is not supported, because a trial recording does not replay"),
    ] {
        let refusal = host.record("new", &qemu).expect(6).err;
        assert!(refusal.contains(message), "{refusal}");
        let refusal = host.heddle(&format!("replay released --against {qemu} --bisect")).expect(125).err;
        assert!(refusal.contains(message), "{refusal}");
    }
}

#[test]
fn doctor_passes_every_check_with_a_symbol_table() {
    for target in ["aarch64", "riscv64"] {
        let host = Host::new();
        let qemu = qemu_copy::unstripped_without_modules(qemu_path(target), host.dir.path().join("copy"));
        let failed = host.failed_checks(qemu.to_str().unwrap(), 0);
        assert!(failed.is_empty(), "{failed:?}");
    }
}

#[test]
fn doctor_drives_the_devices_of_later_versions() {
    for program in ["qemu10/qemu-system-aarch64", "qemu11/qemu-system-arm", "qemu10/qemu-system-riscv64"] {
        let failed = Host::new().failed_checks(root().join("target").join(program).to_str().unwrap(), 0);
        assert!(failed.is_empty(), "{failed:?}");
    }
}

#[test]
fn doctor_names_what_a_stripped_build_lacks_and_exits_with_0() {
    let host = Host::new();
    let qemu = qemu_copy::stripped(qemu_path("arm"), host.dir.path().join("copy"));
    let failed = host.failed_checks(qemu.to_str().unwrap(), 0);
    assert!(failed.iter().all(|(_, text)| text.contains("--enable-modules")), "{failed:?}");
    let names = Vec::from_iter(failed.iter().map(|(name, _)| name));
    assert_eq!(names, ["smp", "9p", "nvme", "network", "reset", "roles", "queries"]);
}

#[test]
fn broken_feature_is_noticed_on_its_first_use() {
    let host = Host::new();
    // Several CPUs need this function, and nothing else does.
    let qemu = host.qemu("qemu-system-arm", &[(b"\0cpu_work_list_empty\0", b"\0cpu_work_list_EMPTY\0")]);
    let error = host.heddle(&format!("record qemu -- {qemu} {GUEST} -smp 2")).expect(2).err;
    assert!(error.contains("--smp=1") && error.contains("fails the check smp"), "{error}");
    host.heddle(&format!("record qemu --name r --smp=1 -- {qemu} {GUEST} -smp 2")).expect(0);
    host.heddle("replay r").expect(0);
}
