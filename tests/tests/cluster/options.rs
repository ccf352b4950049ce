//! Tests that options take effect or are reported, and that mistyped selectors are explained.

use heddle_replay_engine::machine::Execution;
use heddle_tests::{CommandOutput, Embedded, JIT_LOG, run};
use tempfile::TempDir;

/// A guest that powers off at once: it stores 0x5555 to the test finisher.
const GUEST: [u32; 5] = [0x0010_02b7, 0x0000_5337, 0x5553_0313, 0x0062_a023, 0x0000_006f];

/// An embedded cluster and a working directory.
struct Site {
    cluster: Embedded,
    dir: TempDir,
}

impl Site {
    fn new() -> Site {
        let site = Site { cluster: Embedded::default(), dir: TempDir::new().unwrap() };
        std::fs::write(site.dir.path().join("guest"), GUEST.map(u32::to_le_bytes).concat()).unwrap();
        site
    }

    /// Runs the words of `line`, followed by `more`. The `PATH` is empty so that no QEMU is probed.
    fn heddle_with(&self, line: &str, more: &[&str]) -> CommandOutput {
        let mut command = self.cluster.command();
        run(command.current_dir(self.dir.path()).env("PATH", "").args(line.split(' ')).args(more), b"")
    }

    fn heddle(&self, line: &str) -> CommandOutput {
        self.heddle_with(line, &[])
    }

    fn record(&self, name: &str, label: &str) {
        self.heddle_with(&format!("record builtin --bios guest --memory 4M --name {name} --label"), &[label])
            .expect(0);
    }
}

#[test]
fn ignored_option_warns_or_is_refused() {
    let site = Site::new();
    let plain = site.heddle("completions bash").expect(0);
    let warned = site.heddle("completions bash --cluster nowhere -o json").expect(0);
    assert_eq!((warned.out, plain.err), (plain.out, String::new()));
    let options: Vec<&str> =
        warned.err.lines().filter_map(|line| line.split(" has no effect").next()).collect();
    assert_eq!(options, ["heddle: warning: --cluster", "heddle: warning: --output"]);

    let mut command = site.cluster.command();
    let from_environment = run(command.env("HEDDLE_CLUSTER", "nowhere").args(["completions", "bash"]), b"");
    assert_eq!(from_environment.expect(0).err, "");

    let refused = site.heddle("record builtin --on-cluster --netdev unix:socket").expect(2);
    assert!(refused.err.contains("--netdev cannot be used with --on-cluster"), "{}", refused.err);
    assert!(!site.cluster.path().exists(), "the refused command opened the cluster");
}

#[test]
fn interpret_turns_the_jit_off() {
    let site = Site::new();
    let has_jit = Execution::check_jit().is_ok();
    // This loop counts down from 0x100000.
    let code = [0x0010_02b7, 0xfff2_8293, 0xfe02_9ee3].into_iter().chain(GUEST);
    std::fs::write(site.dir.path().join("guest"), Vec::from_iter(code.flat_map(u32::to_le_bytes))).unwrap();
    site.record("loop", "a=b");
    let has_used_jit = |line: &str, variable: &str| {
        let mut command = site.cluster.command();
        command.current_dir(site.dir.path()).env("RUST_LOG", JIT_LOG).env("HEDDLE_INTERPRET", variable);
        run(command.args(line.split(' ')), b"").expect(0).has_used_jit()
    };
    for line in
        ["record builtin --bios guest --memory 4M", "replay loop", "replay -l a=b", "replay loop --from 0"]
    {
        assert_eq!(has_used_jit(line, "0"), has_jit, "{line}");
        assert!(!has_used_jit(&format!("{line} --interpret"), "0"), "{line}");
    }
    assert!(!has_used_jit("replay loop", "1"));

    // The exit code says that there is no QEMU.
    for (line, is_available) in [("doctor -o json", has_jit), ("doctor -o json --interpret", false)] {
        let checks = site.heddle(line).expect(4).json();
        assert_eq!(
            [&checks[0]["check"], &checks[0]["state"]],
            ["jit", if is_available { "ok" } else { "missing" }]
        );
    }
}

#[test]
fn dry_run_and_output_format_apply_to_a_named_recording() {
    let site = Site::new();
    site.record("boot", "suite=nightly");
    for line in ["delete recording boot", "label boot a=b", "export boot", "export boot --to out"] {
        assert_eq!(site.heddle(&format!("{line} --dry-run -o name")).expect(0).out, "boot\n", "{line}");
    }
    assert!(!site.dir.path().join("out").exists());
    let labels = |line: &str| site.heddle(line).expect(0).json()[0]["labels"].to_string();
    assert_eq!(labels("label boot team=net -o json"), r#"{"suite":"nightly","team":"net"}"#);
    assert_eq!(site.heddle("export boot --to out -o name").expect(0).out, "boot\n");
    assert_eq!(site.heddle("delete recording boot -o name").expect(0).out, "boot\n");

    let file = std::fs::read_dir(site.dir.path().join("out")).unwrap().next().unwrap().unwrap().path();
    let other = Site::new();
    let imported = other.heddle_with("import --label from=ci -o json", &[file.to_str().unwrap()]).expect(0);
    assert_eq!(imported.json()[0]["labels"]["from"], "ci");
}

#[test]
fn mistyped_selector_is_explained_and_deletes_nothing() {
    let site = Site::new();
    site.record("boot", "suite=nightly");
    site.record("odd", "title=a suite=b");
    site.heddle(&format!("archive set file:{}/archive", site.dir.path().display())).expect(0);
    site.heddle("backup saved").expect(0);
    for (line, selector, code, expected) in [
        ("get recordings", "suite=nightly name=boot", 2, "write suite=nightly,name=boot"),
        ("get recordings", "suite=nigthly", 4, "did you mean \"nightly\"?"),
        ("get recordings", "suite=nightly,!titel", 0, "did you mean \"title\"?"),
        ("get nodes", "sate=ready", 4, "did you mean \"state\"?"),
        ("replay", "state=seald", 4, "did you mean \"sealed\"?"),
        ("restore saved", "sutie=nightly", 4, "did you mean \"suite\"?"),
        ("delete recordings", "sutie!=nightly", 2, "refusing to delete"),
        ("archive apply --delete-after 0s", "sutie!=nightly", 2, "refusing to delete"),
        ("archive apply --after 1d", "sutie=nightly", 4, "did you mean \"suite\"?"),
        ("archive apply --after 1d", "suite=weekly", 0, "no recording matches"),
    ] {
        let ended = site.heddle_with(line, &["-l", selector]);
        assert!(
            ended.code == code && ended.err.contains(expected),
            "{line} {selector}: {} {}",
            ended.code,
            ended.err
        );
    }
    let odd = site.heddle_with("get recordings -o name -l", &["title=a suite=b"]).expect(0);
    assert_eq!((odd.out.as_str(), odd.err.as_str()), ("odd\n", ""));
    assert_eq!(site.heddle("get recordings -o name").expect(0).out, "boot\nodd\n");
}
