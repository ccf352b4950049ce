//! `heddle events`: prints the events of a recording.

use crate::args::{Events, Format};
use crate::catalog::import::find_or_import;
use crate::cluster::Cluster;
use crate::exit::{OK, USAGE, coded};
use crate::output;
use crate::work::local_replay;
use anyhow::Result;
use heddle_proto::event::KIND_NAMES;
use heddle_proto::{Body, Chunk, Event, RecordingId, Role};
use heddle_store::log::LogReader;
use serde::Serialize;
use serde_json::Value;
use std::io::Write;

/// An event, as printed by `-o json`.
#[derive(Serialize)]
struct EventRow<'a> {
    /// The index of the event in the log.
    event: u64,
    icount: u64,
    role: Role,
    kind: &'static str,
    body: &'a Body,
}

/// Prints the events that match the command's filters: event kind, emulator thread and icount range.
pub async fn run(cluster: &Cluster, command: Events, format: Format) -> Result<u8> {
    let code = match &command.kind {
        None => None,
        Some(kind) => {
            let at = KIND_NAMES.iter().position(|name| name == kind);
            Some(at.ok_or_else(|| {
                coded(
                    USAGE,
                    format!("unknown event kind {kind:?}; valid kinds are {}", KIND_NAMES.join(", ")),
                )
            })?)
        }
    };
    let recording = find_or_import(cluster, &command.recording, false).await?;
    let from = local_replay::icount(cluster, &recording, &command.from).await?;
    let to = match &command.to {
        Some(to) => local_replay::icount(cluster, &recording, to).await?,
        None => u64::MAX,
    };
    let is_selected = |event: &Event| {
        code.is_none_or(|code| usize::from(event.body.code()) == code)
            && command.role.as_ref().is_none_or(|role| *role == event.role.to_string())
            && (from..=to).contains(&event.icount)
    };
    if command.follow {
        return follow(cluster, recording.id(), is_selected, format).await;
    }
    let mut log = LogReader::open(&cluster.store, recording.id()).await?;
    let mut out = std::io::BufWriter::new(std::io::stdout());
    output::exit_on_broken_pipe(print(&mut log, is_selected, format, &mut out).await)?;
    output::exit_on_broken_pipe(out.flush().map_err(Into::into))?;
    Ok(OK)
}

/// Prints the selected events while reading the log. JSON and YAML output is a single list, which is streamed
/// so that it is never held in memory as a whole.
async fn print(
    log: &mut LogReader,
    is_selected: impl Fn(&Event) -> bool,
    format: Format,
    out: &mut impl Write,
) -> Result<()> {
    let mut is_empty = true;
    while let Some((first, events)) = log.next().await? {
        for (index, event) in (first..).zip(&events).filter(|(_, event)| is_selected(event)) {
            match format {
                Format::Table | Format::Wide | Format::Name => writeln!(out, "{index:>8} {event}")?,
                Format::Yaml => write!(out, "{}", serde_norway::to_string(&[to_json(index, event)?])?)?,
                Format::Json => {
                    let text = serde_json::to_string_pretty(&to_json(index, event)?)?.replace('\n', "\n  ");
                    write!(out, "{}\n  {text}", if is_empty { "[" } else { "," })?;
                }
            }
            is_empty = false;
        }
    }
    match (format, is_empty) {
        (Format::Json | Format::Yaml, true) => writeln!(out, "[]")?,
        (Format::Json, false) => writeln!(out, "\n]")?,
        _ => {}
    }
    Ok(())
}

fn to_json(index: u64, event: &Event) -> serde_json::Result<Value> {
    let kind = KIND_NAMES[usize::from(event.body.code())];
    serde_json::to_value(EventRow {
        event: index,
        icount: event.icount,
        role: event.role,
        kind,
        body: &event.body,
    })
}

/// Prints events as the store commits them. JSON and YAML formats both print one JSON object per line.
async fn follow(
    cluster: &Cluster,
    id: RecordingId,
    is_selected: impl Fn(&Event) -> bool,
    format: Format,
) -> Result<u8> {
    let mut failed = None;
    let take = |chunk: Chunk| {
        let print = || {
            let events = chunk.events()?;
            let mut out = std::io::stdout().lock();
            for (index, event) in (chunk.header.first_event..).zip(&events).filter(|(_, e)| is_selected(e)) {
                match format {
                    Format::Json | Format::Yaml => writeln!(out, "{}", to_json(index, event)?)?,
                    _ => writeln!(out, "{index:>8} {event}")?,
                }
            }
            out.flush()?;
            anyhow::Ok(())
        };
        failed = print().err();
        failed.is_none()
    };
    cluster.store.follow(id, 0, take).await?;
    output::exit_on_broken_pipe(failed.map_or(Ok(()), Err))?;
    Ok(OK)
}
