//! Runs the command once, and collects what its stand-ins and its harness report.

use super::command::UserCommand;
use super::results::{self, Results};
use super::verdict::Verdict;
use crate::args::Exec;
use crate::catalog::recordings::Recording;
use crate::catalog::run_ending::Changes;
use crate::cluster::{Cluster, is_outage, outbox_dir_for};
use crate::output::{eprint_line, plain};
use crate::process::signals::unless_ignored;
use crate::stand_in::report::{self, Report, State};
use crate::stand_in::script::Settings;
use crate::stand_in::test_name::TestName;
use crate::stand_in::{naming, outage};
use crate::work::sources::Sources;
use anyhow::{Context, Result};
use heddle_link::private::private_dir;
use heddle_node::delivery::change::Change;
use heddle_node::delivery::{is_reachable, leftover};
use heddle_node::transfer::recovery;
use heddle_proto::RecordingId;
use heddle_proto::wire::RecordingState;
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// The time after the command's end for which a running guest is expected to end too. The command may have signalled it
/// without waiting.
const END_GRACE: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(10);

/// The resources that all runs of the command share.
pub struct Runner<'a> {
    pub arguments: &'a Exec,
    pub settings: Settings,
    pub command: UserCommand,
    /// The directory of the stand-ins.
    pub dir: &'a Path,
    /// The cluster, unless it has been unreachable so far.
    pub cluster: Option<Cluster>,
    /// Whether the store was reachable when it was last needed.
    pub is_reachable: bool,
}

/// One run of the command.
pub struct Run {
    pub verdict: Verdict,
    /// The guests in the order in which they started.
    pub reports: Vec<Report>,
    /// The file of `--results`, or the reason why it cannot be used.
    pub results: Option<Result<Results>>,
    /// Whether a guest may be missing from `reports`.
    pub lacks_report: bool,
    /// The tests that `heddle exec` itself runs in.
    pub outer_tests: Vec<TestName>,
}

impl Runner<'_> {
    /// Runs the command, and waits until the recordings of the guests that have ended are stored.
    pub async fn run(&mut self, chaos_seed: Option<u64>) -> Result<Run> {
        let dir = self.dir;
        private_dir(&self.outbox_dir()?, true)?;
        self.settings.chaos_seed = chaos_seed;
        self.settings.save(dir)?;
        naming::forget_tests(dir);
        std::fs::write(dir.join(report::ALL_WRITTEN), "")
            .with_context(|| format!("cannot write to {}", dir.display()))?;
        let results_path = self.arguments.results.as_deref();
        let modified = results_path.and_then(results::modified);
        let status = tokio::select! {
            status = self.command.run() => status?,
            never = outage::watch(self.settings.cluster.as_deref(), dir) => match never {},
        };
        let program = Path::new(&self.arguments.command[0]).file_name().unwrap_or_default();
        let is_qemu = program.as_encoded_bytes().starts_with(b"qemu-system-");
        let verdict = Verdict { status, signal: self.command.signal(), is_qemu };
        let mut reports = collect_reports(dir).await;
        if self.cluster.is_none() && reports.iter().any(|report| report.guest.id.is_some()) {
            self.cluster = Cluster::open(self.settings.cluster.as_deref()).await.ok();
        }
        self.is_reachable = match &self.cluster {
            Some(cluster) => upload_leftovers(cluster, &mut reports).await,
            None => false,
        };
        let lacks_report = !dir.join(report::ALL_WRITTEN).exists();
        if lacks_report {
            eprintln!(
                "heddle: warning: the summary is incomplete, because {} was full or removed",
                dir.display()
            );
        }
        let results = results_path.map(|path| Results::read(path, modified));
        Ok(Run { verdict, reports, results, lacks_report, outer_tests: self.settings.outer_tests.clone() })
    }

    /// Labels and deletes recordings, or leaves that to the next upload during an outage.
    pub async fn apply(&mut self, list: Vec<Change>) -> Result<()> {
        let store = self.cluster.as_ref().filter(|_| self.is_reachable).map(|cluster| &cluster.store);
        let mut changes = Changes { store, outbox_dir: &self.outbox_dir()? };
        for change in list {
            changes.make(change).await;
        }
        self.is_reachable = changes.store.is_some();
        Ok(())
    }

    /// Attaches sources to recordings. A failure is only a warning, because the recordings are complete without them.
    pub async fn attach_sources(&self, mut sources: Sources, ids: Vec<RecordingId>) {
        let mut warnings = BTreeSet::new();
        for id in ids {
            let attach = async {
                let cluster = self
                    .cluster
                    .as_ref()
                    .filter(|_| self.is_reachable)
                    .context("the cluster is unreachable")?;
                sources.attach(cluster, &Recording::from_row(cluster.store.get(id).await?)?).await
            };
            let Err(error) = attach.await else { continue };
            warnings.insert(format!("{error:#}"));
            if is_outage(&error) {
                break;
            }
        }
        for warning in warnings {
            eprint_line(format_args!(
                "heddle: warning: some recordings have no sources: {}; see `heddle symbols --sources`",
                plain(&warning)
            ));
        }
    }

    /// Returns the directory in which data waits for the cluster.
    pub fn outbox_dir(&self) -> Result<PathBuf> {
        match &self.cluster {
            Some(cluster) => Ok(cluster.outbox_dir.clone()),
            None => outbox_dir_for(self.settings.cluster.as_deref().unwrap_or_default()),
        }
    }
}

/// Uploads what recorders have left on disk, and updates their reports. Returns whether the store is reachable.
async fn upload_leftovers(cluster: &Cluster, reports: &mut [Report]) -> bool {
    let Cluster { store, coordinator, outbox_dir, .. } = cluster;
    let pending = reports.iter_mut().filter(|report| report.guest.state == State::Pending);
    let pending = Vec::from_iter(pending.filter_map(|report| Some((report.guest.id?, report))));
    if let Some((id, _)) = pending.last()
        && !is_reachable(store, *id).await
    {
        return false;
    }
    if !recovery::undelivered(outbox_dir).is_empty() {
        eprintln!("heddle: uploading what an outage has left in {}", outbox_dir.display());
    }
    let outcomes = match pending.is_empty() {
        true => recovery::recover(store, coordinator, outbox_dir).await,
        false => recovery::recover_all(store, coordinator, outbox_dir).await,
    };
    for outcome in outcomes {
        eprintln!("heddle: {outcome}");
        if matches!(outcome, recovery::Outcome::Failed(error) if is_outage(&error)) {
            return false;
        }
    }
    for (id, report) in pending.into_iter().filter(|(id, _)| !leftover::exists(outbox_dir, *id)) {
        let Ok(id) = leftover::final_id(store, id, &report.token).await else { return false };
        report.is_lost |= !store.get(id).await.is_ok_and(|row| row.state == RecordingState::Sealed);
        (report.guest.id, report.guest.state) = (Some(id), State::Recorded);
    }
    true
}

/// Waits until the recordings of the guests that have ended are sealed, and takes the report of every guest.
async fn collect_reports(run_dir: &Path) -> Vec<Report> {
    let ended = Instant::now();
    let sealing = async {
        for path in report::list(run_dir) {
            while let (report, true) = report::read(&path)
                && (report.guest.state != State::Running || ended.elapsed() < END_GRACE)
            {
                tokio::time::sleep(POLL).await;
            }
        }
    };
    tokio::select! {
        () = sealing => {}
        () = unless_ignored(Signal::TERM) => {}
        () = unless_ignored(Signal::INT) => {}
    }
    let reports = report::list(run_dir).into_iter().map(|path| {
        let (mut report, is_alive) = report::read(&path);
        // The next run of the command must not find it again.
        let _ = std::fs::remove_file(&path);
        if !is_alive && matches!(report.guest.state, State::Running | State::Ending) {
            report.guest.state = State::Failed;
            report.is_lost = true;
            report.guest.problems.push("its recorder was killed, so its disk writes may be lost".into());
        }
        report
    });
    reports.filter(|report| report.guest.state != State::Invalid).collect()
}
