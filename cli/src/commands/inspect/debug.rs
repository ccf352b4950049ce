//! `heddle debug`: pauses a replay and serves gdb.

use crate::args::{Debug, Format};
use crate::cluster::Cluster;
use crate::exit::OK;
use crate::output::divergence::location;
use crate::source::Source;
use crate::{local_replay, output, recordings};
use anyhow::Result;
use heddle_node::control::Control;
use heddle_node::gdb_server::{DebugOptions, GdbTarget};
use heddle_node::query::gdb_symbols::GdbSymbols;
use heddle_node::query::location::resolve_within;
use heddle_node::query::symbols;
use serde::Serialize;

/// The time after which the user is told why the command is slow.
const SLOW_SYMBOLS: std::time::Duration = std::time::Duration::from_secs(5);

/// The JSON and YAML output of the command.
#[derive(Serialize)]
struct SessionView<'a> {
    recording: &'a str,
    icount: u64,
    pc: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    hart: Option<u32>,
    #[serde(flatten)]
    source: &'a Source,
    instruction: &'a str,
    socket: &'a str,
    #[serde(rename = "said")]
    message: &'a str,
    gdb_commands: &'a [String],
}

/// Replays up to `--at` and serves gdb until the user presses Ctrl-C or gdb kills the guest.
pub async fn run(cluster: &Cluster, command: Debug, format: Format) -> Result<u8> {
    let recording = recordings::find(&cluster.store, &command.recording).await?;
    if recording.manifest.builtin().is_some() {
        recordings::reject_qemu_option(&command.qemu, &command.recording)?;
    }
    let recording = local_replay::open_with_symbols(cluster, &recording, &command.qemu, &command.symbols).await?;
    let icount = resolve_within(&recording, &(&command.at).into()).await?;
    let options = DebugOptions {
        listen: command.listen,
        notify: Box::new(|notice| output::eprint_line(format_args!("heddle: {notice}"))),
    };
    let notice = tokio::spawn(async {
        tokio::time::sleep(SLOW_SYMBOLS).await;
        output::eprint_line(
            "heddle: loading symbols; without a snapshot, this replays the guest until Linux has booted",
        );
    });
    let symbols = symbols::load(&recording, &Control::default()).await;
    notice.abort();
    let symbols = symbols?;
    symbols
        .notes
        .iter()
        .for_each(|note| output::eprint_line(format_args!("heddle: note: {}", output::plain(note))));
    let architecture =
        recording.manifest.qemu().map_or("riscv64", |spec| spec.program.trim_start_matches("qemu-system-"));
    let gdb_symbols = GdbSymbols::write(&symbols, architecture)?;
    let mut server = recording.backend().debug(&recording, icount, options).await?;
    server.target.commands.extend(gdb_symbols.commands.iter().cloned());
    let source = Source::new(Some(symbols.table.frame(server.target.pc)), vec![]);
    print(&command.recording, &server.target, &source, format)?;
    server.serve_until(crate::serve::shutdown_signal()).await?;
    Ok(OK)
}

fn print(name: &str, target: &GdbTarget, source: &Source, format: Format) -> Result<()> {
    let GdbTarget { icount, pc, hart, instruction, early_end, program, commands, features, .. } = target;
    if matches!(format, Format::Json | Format::Yaml) {
        let view = SessionView {
            recording: name,
            icount: *icount,
            pc: *pc,
            hart: *hart,
            source,
            instruction,
            socket: &target.address,
            message: early_end.as_deref().unwrap_or_default(),
            gdb_commands: commands,
        };
        return output::value(format, &view);
    }
    if let Some(reason) = early_end {
        output::line(reason.clone())?;
    }
    let arguments = String::from_iter(commands.iter().map(|command| format!(" -ex '{command}'")));
    output::line(format!(
        "{name} is paused at icount {}: pc {}\n  {program}{arguments}\n  \
         gdb can use {features}; press Ctrl-C here to end the session",
        output::grouped(*icount),
        location(*pc, *hart, source.place().as_deref(), instruction),
    ))
}
