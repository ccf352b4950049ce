//! Makes sure that a test run ends, stays within its limits and leaves nothing behind.
//!
//! ```text
//! heddle-runner run ./test ...        limits, deadline and watchdog of the whole run
//!   unshare                           PID and mount namespaces, if permitted
//!     ./test, cargo nextest           the deadline of each test
//!       heddle-runner test BINARY ... one for each test
//!         the test and its processes
//! ```
//!
//! Both commands adopt the orphans among their descendants. A process therefore stays below the test that started
//! it, even if it becomes a daemon, and the process tree shows what each test uses.
#![forbid(unsafe_code)]

mod cgroup;
mod limits;
mod log;
mod processes;
mod run;
mod test;
mod watchdog;

use anyhow::anyhow;
use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let result = match arguments.split_first() {
        Some((mode, command)) if mode == "run" && !command.is_empty() => run::run(command),
        Some((mode, command)) if mode == test::MODE && !command.is_empty() => test::run(command),
        _ => Err(anyhow!("usage: heddle-runner run|test COMMAND...")),
    };
    ExitCode::from(result.unwrap_or_else(|error| {
        log::tell(format_args!("{error:#}"));
        1
    }))
}
