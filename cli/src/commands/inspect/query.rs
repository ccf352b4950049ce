//! `heddle query`: lists the moments at which a guest accesses memory, calls a function, traps, races or prints a text.

mod hit;
mod question;
pub(super) mod races;

use crate::args::{self, Format};
use crate::catalog::import::find_or_import;
use crate::catalog::recordings::{self, Recording, name_and_id};
use crate::catalog::symbols::store_symbol_files;
use crate::cluster::Cluster;
use crate::exit::{ErrorKind, NOTHING, OK, coded, error_kind, exit_code};
use crate::output::{self, counted};
use crate::work::batch::with_events;
use crate::work::locate::{self, Point};
use crate::work::queries::{self, print_note};
use anyhow::Result;
use heddle_proto::RecordingId;
use heddle_proto::query::{Coverage, HitKind, MemoryBase, SymbolFile};
use heddle_proto::question::sources::is_sources;
use heddle_proto::question::{Answer, Match, Query, Question, Subject, TaskFilter};
use std::collections::HashMap;

const MOVED: &str =
    "if the program runs at another address than it was linked for, add it with --symbols FILE@ADDRESS";

/// The recordings for which the query has failed.
struct Failures {
    /// Whether the query goes on after a failure, because it has other recordings.
    continues: bool,
    count: usize,
    exit_code: u8,
}

impl Failures {
    fn add(&mut self, recording: &Recording, error: anyhow::Error) -> Result<()> {
        if !self.continues {
            return Err(error);
        }
        let error = error.context(name_and_id(recording));
        output::error::print(&error);
        // Code 4 would claim that the recording has no hits.
        let code = Some(exit_code(&error)).filter(|code| *code != NOTHING).unwrap_or(crate::exit::UNEXPECTED);
        self.count += 1;
        self.exit_code = self.exit_code.max(code);
        Ok(())
    }
}

/// Prints the hits as they arrive. Returns exit code 4 if there are none.
pub async fn run(cluster: &Cluster, command: args::Query, format: Format) -> Result<u8> {
    queries::with_indexing(cluster, async |indexing| ask(cluster, command, format, indexing).await).await
}

async fn ask(
    cluster: &Cluster,
    command: args::Query,
    format: Format,
    indexing: &mut Option<queries::Indexing>,
) -> Result<u8> {
    let (name, search) = question::parse(&command, format)?;
    let recordings = match &command.selector {
        Some(selector) => with_events(recordings::selected(cluster, selector).await?, selector)?,
        None => vec![find_or_import(cluster, name, command.emulator.is_trusted).await?],
    };
    let symbol_files = store_symbol_files(cluster, &command.symbols, &recordings).await?;
    let is_selection = command.selector.is_some();
    let range = [&command.after, &command.before];
    // The recordings of a selection are replayed in parallel anyway.
    if !is_selection && !matches!(search.subject, Subject::Console(_)) {
        queries::check_names(cluster, &recordings[0], Some(&search), range, &symbol_files).await?;
        let is_forward = !search.is_backward;
        *indexing =
            queries::index_on_first_use(cluster, &recordings[0], command.spans, is_forward, format).await;
    }
    let mut failures = Failures { continues: is_selection, count: 0, exit_code: OK };
    let mut targets = vec![];
    for recording in &recordings {
        match queries::target(cluster, recording, range, &symbol_files, command.spans).await {
            Ok(target) => targets.push(target),
            Err(error) => failures.add(recording, error)?,
        }
    }
    let by_id: HashMap<RecordingId, &Recording> =
        recordings.iter().map(|recording| (recording.id(), recording)).collect();
    let is_whole = command.after.is_none()
        && command.before.is_none()
        && command.value.is_none()
        && !recordings.iter().any(|recording| recording.manifest.is_tail);
    let is_line = search.subject.is_instruction();
    let end = recordings[0].row.committed_icount;
    let starts_after_end = !is_selection && targets.iter().any(|target| target.from_icount > end);
    let no_hits = match &search.subject {
        _ if starts_after_end => format!("no hits: --after is too late, because the recording ends at icount {}", output::grouped(end)),
        _ if command.process.is_some() => {
            "no hits meet the conditions; `heddle profile` lists the processes and tasks".into()
        }
        _ if !command.conditions.is_empty() => "no hits meet the conditions".into(),
        Subject::Syscalls(_) => {
            "no hits; a C library may make a different system call, such as openat for open".into()
        }
        Subject::Accesses { memory, .. }
            if is_whole && memory.offset == 0 && matches!(memory.base, MemoryBase::Symbol(_)) =>
        {
            format!("no hits at {memory}; {MOVED}")
        }
        Subject::Accesses { memory, .. } => format!("no hits at {memory}"),
        Subject::Calls(name) if is_whole => {
            format!(
                "no hits: {} never ran at its address. Its calls may have been inlined; or {MOVED}",
                output::plain(name)
            )
        }
        Subject::Races(_) => "no races of the kinds that one run shows; `heddle diff GOOD GOOD BAD` finds others, such as a lost wakeup".into(),
        _ => "no hits".into(),
    };
    let has_files = !symbol_files.is_empty()
        || recordings.iter().any(|recording| {
            SymbolFile::from_labels(&recording.manifest.labels).iter().any(|file| !is_sources(file))
        });
    let has_names = matches!(
        search.subject,
        Subject::Accesses { .. } | Subject::Calls(_) | Subject::Line { .. } | Subject::Syscalls(_)
    );
    let hint = if has_files && has_names && !starts_after_end {
        ". A symbol file must be the build that the guest ran"
    } else {
        ""
    };
    let no_hits = match recordings.iter().any(|recording| recording.manifest.is_tail) {
        true => no_hits + ". --keep-last has discarded the start of the run",
        false => no_hits,
    };
    let shows_callers = command.exceptions && search.limit == Some(1) && !output::is_machine_readable(format);
    let query = Query { question: Question::Search(search), symbol_files: symbol_files.clone() };
    let mut answers = queries::start(cluster, query, targets, command.spans)?;
    let mut count = 0;
    while let Some((id, answer)) = answers.next().await? {
        let Some(recording) = by_id.get(&id) else { continue };
        match answer {
            Answer::Races(races) => {
                count += races.len();
                races::print(&races, recording, is_selection, format)?;
            }
            Answer::Hits(hits) => {
                count += hits.len();
                hit::print(
                    &hits,
                    recording,
                    hit::Layout {
                        shows_recording: is_selection,
                        is_line,
                        format,
                        symbols: &command.symbols.files,
                    },
                )?;
                for file in hits.iter().filter_map(|one| one.values.as_ref()?.unmatched.as_ref()) {
                    print_note(format!(
                        "no symbol file matches the code of {file}; pass the build that the guest ran with --symbols"
                    ));
                }
                // After a jump to a bad address, only the stack shows which code is at fault.
                if let [Match { hit, .. }] = &hits[..]
                    && shows_callers
                    && hit.kind == HitKind::Exception
                    && hit.at.as_ref().is_some_and(|at| at.function.is_none())
                {
                    let point = Point { id, pc: None, icount: Some(hit.icount) };
                    let backtrace = locate::source(cluster, point, &symbol_files).await.backtrace_text();
                    backtrace.lines().skip(1).try_for_each(|line| output::line(line.into()))?;
                }
            }
            Answer::Note(note) => print_note(note),
            Answer::Failed { code, message } => {
                failures.add(recording, queries::failure(id, code, &message))?
            }
            _ => {}
        }
    }
    // A script that expects no hits must not pass because of a typo.
    if let Some(process) =
        command.process.as_ref().filter(|_| failures.count + count == 0 && format == Format::Json)
    {
        ensure_process(cluster, &recordings, process, &symbol_files, command.spans).await?;
    }
    match (failures.count, count) {
        (0, 0) => Err(ErrorKind::NoHits.error(NOTHING, no_hits + hint)),
        (0, _) => Ok(OK),
        (failed, _) => {
            let text = format!("the query failed for {failed} of {}", counted(recordings.len(), "recording"));
            Err(coded(failures.exit_code, text))
        }
    }
}

/// Fails unless a process or task runs in one of the recordings. This needs another replay.
async fn ensure_process(
    cluster: &Cluster,
    recordings: &[Recording],
    process: &str,
    symbol_files: &[SymbolFile],
    spans: Option<u32>,
) -> Result<()> {
    for recording in recordings {
        let target = queries::target(cluster, recording, [&None, &None], symbol_files, spans).await?;
        let tasks = Some(TaskFilter { process: Some(process.into()) });
        let question = Question::Profile { coverage: Coverage::None, tasks };
        let query = Query { question, symbol_files: symbol_files.to_vec() };
        let profile = queries::profile(cluster, recording, target, query, spans, Format::Json).await;
        // The command has already earned the exit code for no hits.
        let profile = profile.map_err(|error| {
            error_kind(&error)
                .error(NOTHING, format!("no hits, but cannot check that {process:?} ran: {error:#}"))
        })?;
        if profile.instructions() > 0 {
            return Ok(());
        }
    }
    Err(coded(NOTHING, format!("no process or task {process:?} ever runs; `heddle profile` lists them")))
}
