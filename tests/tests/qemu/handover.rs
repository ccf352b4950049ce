//! Tests the way of a failure from a CI job to a laptop, which has another QEMU or none.

mod other_build;
mod outcomes;

use heddle_tests::gdb::Session;
use heddle_tests::{CommandOutput, is_installed, old_release, packaged, program, root, run, skip};
use serde_json::json;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;
use tempfile::TempDir;

const QEMU: &str = "qemu-system-arm";
const LINE: &str = "qemu-system-arm -M mps2-an385 -display none -nic none -semihosting -kernel";
const FAULTING_LINE: &str = "*(volatile unsigned *)0x70000000 = total;";

/// A user's machine. Its home and temporary directories are too long for the address of a Unix socket.
struct Machine {
    _dir: TempDir,
    home: PathBuf,
    search_path: String,
}

impl Machine {
    /// Creates a machine that has Heddle and the usual tools, but no QEMU.
    fn laptop() -> Machine {
        let dir = TempDir::new().unwrap();
        let home = dir.path().join("a workspace with a long name ".repeat(4) + "@2");
        let bin = dir.path().join("bin");
        for dir in [&bin, &home.join("tmp")] {
            std::fs::create_dir_all(dir).unwrap();
        }
        symlink(program(), bin.join("heddle")).unwrap();
        for tool in ["cat", "dirname", "env", "setpriv", "true", "unshare"] {
            symlink(packaged(format!("/usr/bin/{tool}")), bin.join(tool)).unwrap();
        }
        Machine { _dir: dir, home, search_path: bin.display().to_string() }
    }

    /// Creates a machine with all installed programs, and the suite in `tests/guests/handover`.
    fn ci() -> Option<Machine> {
        if let Some(missing) =
            ["arm-linux-gnueabihf-gcc", "make", QEMU].into_iter().find(|tool| !is_installed(tool))
        {
            skip(format!("{missing} is not installed"));
            return None;
        }
        let mut machine = Machine::laptop();
        machine.search_path += &format!(":{}:/usr/bin", packaged("/usr/bin"));
        machine.sh(&format!("cp {}/* .", root().join("tests/guests/handover").display())).expect(0);
        Some(machine)
    }

    /// Returns a CI machine that has recorded the failing suite as `good` and `bad`.
    fn after_failure() -> Option<Machine> {
        let machine = Machine::ci()?;
        machine.sh("heddle exec -- make test FAILS=-DFAILS").expect(2);
        Some(machine)
    }

    fn command(&self, program: impl AsRef<std::ffi::OsStr>) -> Command {
        let mut command = Command::new(program);
        command.current_dir(&self.home).env("HOME", &self.home).env("TMPDIR", self.home.join("tmp"));
        for variable in ["XDG_DATA_HOME", "XDG_STATE_HOME", "XDG_CACHE_HOME", "HEDDLE_CLUSTER"] {
            command.env_remove(variable);
        }
        command.env("PATH", &self.search_path);
        command
    }

    fn sh(&self, script: &str) -> CommandOutput {
        run(self.command("/bin/sh").args(["-ec", &format!("umask 022; {script}")]), b"")
    }

    /// Moves a file or directory to the home of `other`.
    fn send(&self, name: &str, other: &Machine) {
        std::fs::rename(self.home.join(name), other.home.join(name)).unwrap();
    }

    /// Exports `bad` with its emulator and sources to a new laptop, and deletes the original sources.
    fn hand_over(self) -> Machine {
        let laptop = Machine::laptop();
        self.sh("heddle export bad --with-emulator --with-sources > bad.heddle").expect(0);
        self.send("bad.heddle", &laptop);
        laptop
    }
}

/// Returns the commands of the YAML job that follows `heading` in the manual.
fn job_commands(heading: &str) -> Vec<String> {
    let page = std::fs::read_to_string(root().join("docs/handover.md")).unwrap();
    let job = page.split(heading).nth(1).unwrap().split("```").nth(1).unwrap();
    let commands = job.lines().map(|line| line.trim_start_matches([' ', '-']).trim_start_matches("run: "));
    commands.filter(|command| command.starts_with("heddle ")).map(String::from).collect()
}

#[test]
fn jobs_in_the_manual_export_only_the_failure() {
    for heading in ["## GitHub Actions", "## GitLab CI"] {
        let Some(ci) = Machine::ci() else { return };
        let [test, export] = &job_commands(heading)[..] else { panic!("{heading} has other commands") };
        let variables = "export GITHUB_RUN_ID=7 GITHUB_RUN_ATTEMPT=1 CI_JOB_ID=7";
        ci.sh(&format!("{variables}; {test}")).expect(0);
        assert_eq!(ci.sh("heddle get recordings -o name").out.trim(), "");
        ci.sh(&format!("{variables} FAILS=-DFAILS; {test}")).expect(2);
        ci.sh(&format!("{variables}; {export}")).expect(0);
        assert_eq!(ci.sh("stat -c %a failures failures/*").expect(0).out, "755\n644\n");

        let laptop = Machine::laptop();
        ci.send("failures", &laptop);
        assert_eq!(laptop.sh("heddle import failures -o name").expect(0).out, "bad\n");
        assert_eq!(laptop.sh("heddle get recordings -o json").json()[0]["outcome"], "failed");
    }
}

#[test]
fn imported_emulator_runs_only_with_consent_and_gdb_shows_the_faulting_line() {
    let Some(laptop) = Machine::after_failure().map(Machine::hand_over) else { return };
    let refused = laptop.sh("heddle debug bad.heddle").expect(6);
    assert!(refused.err.contains("--trust-emulator"), "{}", refused.err);
    laptop.sh("heddle replay bad").expect(6);

    laptop.sh("heddle label bad seen=yes; heddle import bad.heddle --trust-emulator").expect(0);
    assert_eq!(
        laptop.sh("heddle replay bad -o json").expect(0).json()["reason"],
        "not compared: final device and system registers"
    );
    let fault = laptop.sh("heddle query bad traps --exceptions --first -o json").expect(0);
    let icount =
        fault.out.split("\"icount\":").nth(1).unwrap().split(',').next().unwrap().trim().parse().unwrap();
    let session = Session::start(laptop.command(program()), "bad.heddle", icount, &[]);
    let output = session.gdb_after(&[], &["reverse-stepi", "frame"]);
    assert!(output.contains(FAULTING_LINE), "{output}");
    assert!(!output.contains("relative paths"), "gdb warns about a directory: {output}");
}

/// Such a file is too large to be a sample in `tests/released`.
#[test]
fn emulator_that_0_7_0_exported_replays_after_an_upgrade() {
    let Some(old) = old_release("0.7.0") else { return };
    let Some(mut ci) = Machine::ci() else { return };
    ci.search_path = format!("{}:{}", old.parent().unwrap().display(), ci.search_path);
    assert_eq!(ci.sh("heddle --version").expect(0).out, "heddle 0.7.0\n");
    ci.sh("heddle exec -- make test FAILS=-DFAILS").expect(2);
    let laptop = ci.hand_over();
    laptop.sh("heddle import bad.heddle --trust-emulator").expect(0);
    assert_eq!(laptop.sh("heddle replay bad -o json").expect(0).json()["conclusion"], "match");
}

#[test]
fn relative_source_paths_travel_twice() {
    let Some(ci) = Machine::ci() else { return };
    ci.sh("heddle exec -- make test FAILS='-DFAILS -fdebug-prefix-map=\"$$PWD\"=.'").expect(2);
    ci.sh("cd build; heddle export bad --with-emulator --with-sources > ../bad.heddle").expect(0);
    let first = Machine::laptop();
    let second = Machine::laptop();
    ci.send("bad.heddle", &first);
    drop(ci);
    first.sh("heddle import bad.heddle --trust-emulator").expect(0);
    first.sh("heddle export bad --with-emulator --with-sources > again.heddle").expect(0);
    first.send("again.heddle", &second);
    let session = Session::start(second.command(program()), "again.heddle", 0, &["--trust-emulator"]);
    let output = session.gdb_after(&[], &["info source", "list reset"]);
    assert!(output.contains("Compilation directory is .") && output.contains("add(value);"), "{output}");
}

#[test]
fn inspecting_commands_import_a_file_and_name_the_kind_of_an_error() {
    let Some(ci) = Machine::after_failure() else { return };
    let mut laptop = Machine::laptop();
    for (command, answer) in [
        ("replay bad.heddle", "bad.heddle: match"),
        ("state bad.heddle --at 100", "firmware.c"),
        ("query bad.heddle traps --exceptions --first", "firmware.c"),
    ] {
        laptop = Machine::laptop();
        ci.sh("heddle export bad --with-emulator > bad.heddle").expect(0);
        ci.send("bad.heddle", &laptop);
        let output = laptop.sh(&format!("heddle {command} --trust-emulator")).expect(0);
        assert!(output.out.contains(answer), "{}", output.out);
    }
    for (command, code, kind) in [
        ("query bad console never", 4, "no-hits"),
        ("query bda console never", 4, "not-found"),
        ("query -l exec=none console never", 4, "no-match"),
        ("query bad traps --after text:never", 4, "no-position"),
        ("state bad --at text:never", 4, "no-position"),
        ("query bad calls no_such_function", 2, "usage"),
        ("query bad traps --frist", 2, "usage"),
    ] {
        let output = laptop.sh(&format!("heddle {command} -o json")).expect(code);
        let error =
            &serde_json::from_str::<serde_json::Value>(output.err.lines().last().unwrap()).unwrap()["error"];
        assert_eq!(
            (&error["kind"], &error["exit_code"], &*output.out),
            (&json!(kind), &json!(code), ""),
            "{command}"
        );
    }
}

#[test]
fn import_continues_after_a_bad_file() {
    let Some(ci) = Machine::after_failure() else { return };
    ci.sh("heddle export -l exec --to out; echo text > out/a.heddle; echo text > out/notes.txt; mkdir empty")
        .expect(0);
    let laptop = Machine::laptop();
    ci.send("out", &laptop);
    let imported = laptop.sh("heddle import out -o name").expect(5);
    assert_eq!((&*imported.out, imported.err.matches("nothing was imported").count()), ("bad\ngood\n", 1));
    assert_eq!(laptop.sh("heddle import out/g* out/b* -o name").expect(0).out, "good\nbad\n");
    ci.sh("heddle import empty").expect(4);
}

#[test]
fn editor_steps_backwards() {
    let gdb = root().join("target/gdb16/gdb");
    let tools = root().join("target/web");
    if !gdb.exists() || !tools.join("node_modules/@vscode/debugadapter-testsupport").exists() {
        return skip("gdb 16 or VS Code's debug client is not installed");
    }
    let Some(laptop) = Machine::after_failure().map(Machine::hand_over) else { return };
    laptop.sh("heddle debug bad.heddle --trust-emulator --editor").expect(6);
    laptop.sh(&format!("heddle debug bad --editor --gdb {}", gdb.display())).expect(0);

    let source = std::fs::read_to_string(root().join("tests/guests/handover/firmware.c")).unwrap();
    let line = source.lines().position(|line| line.trim() == "total *= 2;").unwrap() + 1;
    let node = run(Command::new("sh").args(["-c", "command -v node"]), b"").out;
    let mut client = laptop.command(node.trim());
    client.arg(root().join("tests/web/editor.mjs")).arg(tools).arg(&laptop.home).arg(line.to_string());
    let session = run(&mut client, b"").expect(0).json();
    // `total` takes the values 1, 2, 4, 8, 11, 22, 26 and 52. A step back passes over the call.
    let expected = json!([
        { "text": "total *= 2;", "total": "26" },
        { "text": "total *= 2;", "total": "11" },
        { "text": "add(value);", "total": "8" },
        { "text": "total *= 2;", "total": "11" },
    ]);
    assert_eq!(
        (&session["canStepBack"], &json!(session["stops"].as_array().unwrap()[1..])),
        (&json!(true), &expected)
    );
}
