//! The `heddle` binary: the client commands, the three servers, and the embedded cluster that runs them in
//! one process.
//!
//! This is a library so that tests can start clusters in the same way as the binary.
#![forbid(unsafe_code)]

pub mod args;
pub mod catalog;
pub mod cluster;
pub mod commands;
pub mod exit;
pub mod local;
pub mod output;
mod process;
mod stand_in;
mod terminal;
pub mod work;

use heddle_link::telemetry;
use heddle_node::qemu::process::namespace;
use std::process::ExitCode;

/// Runs the command on the process's command line and returns its exit code.
pub fn main() -> ExitCode {
    let mut arguments = std::env::args_os().skip(1);
    let first = arguments.next().unwrap_or_default();
    if first == stand_in::script::ENTER {
        return stand_in::front::main(arguments).into();
    }
    if first == stand_in::recorder::ENTER {
        heddle_node::host::user_settings::apply_own();
        return block_on(telemetry::SERVICE, stand_in::recorder::run());
    }
    if first == stand_in::cover::ENTER {
        return stand_in::cover::main(arguments).into();
    }
    if first == stand_in::daemon::ENTER {
        return stand_in::daemon::main().into();
    }
    if first == namespace::ENTER {
        // Enter the sandbox before any other thread starts, because Linux changes namespaces and capabilities
        // only for the calling thread.
        let Err(error) = namespace::enter(&arguments.collect::<Vec<_>>());
        output::eprint_line(format_args!("heddle: cannot enter the emulator's sandbox: {error:#}"));
        return ExitCode::from(exit::UNEXPECTED);
    }
    // `heddle bench` passes its command line to `heddle-bench`, which prints the warnings about it.
    start_with(commands::run, |command| !matches!(command, args::Command::Bench(_)))
}

/// Parses the command line, calls `run` on a new async runtime, and returns the exit code. `heddle-bench`
/// starts here.
pub fn start<F: Future<Output = anyhow::Result<u8>>>(run: impl FnOnce(args::Args) -> F) -> ExitCode {
    start_with(run, |_| true)
}

fn start_with<F: Future<Output = anyhow::Result<u8>>>(
    run: impl FnOnce(args::Args) -> F,
    prints_warnings: impl FnOnce(&args::Command) -> bool,
) -> ExitCode {
    heddle_node::host::user_settings::apply_own();
    let (args, warnings) = args::Args::parse_checked(std::env::args_os()).unwrap_or_else(|error| {
        if !error.use_stderr() {
            error.exit()
        }
        let words = Vec::from_iter(std::env::args_os().map(|word| word.to_string_lossy().into()));
        work::batch::junit::invalidate(&words);
        let _ = error.print();
        if output::error::asks_for_json(&words) {
            output::error::enable_json();
            let text = error.to_string();
            output::error::print_json(&exit::coded(
                exit::USAGE,
                text.trim_start_matches("error: ").trim_end(),
            ));
        }
        std::process::exit(exit::USAGE.into())
    });
    if args.output == args::Format::Json {
        output::error::enable_json();
    }
    if prints_warnings(&args.command) {
        warnings.iter().for_each(|warning| output::eprint_line(format_args!("heddle: warning: {warning}")));
    }
    if args.interpret {
        heddle_node::builtin::execution::disable_jit();
    }
    if args.command.is_quiet() && std::env::var_os("RUST_LOG").is_none() && !is_tracing_configured() {
        // The first subscriber wins, so this one silences the warnings of the log.
        let _ = tracing::subscriber::set_global_default(tracing::subscriber::NoSubscriber::new());
    }
    block_on(service_name(&args.command), async { run(args).await })
}

/// Returns the default name under which the command's traces and metrics appear.
fn service_name(command: &args::Command) -> &'static str {
    match command {
        args::Command::Serve(args::Serve::Storage { .. }) => "heddle-storage",
        args::Command::Serve(args::Serve::Coordinator { .. }) => "heddle-coordinator",
        args::Command::Serve(args::Serve::Node { .. }) => "heddle-node",
        _ => telemetry::SERVICE,
    }
}

fn is_tracing_configured() -> bool {
    std::env::vars_os().any(|(name, _)| {
        name.as_encoded_bytes().starts_with(b"OTEL_EXPORTER_") || name == "OTEL_TRACES_EXPORTER"
    })
}

/// Runs a command on a new async runtime, prints its error, and returns the exit code.
fn block_on(service: &'static str, command: impl Future<Output = anyhow::Result<u8>>) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            output::eprint_line(format_args!("heddle: cannot start the async runtime: {error}"));
            return ExitCode::from(exit::UNEXPECTED);
        }
    };
    let code = runtime.block_on(async {
        let telemetry = telemetry::start_as(service);
        let code = match command.await {
            Ok(code) => code,
            Err(error) => {
                let code = exit::exit_code(&error);
                if code != exit::OK {
                    output::error::print(&error);
                }
                code
            }
        };
        telemetry.stop().await;
        code
    });
    // Leave the runtime running until the process exits. Dropping it would wait for a thread that reads from the
    // terminal, and shutting it down in the background makes a blocking task panic if it uses a timer.
    std::mem::forget(runtime);
    heddle_node::files::disk_image::remove_copies();
    ExitCode::from(code)
}
