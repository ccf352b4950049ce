//! Runs a real gdb against `heddle debug`.

use crate::{Child, run};
use serde_json::Value;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};

/// Settings that make gdb exit on an internal error, without prompting and without writing a core file.
const SETTINGS: [&str; 2] = ["maint set internal-error quit yes", "maint set internal-error corefile no"];

/// A running `heddle debug` process. Dropping the session kills it.
pub struct Session {
    _child: Child,
    /// The JSON that `heddle debug` printed at startup, with the position and the socket.
    pub startup: Value,
}

impl Session {
    /// Starts debugging a recording at icount `at`. The `heddle` command must have no arguments yet except
    /// those that select the cluster.
    pub fn start(mut heddle: Command, recording: &str, at: u64, more: &[&str]) -> Session {
        heddle.args(["debug", recording, "--at", &at.to_string(), "-o", "json"]).args(more);
        let mut child = Child::spawn_undrained(heddle.stdin(Stdio::null()));
        let mut lines = BufReader::new(child.stdout()).lines();
        let mut text = String::new();
        while !text.trim_end().ends_with('}') {
            text.push_str(
                &lines.next().expect("`heddle debug` exited without printing its position").unwrap(),
            );
        }
        drop(lines);
        child.close_stdout();
        Session { _child: child, startup: serde_json::from_str(&text).unwrap() }
    }

    /// Runs the commands in a RISC-V gdb and returns its output. Panics if gdb fails.
    pub async fn gdb(&self, steps: &[&str]) -> String {
        tokio::task::block_in_place(|| self.gdb_after(&["set architecture riscv:rv64"], steps))
    }

    /// Like [`Session::gdb`], but for any architecture. Runs the commands in `first`, connects as `heddle
    /// debug` instructed, and then runs `steps`.
    pub fn gdb_after(&self, first: &[&str], steps: &[&str]) -> String {
        let connect =
            Vec::from_iter(self.startup["gdb_commands"].as_array().unwrap().iter().filter_map(Value::as_str));
        assert!(
            connect.contains(&format!("target remote {}", self.startup["socket"].as_str().unwrap()).as_str())
        );
        let mut gdb = command();
        for step in first.iter().chain(&connect).chain(steps).chain(&["detach"]) {
            gdb.args(["-ex", step]);
        }
        let output = run(&mut gdb, b"");
        let text = format!("{}\n{}", output.out, output.err);
        // gdb exits with the status of its last command. Earlier commands may fail, and their messages are
        // part of the output.
        let succeeded = output.code == 0 && !text.contains("internal-error");
        assert!(succeeded, "gdb failed with exit code {} (137 means timeout):\n{text}", output.code);
        text
    }

    /// Returns the initial pc in hexadecimal.
    pub fn pc(&self) -> String {
        format!("{:#x}", self.startup["pc"].as_u64().unwrap())
    }
}

/// Returns a command that runs gdb in batch mode.
pub fn command() -> Command {
    let mut gdb = Command::new("timeout");
    // The timeout fails the test if QEMU never completes a command.
    gdb.args(["--foreground", "-sKILL", "300", "gdb-multiarch", "-batch", "-nx"]);
    for setting in SETTINGS {
        gdb.args(["-iex", setting]);
    }
    gdb
}

/// Returns the values that gdb printed for `p/x` commands.
pub fn values(output: &str) -> Vec<&str> {
    let printed = output.lines().filter(|line| line.starts_with('$'));
    printed.filter_map(|line| line.split(" = ").nth(1)).collect()
}

/// Returns the values that gdb printed for `monitor icount` commands.
pub fn icounts(output: &str) -> Vec<u64> {
    output.lines().filter_map(|line| line.strip_prefix("icount ")?.parse().ok()).collect()
}
