//! `heddle debug`: pauses a replay and serves gdb.

mod editor;

use crate::args::{Debug, Format};
use crate::catalog::import::find_or_import;
use crate::catalog::recordings;
use crate::cluster::{Access, Cluster};
use crate::exit::OK;
use crate::output;
use crate::output::divergence::location;
use crate::output::source::Source;
use crate::work::local_replay;
use anyhow::{Context, Result};
use heddle_inspect::location::resolve_within;
use heddle_inspect::programs::{Viewpoint, loaded_files};
use heddle_inspect::{gdb_symbols, symbols};
use heddle_link::temporary::Temporary;
use heddle_node::control::Control;
use heddle_node::control::gdb_server::{DebugOptions, GdbTarget};
use heddle_node::transfer::sources;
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
pub async fn run(cluster: &Cluster, command: Debug, access: Access<'_>, format: Format) -> Result<u8> {
    let recording = find_or_import(cluster, &command.recording, command.emulator.is_trusted).await?;
    if recording.manifest.builtin().is_some() {
        recordings::reject_qemu_option(&command.qemu, &command.recording)?;
    }
    let recording =
        local_replay::open_with_symbols(cluster, &recording, &command.qemu, &command.symbols).await?;
    let execution = recording.inspect(Control::default());
    let icount = resolve_within(&execution, &(&command.at).into()).await?;
    if command.editor {
        return editor::configure(&recording.manifest, icount, &command, access, format).map(|()| OK);
    }
    let options = DebugOptions {
        listen: command.listen,
        notify: Box::new(|notice| output::eprint_line(format_args!("heddle: {notice}"))),
    };
    let notice = tokio::spawn(async {
        tokio::time::sleep(SLOW_SYMBOLS).await;
        output::eprint_line(
            "heddle: loading symbols; this may replay the guest to find Linux and its programs",
        );
    });
    let symbols = symbols::load(&execution).await?;
    let (files, note) = loaded_files(&execution, &symbols, Viewpoint { icount, cpu: None }, true).await;
    notice.abort();
    for note in symbols.notes.iter().chain(&note) {
        output::eprint_line(format_args!("heddle: note: {}", output::plain(note)));
    }
    let dir = Temporary::new("heddle-symbols-").context("cannot create a directory for the symbols")?;
    let files = gdb_symbols::list(&symbols, files, &execution, dir.path());
    for file in &files {
        std::fs::write(&file.path, &file.contents)
            .with_context(|| format!("cannot write {}", file.path.display()))?;
    }
    let mut server = recording.backend().debug(&recording, icount, options).await?;
    server.target.commands.splice(..0, sources::gdb_commands(recording.manifest.id));
    server.target.commands.extend(files.iter().map(|file| file.command.clone()));
    server.target.commands.extend((!files.is_empty()).then(|| "frame".into()));
    let source = Source::new(Some(symbols.table.frame(server.target.pc)), vec![]);
    let stop = crate::process::signals::shutdown_signal();
    print(&command.recording, &server.target, &source, format)?;
    server.serve_until(stop).await?;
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
    let arguments = String::from_iter(
        commands.iter().map(|command| format!(" -ex '{}'", command.replace('\'', r"'\''"))),
    );
    output::line(format!(
        "{name} is paused at icount {}: pc {}\n  {program}{arguments}\n  \
         gdb can use {features}; press Ctrl-C here to end the session",
        output::grouped(*icount),
        location(*pc, *hart, source.place().as_deref(), instruction),
    ))
}
