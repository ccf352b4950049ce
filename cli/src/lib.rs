//! The binary's parts: client commands, the three servers, the all-in-one.
//!
//! A library so that the tests can start clusters as the binary does.
#![forbid(unsafe_code)]

pub mod args;
pub mod certificates;
pub mod cluster;
mod cold;
pub mod commands;
mod demo;
pub mod exit;
mod junit;
pub mod local;
pub mod output;
mod picture;
mod process;
pub mod progress;
mod replacement;
pub mod serve;

use clap::Parser;
use heddle_node::qemu::room;
use std::process::ExitCode;

/// Runs the command line; its exit code.
pub fn main() -> ExitCode {
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next().is_some_and(|first| first == room::ENTER) {
        // Before there is any other thread: rooms and rights are a thread's own.
        let Err(error) = room::enter(&arguments.collect::<Vec<_>>());
        output::say(format_args!("heddle: the emulator's room: {error:#}"));
        return ExitCode::from(exit::UNEXPECTED);
    }
    start(commands::run)
}

/// The same with another program's commands.
pub fn start<F: Future<Output = anyhow::Result<u8>>>(run: impl FnOnce(args::Args) -> F) -> ExitCode {
    process::prepare();
    let args = args::Args::parse();
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            output::say(format_args!("heddle: start the runtime: {error}"));
            return ExitCode::from(exit::UNEXPECTED);
        }
    };
    let code = runtime.block_on(async {
        let telemetry = heddle_link::telemetry::start();
        let code = match run(args).await {
            Ok(code) => code,
            Err(error) => {
                let code = exit::code_of(&error);
                if code != exit::OK {
                    output::say(format_args!("heddle: {error:#}"));
                }
                code
            }
        };
        telemetry.stop().await;
        code
    });
    // A thread that waits for the terminal's next line must not keep us.
    runtime.shutdown_background();
    ExitCode::from(code)
}
