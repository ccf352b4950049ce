//! Every key that a release printed with `-o json` is still printed.
//!
//! The suites of `demo`, `bench`, `doctor` and `hunt --reproducer` check the keys of those commands, because they are slow
//! to run.

use super::cluster::{ACCEPTED_FAULT, Sample};
use super::{sample, unpack};
use heddle_tests::{Child, Embedded, is_installed, root, skip, surface};
use serde_json::{Deserializer, Value};
use std::collections::BTreeSet;
use std::process::Stdio;

/// Runs the commands that release 0.4.0 had, on its data directory.
#[test]
fn basic_commands_keep_their_keys() {
    let heddle = Embedded::default();
    unpack(&sample("0.4.0/embedded-store.tar.zst"), heddle.path().parent().unwrap());
    let jobs = heddle.heddle(&["get", "jobs", "-o", "json"]).expect(0).json();
    let job = |kind: &str| {
        let mut of_kind = jobs.as_array().unwrap().iter().filter(|job| job["kind"] == kind);
        of_kind.next().unwrap()["name"].as_str().unwrap().to_string()
    };
    let hunt = job("hunt");
    let replay = job("replay");
    let middle = "114391441";
    let against = format!("builtin-0.4.0+flip:{middle}:x10:5");
    let asked: [(&str, i32, &[&str]); 23] = [
        ("get-recordings", 0, &["get", "recordings"]),
        ("get-jobs", 0, &["get", "jobs"]),
        ("get-nodes", 0, &["get", "nodes"]),
        ("get-replicas", 0, &["get", "replicas"]),
        ("get-shards", 0, &["get", "shards"]),
        ("describe-job-hunt", 0, &["describe", "job", &hunt]),
        ("describe-job-replay", 0, &["describe", "job", &replay]),
        ("describe-node", 0, &["describe", "node", "embedded"]),
        ("describe-shard", 0, &["describe", "shard", "0"]),
        ("describe-recording-builtin", 0, &["describe", "recording", "q1"]),
        ("describe-recording-builtin", 0, &["describe", "recording", "uboot"]),
        ("describe-recording-qemu", 0, &["describe", "recording", "seabios"]),
        ("replay", 0, &["replay", "q1"]),
        ("replay-range", 0, &["replay", "q1", "--from", "0", "--to", middle]),
        ("events", 0, &["events", "q1"]),
        ("state", 0, &["state", "q1", "--at", middle]),
        ("state-leaves", 0, &["state", "q1", "--at", middle, "--leaves", "--memory", "0x80000000:16"]),
        ("hunt", 3, &["hunt", "q1", "--against", &against]),
        ("diff", 0, &["diff", "q1", "q1"]),
        ("diff-other", 3, &["diff", "q1", "uboot"]),
        ("index", 0, &["index", "q1", "--snapshots", "2"]),
        ("record-builtin", 0, &["record", "builtin", "--name", "zz", "--until", "round 1"]),
        ("scrub", 0, &["scrub"]),
    ];
    let mut now = BTreeSet::new();
    for (name, code, arguments) in asked {
        now.extend(surface::keys(
            name,
            &heddle.heddle(&[arguments, &["-o", "json"]].concat()).expect(code).json(),
        ));
    }
    surface::assert_keys_kept("json.txt", &now);
}

/// Collects the keys that commands print.
struct Keys {
    cluster: Sample,
    seen: BTreeSet<String>,
}

impl Keys {
    fn new(release: &str) -> Keys {
        Keys { cluster: Sample::unpack(release), seen: BTreeSet::new() }
    }

    /// Runs a command line and collects its keys as `name`. The last value of a batch is its summary, which has keys of
    /// its own.
    fn add(&mut self, name: &str, code: i32, line: &str) {
        let out = self.cluster.heddle(&format!("-o json {line}")).expect(code).out;
        let values: Vec<Value> = Deserializer::from_str(&out).into_iter().map(Result::unwrap).collect();
        assert!(!values.is_empty(), "`{line}` printed nothing");
        for value in values {
            let suffix = if value.get("findings").is_some() { "-summary" } else { "" };
            self.seen.extend(surface::keys(&format!("{name}{suffix}"), &value));
        }
    }

    /// Collects the keys of the error that a command line prints on standard error.
    fn add_error(&mut self, name: &str, code: i32, line: &str) {
        let err = self.cluster.heddle(&format!("-o json {line}")).expect(code).err;
        let value = err.lines().find_map(|line| serde_json::from_str(line).ok());
        self.seen.extend(surface::keys(name, &value.expect(&err)));
    }

    /// Collects the keys of `heddle debug`, which prints them and then waits for gdb.
    fn add_debug(&mut self, name: &str, recording: &str) {
        let mut command = self.cluster.command();
        command.args(["debug", recording, "--at", "1000", "-o", "json"]);
        let mut session = Child::spawn(command.stdin(Stdio::null()).stdout(Stdio::piped()));
        let value = Deserializer::from_reader(session.stdout()).into_iter::<Value>().next();
        session.signal(rustix::process::Signal::TERM);
        assert_eq!(session.wait().code(), Some(0));
        self.seen.extend(surface::keys(name, &value.unwrap().unwrap()));
    }
}

#[test]
fn batch_commands_keep_their_keys() {
    let mut keys = Keys::new("0.5.0");
    let batches = keys.cluster.heddle("get batches -o name").expect(0).out;
    let [good, bad, ..] = batches.lines().collect::<Vec<_>>()[..] else { panic!("{batches}") };
    let nodes = keys.cluster.heddle("get replicas -o name").expect(0).out;
    let other_fault = "+flip:6000000:x2:21";
    let repeat = "--repeat 2 --until order --fail-on loom";
    for (name, code, line) in [
        ("get-batches", 0, "get batches"),
        ("describe-batch", 0, &format!("describe batch {bad}")),
        ("describe-replica", 0, &format!("describe replica {}", nodes.trim())),
        ("get-jobs-of-batch", 0, &format!("get jobs {bad}")),
        // Its finding is accepted, but that release compared nothing after it.
        ("wait", 8, &format!("wait {bad}")),
        ("diff-batch", 3, &format!("diff batch {good} {bad}")),
        ("diff-batch", 0, &format!("diff batch {bad} {good}")),
        ("retry", 0, &format!("retry {good}")),
        ("replay-diverged", 3, &format!("replay local --against {ACCEPTED_FAULT}")),
        ("replay-console", 0, "replay local --console"),
        ("replay-batch", 3, &format!("replay -l name=local --spans 64 --against {other_fault}")),
        ("replay-dry-run", 0, "replay -l suite=nightly --dry-run"),
        ("hunt-batch", 3, &format!("hunt -l name=local --against {other_fault}")),
        ("index-batch", 0, "index -l name=local --snapshots 6"),
        ("diff-three", 0, "diff base compacted plain"),
        ("label-dry-run", 0, "label -l suite=nightly a=b --dry-run"),
        ("delete-dry-run", 0, "delete recordings -l name=local --dry-run"),
        ("export-dry-run", 0, "export -l suite=nightly --to exports --dry-run"),
        ("record-repeat", 3, &format!("record builtin --name here {repeat}")),
        ("record-on-cluster", 0, "record builtin --name one --on-cluster --until order"),
        ("record-on-cluster-repeat", 3, &format!("record builtin --name many --on-cluster {repeat}")),
        // The guest spins while it waits for its disk, which can exhaust the default limit on a busy host.
        ("rerun", 0, "rerun local --success-code 0 --max-instructions 1000G"),
    ] {
        keys.add(name, code, line);
    }
    keys.add_debug("debug-builtin", "base");
    surface::assert_keys_kept("json-batches.txt", &keys.seen);
}

#[test]
fn archive_commands_keep_their_keys() {
    let mut keys = Keys::new("0.5.0");
    let url = keys.cluster.heddle("get archives -o name").expect(0).out;
    keys.cluster.heddle(&format!("archive set {} --limit 1G --quota 1T", url.trim())).expect(0);
    for (name, line) in [
        ("get-archives", "get archives"),
        ("describe-archive", &format!("describe archive {}", url.trim())),
        ("get-recordings", "get recordings"),
        ("describe-recording-archived", "describe recording base"),
        ("archive-push-dry-run", "archive push -l name=local --dry-run"),
        ("archive-apply-dry-run", "archive apply -l name=local --room 1 --dry-run"),
        ("archive-apply-dry-run", "archive apply -l name=local --keep 0s --dry-run"),
        ("archive-push", "archive push local --keep-here"),
        ("archive-apply", "archive apply -l name=local --room 1"),
        ("archive-pull", "archive pull compacted"),
        ("archive-verify", "archive verify base"),
        ("archive-compact", "archive compact --level 1"),
        ("archive-sweep", "archive sweep"),
        ("audit-dry-run", "audit -l name=base --dry-run"),
        ("audit", "audit -l name=base"),
        ("backup", "backup second-backup"),
        ("restore", "restore second-backup"),
    ] {
        keys.add(name, 0, line);
    }
    // Without its objects and without a backup, a recording cannot be repaired.
    for dir in ["archive/data", "archive/dense", "backup", "second-backup"] {
        std::fs::remove_dir_all(keys.cluster.dir().join(dir)).unwrap();
    }
    keys.add("archive-verify-failed", 1, "archive verify plain");
    surface::assert_keys_kept("json-archive.txt", &keys.seen);
}

#[test]
fn qemu_commands_keep_their_keys() {
    if !is_installed("qemu-system-x86_64") {
        return skip("qemu-system-x86_64 is not installed");
    }
    let mut keys = Keys::new("0.5.0");
    std::fs::copy(root().join("replay-engine/guest/tick.elf"), keys.cluster.dir().join("tick.elf")).unwrap();
    let qemu = "qemu-system-x86_64 -M pc -m 16 -nographic -nic none -kernel tick.elf";
    keys.add("record-qemu", 0, &format!("record qemu --name tick -- {qemu}"));
    keys.add("replay-qemu", 0, "replay tick");
    keys.add("exec", 0, &format!("exec --verify -- {}", qemu.replace("-nographic", "-display none")));
    keys.add_debug("debug-qemu", "tick");
    // These keys count the kinds of events, which depend on the timing of the recording.
    keys.seen.retain(|key| !key.contains(".checkpoints."));
    surface::assert_keys_kept("json-qemu.txt", &keys.seen);
}

#[test]
fn query_commands_keep_their_keys() {
    let mut keys = Keys::new("0.6.0");
    keys.cluster.heddle(&format!("import {}", sample("0.6.0/firmware.heddle").display())).expect(0);
    for (name, line) in [
        ("query-calls", "query firmware calls print"),
        ("query-writes", "query firmware writes 0x10000000"),
        ("query-traps", "query base traps --limit 1"),
        ("query-console", "query base console round"),
        ("profile", "profile firmware"),
        ("profile-against", "profile firmware --against firmware"),
        ("symbols", "symbols base"),
    ] {
        keys.add(name, 0, line);
    }
    surface::assert_keys_kept("json-queries.txt", &keys.seen);
}

#[test]
fn values_tasks_and_races_keep_their_keys() {
    let mut keys = Keys::new("0.7.0");
    for name in ["tasks", "races"] {
        keys.add("import", 0, &format!("import {}", sample(&format!("0.7.0/{name}.heddle")).display()));
    }
    for (name, code, line) in [
        ("query-calls", 0, "query tasks calls work --first --backtrace"),
        ("query-line", 0, "query tasks line tasks.c:34 --first --print number,task"),
        ("query-races", 0, "query races races"),
        ("state", 0, "state tasks --at 1000000"),
        ("dump", 0, "dump tasks --at 1000000 --to core"),
        ("profile-against", 0, "profile tasks --against races"),
        ("diff-three", 3, "diff tasks tasks races"),
        ("rerun-repeat", 0, "rerun races --repeat 2 --chaos=7 --success-code 0"),
    ] {
        keys.add(name, code, line);
    }
    surface::assert_keys_kept("json-inspection.txt", &keys.seen);
}

#[test]
fn commands_that_manage_recordings_keep_their_keys() {
    let mut keys = Keys::new("0.7.0");
    for (name, line) in [
        ("get-recordings-deleted", "get recordings --deleted"),
        ("undelete", "undelete trashed"),
        ("label", "label local a=b"),
        ("export", "export -l name=local --to exports"),
        ("delete", "delete recording local"),
        ("record-verify", "record builtin --name new --verify --until order"),
    ] {
        keys.add(name, 0, line);
    }
    surface::assert_keys_kept("json-recordings.txt", &keys.seen);
}

#[test]
fn policy_commands_keep_their_keys() {
    let mut keys = Keys::new("0.6.0");
    let cluster = keys.cluster.start_up();
    let policies = "policies: [{ name: other, selector: name=kept, deleteAfter: 80y }]";
    std::fs::write(keys.cluster.dir().join("policies.yaml"), policies).unwrap();
    for (name, line) in [
        ("get-policies", "get policies"),
        ("describe-policy", "describe policy nightly"),
        ("policy-run", "policy run nightly --wait"),
        ("policy-set-dry-run", "policy set other -l name=kept --delete-after 1s --dry-run"),
        ("policy-apply-dry-run", "policy apply -f policies.yaml --dry-run"),
        ("policy-apply", "policy apply -f policies.yaml"),
    ] {
        keys.add(name, 0, &format!("--cluster up {line}"));
    }
    cluster.stop();
    surface::assert_keys_kept("json-policies.txt", &keys.seen);
}

#[test]
fn disk_limit_keeps_its_keys() {
    let mut keys = Keys::new("0.8.0");
    let cluster = keys.cluster.start_up();
    keys.add("describe-policy", 0, "--cluster up describe policy disks");
    cluster.stop();
    surface::assert_keys_kept("json-disk-limit.txt", &keys.seen);
}

#[test]
fn errors_keep_their_keys() {
    let mut keys = Keys::new("0.8.0");
    keys.add_error("not-found", 4, "replay missing");
    keys.add_error("usage", 2, "replay --no-such-option");
    surface::assert_keys_kept("json-errors.txt", &keys.seen);
}

#[test]
fn task_lists_and_expressions_keep_their_keys() {
    let mut keys = Keys::new("0.8.0");
    keys.cluster.heddle(&format!("import {}", sample("0.8.0/waits.heddle").display())).expect(0);
    for (name, line) in [
        ("state-tasks", "state waits --tasks"),
        ("state-print", "state waits --print progress,jobs[0]"),
        ("query-calls", "query waits calls xQueueReceive"),
        ("symbols", "symbols waits"),
    ] {
        keys.add(name, 0, line);
    }
    surface::assert_keys_kept("json-tasks.txt", &keys.seen);
}

/// A harness with one test, `boot`, which starts a guest and then fails.
const FAILING_SUITE: &str = r#"
HEDDLE_TEST=boot qemu-system-x86_64 -M pc -m 16 -display none -nic none -kernel tick.elf
echo '<testsuite><testcase name="boot"><failure message="too late"/></testcase></testsuite>' >report.xml
exit 1
"#;

#[test]
fn repeated_suite_keeps_its_keys() {
    if !is_installed("qemu-system-x86_64") {
        return skip("qemu-system-x86_64 is not installed");
    }
    let mut keys = Keys::new("0.8.0");
    std::fs::copy(root().join("replay-engine/guest/tick.elf"), keys.cluster.dir().join("tick.elf")).unwrap();
    std::fs::write(keys.cluster.dir().join("suite.sh"), FAILING_SUITE).unwrap();
    keys.add("exec-repeat", 1, "exec --repeat 2 --chaos=7 --sleep off --results report.xml -- sh suite.sh");
    surface::assert_keys_kept("json-exec.txt", &keys.seen);
}
