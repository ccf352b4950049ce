//! `heddle export`: copies recordings to files.

use crate::args::{Export, Format};
use crate::catalog::import::EXTENSION;
use crate::catalog::listing::stored_recordings;
use crate::catalog::recordings::{self, Recording};
use crate::catalog::views::recording_view;
use crate::cluster::Cluster;
use crate::exit::{OK, USAGE, coded};
use crate::output::file::{apply_user_umask, create_output_dir, write_output_file};
use crate::output::replacement::{Replacement, remove_abandoned};
use crate::output::{self, counted, plain, quoted};
use crate::work::local_replay;
use anyhow::{Context, Result};
use heddle_inspect::symbols;
use heddle_link::backoff::Backoff;
use heddle_link::clock::unix_ms;
use heddle_node::control::Control;
use heddle_node::qemu::install::uploaded::imported::Portable;
use heddle_node::qemu::log_file;
use heddle_node::transfer::container::Attachments;
use heddle_node::transfer::{self, sources};
use heddle_proto::selector::Selector;
use heddle_proto::v1;
use heddle_proto::view::{RecordingView, View};
use heddle_proto::wire::RecordingState;
use heddle_store::log;
use std::io::{BufWriter, IsTerminal};
use std::path::Path;
use std::time::Duration;

/// How long to wait for a selected recording that is in progress on the embedded cluster.
const SEAL_TIMEOUT: Duration = Duration::from_secs(15);

/// Runs `heddle export`, which writes one recording to standard output or several recordings into a
/// directory.
pub async fn run(cluster: &Cluster, command: Export, format: Format) -> Result<u8> {
    let out = std::io::stdout();
    let has_file = command.qemu_log.is_some() || command.perfetto.is_some() || command.to.is_some();
    if out.is_terminal() && !has_file && !command.dry_run {
        return Err(coded(
            USAGE,
            "cannot write binary data to a terminal; use `heddle export RECORDING > FILE`",
        ));
    }
    if let Some(selector) = command.selector.as_ref().filter(|_| cluster.is_embedded() && !command.dry_run) {
        wait_until_sealed(cluster, selector).await?;
    }
    let selected =
        recordings::selected_or_named(cluster, command.selector.as_ref(), &command.recording).await?;
    if command.dry_run {
        return recordings::print_dry_run(&selected, "exported", format);
    }
    let mut packer = Packer { cluster, command: &command, emulator: None };
    if let Some(dir) = &command.to {
        remove_abandoned(dir);
        for recording in &selected {
            export_into(cluster, dir, recording, &packer.attachments(recording).await?).await?;
        }
        return recordings::print_for_programs(&selected, format).map(|()| OK);
    }
    let recording = selected.first().expect("a name selects one recording, and --selector requires --to");
    if let Some(to) = &command.qemu_log {
        return export_log(cluster, recording, to).await;
    }
    if let Some(to) = &command.perfetto {
        return crate::commands::inspect::perfetto::export(cluster, recording, to).await;
    }
    let attachments = packer.attachments(recording).await?;
    let transferred =
        transfer::export(&cluster.store, recording.id(), &attachments, BufWriter::new(out)).await?;
    let name = plain(&recording.manifest.name);
    eprintln!(
        "exported {name}: {}, {}",
        counted(transferred.events, "event"),
        counted(transferred.blocks, "block")
    );
    Ok(OK)
}

/// Waits a moment for the selected recordings that are in progress. The guests of a job that has just been killed are the
/// ones that its user wants most.
async fn wait_until_sealed(cluster: &Cluster, selector: &Selector) -> Result<()> {
    let request = v1::ListRequest { labels: selector.labels(&RecordingView::FIELDS), ..Default::default() };
    let is_pending = |recording: &Recording| {
        recording.row.state == RecordingState::Recording
            && recording_view(recording).matches(selector, unix_ms())
    };
    let mut backoff =
        Backoff::new(Duration::from_millis(100), Duration::from_secs(1)).with_timeout(SEAL_TIMEOUT);
    while stored_recordings(&cluster.store, request.clone()).await?.iter().any(is_pending)
        && backoff.wait().await
    {}
    Ok(())
}

/// Collects the files of `--with-emulator` and `--with-sources`.
struct Packer<'a> {
    cluster: &'a Cluster,
    command: &'a Export,
    /// The name and the attachments of the previous recording's emulator, which the next one usually has too.
    emulator: Option<(String, Attachments)>,
}

impl Packer<'_> {
    async fn attachments(&mut self, recording: &Recording) -> Result<Attachments> {
        let name = plain(&recording.manifest.name);
        let build = &recording.manifest.build;
        let mut attachments = Attachments::new();
        if self.command.with_emulator && recording.manifest.qemu().is_some() {
            attachments = match self.emulator.take() {
                Some((packed, attachments)) if packed == *build => attachments,
                _ => Portable::pack(&self.cluster.store, build)
                    .await
                    .with_context(|| format!("cannot add the emulator of {name}"))?
                    .into_attachments()?,
            };
            self.emulator = Some((build.clone(), attachments.clone()));
        }
        if self.command.with_sources {
            let opened = local_replay::open_locally(self.cluster, recording, &[]).inspect(Control::default());
            let paths = symbols::load(&opened).await?.table.source_files();
            let total = counted(paths.len(), "source file");
            if paths.is_empty() {
                eprintln!(
                    "heddle: warning: {name} has no source lines; build the guest with -g, or see `heddle symbols`"
                );
            } else if let left_out @ [first, ..] =
                &sources::attach(recording.id(), paths, &mut attachments)[..]
            {
                eprintln!(
                    "heddle: note: {name}: cannot add {} of {total}, such as {}; each must be at its path in the debug information",
                    left_out.len(),
                    plain(first)
                );
            }
        }
        Ok(attachments)
    }
}

/// Exports a recording to a file in `dir`. The file gets its final name only when it is complete.
async fn export_into(
    cluster: &Cluster,
    dir: &Path,
    recording: &Recording,
    attachments: &Attachments,
) -> Result<()> {
    // A recording's name can contain any character, including `/`.
    let name = &recording.manifest.name;
    let name: String =
        name.chars().map(|c| if c.is_alphanumeric() || "-_.".contains(c) { c } else { '_' }).collect();
    let path = dir.join(format!("{name}-{}.{EXTENSION}", recording.id().short()));
    let io_error = |error: std::io::Error| coded(USAGE, format!("cannot write {}: {error}", path.display()));
    create_output_dir(dir).map_err(io_error)?;
    let replacement = Replacement::by_rename(&path).map_err(io_error)?;
    let file = replacement.file().try_clone().map_err(io_error)?;
    transfer::export(&cluster.store, recording.id(), attachments, BufWriter::new(file)).await?;
    if !replacement.inherit_permissions().map_err(io_error)? {
        apply_user_umask(replacement.path(), 0o666)?;
    }
    replacement.commit().map_err(io_error)?;
    eprintln!("exported {}", path.display());
    Ok(())
}

/// Writes a recording's events in QEMU's own replay log format, and prints the QEMU command line that replays
/// the log.
async fn export_log(cluster: &Cluster, recording: &Recording, to: &Path) -> Result<u8> {
    let Some(spec) = recording.manifest.qemu() else {
        return Err(coded(USAGE, "--qemu-log applies only to QEMU recordings"));
    };
    let log = log_file::encode_log(&log::read_all(&cluster.store, recording.id()).await?, spec)?;
    write_output_file(to, log)?;
    let words: Vec<String> =
        log_file::replay_command_line(spec, to).iter().map(|word| quoted(word)).collect();
    output::line(words.join(" "))?;
    Ok(OK)
}
