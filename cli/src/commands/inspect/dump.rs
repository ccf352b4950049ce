//! `heddle dump`: writes the registers and the memory at a position as an ELF core file.

use crate::args::{self, Format};
use crate::catalog::import::find_or_import;
use crate::catalog::recordings;
use crate::cluster::Cluster;
use crate::exit::{OK, USAGE, coded};
use crate::output::file::{check_directory, create_output_dir, write_output_file, write_output_file_with};
use crate::output::{self, grouped, plain};
use crate::work::local_replay;
use crate::work::queries::print_note;
use anyhow::{Context, Result};
use heddle_inspect::dump::Dump;
use heddle_inspect::location::resolve_within;
use heddle_inspect::programs::{Viewpoint, loaded_files};
use heddle_inspect::{gdb_symbols, symbols};
use heddle_node::control::Control;
use heddle_proto::finding::shell_quote;
use heddle_proto::query::tasks::Task;
use serde::Serialize;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The JSON and YAML output of the command.
#[derive(Serialize)]
struct DumpView<'a> {
    /// The recording's name.
    recording: &'a str,
    /// The number of instructions executed.
    icount: u64,
    /// The CPU whose virtual addresses the file has.
    hart: u32,
    /// The task of that CPU, if it is known.
    task: Option<&'a Task>,
    /// The path of the file.
    file: &'a str,
    /// The size of the file.
    bytes: u64,
    /// The arguments with which gdb opens the file.
    gdb_arguments: Vec<String>,
}

/// Replays up to `--at`, writes the core file and its symbols, and prints the commands that open them.
pub async fn run(cluster: &Cluster, command: args::Dump, format: Format) -> Result<u8> {
    let path = &command.to;
    check_destination(path)?;
    let recording = find_or_import(cluster, &command.recording, false).await?;
    if recording.manifest.builtin().is_some() {
        recordings::reject_qemu_option(&command.qemu, &command.recording)?;
    }
    let recording = local_replay::open_with_symbols(cluster, &recording, &command.qemu, &command.symbols)
        .await?
        .inspect(Control::default());
    let at =
        Viewpoint { icount: resolve_within(&recording, &(&command.at).into()).await?, cpu: command.hart };
    let symbols = symbols::load(&recording).await?;
    let dump = Dump::at(&recording, symbols.clone(), at).await?;
    symbols.notes.iter().chain(&dump.header.notes).for_each(|note| print_note(note.clone()));
    // The memory may hold the guest's secrets.
    write_output_file_with(path, 0o600, |file| dump.write(file))?;

    let file = &path.to_string_lossy();
    let mut gdb_arguments = vec![];
    let dir = PathBuf::from(format!("{file}.symbols"));
    let (files, note) = loaded_files(&recording, &symbols, at, false).await;
    note.into_iter().for_each(print_note);
    for symbols in gdb_symbols::list(&symbols, files, &recording, &dir).into_iter().filter(|_| path.is_file())
    {
        create_output_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        write_output_file(&symbols.path, &symbols.contents)?;
        gdb_arguments.extend(["-ex".into(), symbols.command]);
    }
    gdb_arguments.extend(["-c".into(), file.to_string(), "-ex".into(), format!("thread {}", dump.thread)]);
    let view = DumpView {
        recording: &recording.manifest.name,
        icount: at.icount,
        hart: dump.cpu,
        task: dump.task.as_ref(),
        file,
        bytes: dump.bytes(),
        gdb_arguments,
    };
    match format {
        Format::Json | Format::Yaml => output::value(format, &view)?,
        _ => output::line(text(&view, dump.header.has_vmcoreinfo))?,
    }
    Ok(OK)
}

/// Refuses standard output, which gets the summary, and any file whose contents are not an earlier dump.
fn check_destination(path: &Path) -> Result<()> {
    check_directory(path)?;
    let identity = |path: &Path| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    if path == Path::new("-") || (path.exists() && identity(path) == identity(Path::new("/dev/stdout"))) {
        return Err(coded(USAGE, "--to needs the name of a file; a dump cannot go to standard output"));
    }
    let has_contents = fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() > 0);
    if has_contents && !File::open(path).is_ok_and(Dump::is_dump) {
        let path = path.display();
        return Err(coded(
            USAGE,
            format!("{path} exists and is not a dump by Heddle; remove it or choose another name"),
        ));
    }
    Ok(())
}

fn text(view: &DumpView, is_linux: bool) -> String {
    let task = view.task.map_or_else(String::new, |task| format!(", in {task}"));
    let arguments = Vec::from_iter(view.gdb_arguments.iter().map(|argument| shell_quote(argument)));
    let drgn =
        if is_linux { format!("\n  drgn -c {} -s vmlinux", shell_quote(view.file)) } else { String::new() };
    format!(
        "wrote {}: {} at icount {}{task}\n  gdb-multiarch {}{drgn}",
        plain(view.file),
        plain(view.recording),
        grouped(view.icount),
        arguments.join(" "),
    )
}
