//! Records one run of a guest in this process, on either emulator.

use super::lifecycle::{self, Closing, RunEnd, Summary, instructions, prepare_outbox};
use super::{builtin, qemu};
use crate::args::{Format, Record};
use crate::catalog::recordings::parse_labels;
use crate::catalog::run_ending;
use crate::catalog::symbols::read_symbol_files;
use crate::cluster::Cluster;
use crate::exit::{INTERRUPTED, OK, UNEXPECTED};
use crate::output::{self, counted};
use crate::terminal::{Terminal, read_piped_input};
use crate::work::verification;
use anyhow::Result;
use heddle_inspect::symbol_file::LocalSymbolFile;
use heddle_node::control::chaos;
use heddle_node::control::console::{Console, GuestEnd, Watermarks};
use heddle_node::delivery::Recorded;
use heddle_node::files::symbol_files;
use heddle_node::guest::{Conditions, Supervised, Supervisor, Typing};
use heddle_proto::RecordingId;
use heddle_proto::run::{FailureKind, RunOptions, RunOutcome};
use heddle_replay_engine::io::RecordControls;
use heddle_store::StoreClient;
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// The interval between checks whether the recording has been opened.
const OPEN_POLL: Duration = Duration::from_millis(10);

/// One run of a guest.
#[derive(Clone)]
pub struct LocalRun {
    pub guest: Record,
    pub store: StoreClient,
    pub coordinator: String,
    pub outbox_dir: PathBuf,
    pub name: Option<String>,
    pub labels: BTreeMap<String, String>,
    /// The options that the recording keeps.
    pub options: RunOptions,
    /// The zero-based index of the run in a series of `--repeat`.
    pub number: u32,
    pub format: Format,
    /// The files of `--symbols`.
    pub symbol_files: Vec<LocalSymbolFile>,
}

/// The JSON keys that a local recording adds to the summary of `heddle record`.
#[derive(Serialize)]
struct LocalKeys {
    /// The icount at which the recording starts. It is 0 unless `--keep-last` dropped the beginning.
    begins_at: u64,
    #[serde(flatten)]
    qemu: Option<QemuKeys>,
}

#[derive(Serialize)]
struct QemuKeys {
    snapshots: u64,
    /// Whether the recording is truncated because QEMU did not exit cleanly.
    cut: bool,
    qemu_cpu_seconds: f64,
    /// False if `--keep-if fail` deleted the recording.
    kept: bool,
}

/// The emulator's part of a run, which has been validated but not started.
pub enum Prepared {
    Builtin(Box<heddle_node::builtin::record::RecordRequest>),
    Qemu(Box<heddle_node::qemu::record::QemuRequest>),
}

impl LocalRun {
    /// Describes the first run of a guest.
    pub async fn new(
        cluster: &Cluster,
        guest: Record,
        options: RunOptions,
        format: Format,
    ) -> Result<LocalRun> {
        let common = guest.common();
        Ok(LocalRun {
            store: cluster.store.clone(),
            coordinator: cluster.file.coordinator.clone(),
            labels: parse_labels(&common.labels)?,
            symbol_files: read_symbol_files(&common.symbols)?,
            outbox_dir: prepare_outbox(cluster, common).await?,
            name: common.name.clone(),
            options,
            number: 0,
            format,
            guest,
        })
    }

    /// Reads and validates the guest's files. Nothing is stored yet.
    pub async fn prepare(&self) -> Result<Prepared> {
        let name = self.name.clone();
        let mut labels = self.labels.clone();
        self.options.write_to(&mut labels);
        Ok(match &self.guest {
            Record::Builtin(command) => {
                let mut request = builtin::request(command, self.outbox_dir.clone())?;
                request.name = name;
                request.labels = labels;
                request.seed = request.seed.map(|seed| seed.wrapping_add(self.number.into()));
                request.controls = RecordControls {
                    chaos_seed: self.options.chaos_seed,
                    max_instructions: self.options.max_instructions,
                    script: None,
                };
                if !request.machine.has_chaos()
                    && let Some(seed) = request.controls.chaos_seed.take()
                {
                    request.shift = chaos::vary_shift(request.shift, seed);
                }
                Prepared::Builtin(Box::new(request))
            }
            Record::Qemu(command) => {
                let mut request =
                    qemu::request(command, self.outbox_dir.clone(), self.number == 0, self.format).await?;
                request.name = name;
                request.labels = labels;
                if let Some(seed) = self.options.chaos_seed {
                    request.planned.add_chaos(seed);
                }
                Prepared::Qemu(Box::new(request))
            }
        })
    }

    /// Attaches the files of `--symbols` to a recording of this run. A failure is only a warning, because the recording
    /// is complete without them.
    pub async fn attach_symbols(&self, id: RecordingId) {
        if let Err(error) = symbol_files::attach(&self.store, id, &self.symbol_files).await {
            eprintln!(
                "heddle: warning: {error:#}; try again with `heddle symbols {} --add FILE`",
                id.short()
            );
        }
    }

    /// Returns the script that sends `input` to the guest.
    pub fn typing(&self, input: &[u8]) -> Typing {
        let script =
            chaos::input_script(input, self.guest.common().prompt.as_deref(), self.options.chaos_seed);
        Typing::prompted(script, matches!(self.guest, Record::Builtin(_)))
    }

    /// Runs and records the guest until it ends or meets one of the conditions.
    pub async fn record(
        &self,
        prepared: Prepared,
        conditions: Conditions,
        typing: Option<Typing>,
        console: Console,
        watermarks: Watermarks,
    ) -> Result<(Recorded, Supervised)> {
        let script = typing.as_ref().map(|typing| typing.script.clone());
        let (supervisor, console) = Supervisor::start(conditions, typing, console, &watermarks);
        let coordinator = Some(self.coordinator.clone());
        let recorded = match prepared {
            Prepared::Builtin(mut request) => {
                request.controls.script = script.map(|script| Box::new(script) as _);
                heddle_node::builtin::record::record(
                    &self.store,
                    coordinator,
                    *request,
                    console,
                    watermarks,
                    &mut |_| {},
                )
                .await?
            }
            Prepared::Qemu(request) => {
                heddle_node::qemu::record::record(&self.store, coordinator, *request, console, watermarks)
                    .await?
            }
        };
        let supervised = supervisor.finish(&recorded);
        Ok((recorded, supervised))
    }
}

/// Records a guest with this terminal as its console, and returns the command's exit code.
pub async fn run(cluster: &Cluster, run: LocalRun, format: Format) -> Result<u8> {
    // Validate the guest before switching the terminal to raw mode or storing anything.
    let prepared = run.prepare().await?;
    let common = run.guest.common();
    // Chaos scheduling also times the input, so it must have all of the input beforehand.
    let typing = run
        .options
        .chaos_seed
        .map(|_| read_piped_input(common.prompt.is_some()))
        .transpose()?
        .map(|input| run.typing(&input));
    let (terminal, console) = Terminal::open(common, &run.outbox_dir, format)?;
    let watermarks = Watermarks::default();
    let started = Instant::now();
    let conditions = Conditions { options: run.options.clone(), ..Conditions::default() };
    let recording = run.record(prepared, conditions, typing, console, watermarks.clone());
    // With `--keep-last`, the recording that remains is known only at the end.
    let follows = common.verify && common.keep_last.is_none();
    let (recorded, verification) =
        lifecycle::verify_during(cluster, recording, follows.then(|| opened(&watermarks))).await;
    let was_terminated = terminal.was_terminated();
    let is_printed = terminal.close().await;
    let (recorded, Supervised { failure, lacks_result, .. }) = recorded?;
    qemu::report_disk_writes(&recorded.disk_writes, !common.quiet && !output::is_machine_readable(format));
    let failure = failure.map(|failure| (failure.kind, failure.reason));
    let outcome = RunEnd { guest_code: recorded.exit_code, failure, was_terminated, lacks_result };

    let qemu = if let Record::Qemu(command) = &run.guest { Some(command) } else { None };
    let is_kept = qemu.is_none_or(|command| command.keep_if == "always")
        || outcome.failure.is_some()
        || recorded.is_truncated
        || lacks_result;
    let extra = LocalKeys {
        begins_at: recorded.from.icount,
        qemu: qemu.map(|_| QemuKeys {
            snapshots: recorded.snapshots,
            cut: recorded.is_truncated,
            qemu_cpu_seconds: recorded.qemu_cpu_seconds,
            kept: is_kept,
        }),
    };
    let summary = Summary::new(&recorded, &watermarks, started, extra);
    if is_kept {
        run.attach_symbols(recorded.id).await;
    }
    if !is_kept {
        if let Some(verification) = verification {
            verification::Verification::cancel(verification).await;
        }
        cluster.store.delete_as(recorded.id, &recorded.token).await?;
    } else if !recorded.is_truncated {
        outcome.store(&cluster.store, &run.guest, recorded.id, &run.options).await;
    } else if outcome.failure.as_ref().is_some_and(|(kind, _)| *kind != FailureKind::Reset) {
        run_ending::store_end(&cluster.store, recorded.id, Some(RunOutcome::Failed), None).await;
    }
    let mut line = format!(
        "recorded {}: {}, {}, ",
        recorded.name,
        instructions(recorded.from, recorded.end),
        counted(output::grouped(recorded.end.event), "event"),
    );
    if qemu.is_some() {
        line += &format!("{}, ", counted(recorded.snapshots, "snapshot"));
    }
    line += &format!("{:.1} s", summary.seconds);
    if !is_kept {
        line += "; deleted, because the guest passed (--keep-if fail)";
    } else if recorded.is_truncated {
        line += "; QEMU did not exit cleanly, so the recording is truncated (state `cut`)";
    } else if lacks_result {
        let end = if recorded.guest_end == GuestEnd::Reset { "reset the machine" } else { "was stopped" };
        line += &format!("; the guest {end} and gave no exit code, so the run has no outcome");
    }
    let closing = Closing { verifies: common.verify && is_kept, is_quiet: common.quiet };
    let code = summary.finish(cluster, &line, outcome, &run.options, closing, format).await?;
    let code = if code == OK && !is_printed { INTERRUPTED } else { code };
    Ok(if recorded.disk_writes.failures.is_empty() { code } else { code.max(UNEXPECTED) })
}

/// Returns the id of a recording as soon as the recording is open.
async fn opened(watermarks: &Watermarks) -> RecordingId {
    loop {
        if let Some(id) = watermarks.recording.get() {
            return *id;
        }
        tokio::time::sleep(OPEN_POLL).await;
    }
}
