//! The planner: turns a [`JobSpec`] into a job's first tasks by splitting the recording at its snapshots.

use crate::work::job::{Span, Task, Work};
use crate::work::spec::{InvalidSpec, JobSpec};
use heddle_proto::qemu::EVENT_COST;
use heddle_proto::v1::{RecordingRow, RolePlan, SnapshotRow};
use heddle_proto::wire::Phase;
use heddle_proto::{CheckpointKind, Manifest, Role};

/// Bounds on how finely the planner splits a recording.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// The maximum number of spans.
    pub spans_max: usize,
    /// The desired maximum length of a span, in instructions. It applies only if the client did not specify
    /// the number of spans.
    pub span_instructions: u64,
}

impl Limits {
    /// The limits for a job that is not an entry of a batch.
    pub const SINGLE_JOB: Limits = Limits { spans_max: 1024, span_instructions: u64::MAX };

    /// Returns these limits, or a limit of one span if the recording's snapshots do not replay.
    pub fn serial_if(self, is_serial: bool) -> Limits {
        if is_serial { Limits { spans_max: 1, ..self } } else { self }
    }
}

/// Returns the first tasks of a job on the recording that `row` and `manifest` describe.
pub fn tasks(
    spec: &JobSpec,
    row: &RecordingRow,
    manifest: &Manifest,
    limits: Limits,
) -> Result<Vec<Task>, InvalidSpec> {
    if manifest.is_tail && matches!(spec, JobSpec::Hunt { replaces_files: true, .. }) {
        return Err(InvalidSpec::NoPowerOn);
    }
    let mut spans = split(row, manifest, span_count(spec, row, limits));
    let JobSpec::Hunt { from_icount, until, replaces_files: false, .. } = *spec else {
        return Ok(spans.into_iter().map(|span| task(spec, span)).collect());
    };
    let first = spans.iter().rposition(|span| span.from_icount <= from_icount);
    spans.drain(..first.unwrap_or(0));
    if let Some(until) = until {
        let count = spans.iter().take_while(|span| span.from_icount < until).count();
        spans = Vec::from_iter(spans.into_iter().take(count.max(1)).reduce(Span::joined));
    }
    let mut tasks = Vec::from_iter(spans.into_iter().map(|span| task(spec, span)));
    if from_icount > tasks[0].span.from_icount.max(manifest.first_icount(&row.snapshots)) {
        tasks[0].snapshot_icount = Some(from_icount);
    }
    Ok(tasks)
}

/// Splits the recording that `row` and `manifest` describe into at most `count` spans.
pub fn split(row: &RecordingRow, manifest: &Manifest, count: usize) -> Vec<Span> {
    let event_cost = if manifest.qemu().is_some() { EVENT_COST } else { 0 };
    spans(row, manifest.beginning(&row.snapshots), count, event_cost)
}

/// Returns one task that covers a whole recording of `instructions` instructions.
pub fn whole(spec: &JobSpec, instructions: u64) -> Vec<Task> {
    vec![task(spec, Span { instructions, ..Span::default() })]
}

fn task(spec: &JobSpec, span: Span) -> Task {
    match spec {
        JobSpec::Replay { .. } | JobSpec::Hunt { .. } => Task::new(Work::Replay, Phase::Spans, span),
        JobSpec::Index { .. } => Task::new(Work::Index, Phase::Index, span),
        JobSpec::Record { .. } => Task::new(Work::Record, Phase::Recording, span),
        JobSpec::Archive { .. } => Task::new(Work::Archive, Phase::Archiving, span),
    }
}

/// Returns the desired number of spans. The planner creates fewer spans if the recording has too few
/// snapshots.
fn span_count(spec: &JobSpec, row: &RecordingRow, limits: Limits) -> usize {
    let count = match spec {
        JobSpec::Replay { spans: Some(spans) } => *spans as usize,
        JobSpec::Replay { spans: None } => {
            row.committed_icount.div_ceil(limits.span_instructions.max(1)) as usize + 1
        }
        // A hunt that replaces files must run from power-on as one span, because the recording's snapshots
        // contain the original files.
        JobSpec::Hunt { replaces_files: true, .. } => 1,
        // Splitting at every snapshot makes the first diverging span as short as possible.
        JobSpec::Hunt { .. } => row.snapshots.len() + 1,
        JobSpec::Index { .. } | JobSpec::Record { .. } | JobSpec::Archive { .. } => 1,
    };
    count.min(limits.spans_max)
}

/// Splits a recording at its snapshots into at most `count` spans of about equal cost.
///
/// `event_cost` is the cost of replaying one event, expressed in instructions. Events are expensive in QEMU,
/// because control passes between its vCPU thread and its iothread at each event.
///
/// `beginning` is the snapshot at which the recording starts, or `None` if it starts at power-on.
pub fn spans(
    row: &RecordingRow,
    beginning: Option<&SnapshotRow>,
    count: usize,
    event_cost: u64,
) -> Vec<Span> {
    let end = row.committed_icount;
    let start = beginning.map_or(0, |snapshot| snapshot.icount);
    let cost =
        |icount: u64, event: u64| u128::from(icount - start) + u128::from(event) * u128::from(event_cost);
    let whole = cost(end, row.committed_events);
    // Use only snapshots within the committed log, because a snapshot can be stored before the chunks that
    // precede it.
    let candidates: Vec<_> = row
        .snapshots
        .iter()
        .filter(|snapshot| {
            snapshot.event < row.committed_events && (start + 1..end).contains(&snapshot.icount)
        })
        .collect();
    let nearest = |part: u128| {
        let ideal = whole * part / count as u128;
        let distance = |at: &usize| cost(candidates[*at].icount, candidates[*at].event).abs_diff(ideal);
        (0..candidates.len()).min_by_key(distance)
    };
    // A hunt must be able to start at any snapshot, however close it is to another.
    let mut chosen: Vec<usize> = match count > candidates.len() {
        true => (0..candidates.len()).collect(),
        false => (1..count as u128).filter_map(nearest).collect(),
    };
    chosen.sort_unstable();
    chosen.dedup();
    // The first span has no start position, because the node looks up where the recording starts.
    let mut spans = vec![Span { instructions: end.saturating_sub(start), ..Span::default() }];
    for at in chosen {
        let snapshot = candidates[at];
        let last = spans.last_mut().expect("the list starts with one span");
        last.to_icount = snapshot.icount;
        last.to_event = snapshot.event;
        last.to_digest = snapshot.digest.to_vec();
        last.instructions = snapshot.icount - last.from_icount.max(start);
        spans.push(Span {
            snapshot_root: snapshot.root.to_vec(),
            from_icount: snapshot.icount,
            from_event: snapshot.event,
            instructions: end - snapshot.icount,
            ..Span::default()
        });
    }
    spans
}

/// Returns which thread (vCPU or iothread) runs each kind of checkpoint. This assignment is the same for all
/// recordings of the built-in machine.
pub fn roles() -> Vec<RolePlan> {
    let role = |kind| match kind {
        CheckpointKind::ClockWarpAccount | CheckpointKind::ClockVirtual => Role::Vcpu,
        CheckpointKind::Init
        | CheckpointKind::ClockWarpStart
        | CheckpointKind::ClockHost
        | CheckpointKind::ClockVirtualRt
        | CheckpointKind::Shutdown
        | CheckpointKind::ResetRequested
        | CheckpointKind::SuspendRequested
        | CheckpointKind::Reset => Role::Iothread,
    };
    CheckpointKind::ALL
        .into_iter()
        .map(|kind| RolePlan { checkpoint: format!("{kind:?}"), role: role(kind).to_string() })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    fn row(icounts: &[u64]) -> RecordingRow {
        RecordingRow {
            committed_icount: 1000,
            committed_events: 100,
            snapshots: icounts
                .iter()
                .map(|icount| SnapshotRow { icount: *icount, event: icount / 10, ..Default::default() })
                .collect(),
            ..Default::default()
        }
    }

    #[test]
    fn span_count_follows_the_spec_and_the_limits() {
        let limits = Limits { spans_max: 6, span_instructions: 400 };
        let with_files =
            JobSpec::Hunt { overrides: vec![], replaces_files: true, from_icount: 0, until: None, budget: 0 };
        for (spec, count) in [
            (JobSpec::Replay { spans: Some(2) }, 2),
            (JobSpec::Replay { spans: Some(u32::MAX) }, 6),
            (JobSpec::Replay { spans: None }, 4),
            (JobSpec::hunt_from(0, None), 5),
            (with_files, 1),
            (JobSpec::Index { snapshots: 9 }, 1),
        ] {
            assert_eq!(span_count(&spec, &row(&[200, 400, 600, 800]), limits), count, "{spec:?}");
        }
    }

    #[test]
    fn spans_are_adjacent_and_cover_the_recording() {
        for count in 1..12 {
            let spans = spans(&row(&[100, 250, 300, 480, 510, 700, 990]), None, count, 0);
            assert!(spans.len() <= count);
            assert_eq!(spans[0].from_icount, 0);
            assert_eq!(spans.last().map(|s| s.to_event), Some(0));
            for pair in spans.windows(2) {
                assert_eq!((pair[0].to_icount, pair[0].to_event), (pair[1].from_icount, pair[1].from_event));
            }
            assert_eq!(spans.iter().map(|s| s.instructions).sum::<u64>(), 1000);
        }
    }

    #[test]
    fn enough_spans_use_every_snapshot() {
        let spans = spans(&row(&[1, 2, 3, 990]), None, 5, 0);
        assert_eq!(Vec::from_iter(spans.iter().map(|span| span.from_icount)), [0, 1, 2, 3, 990]);
    }

    #[test]
    fn tail_recording_is_split_after_its_first_snapshot() {
        let row = row(&[600, 700, 800, 900]);
        let spans = spans(&row, row.snapshots.first(), 2, 0);
        assert_eq!(spans.iter().map(|span| span.instructions).collect::<Vec<_>>(), [200, 200]);
        assert_eq!((spans[0].from_icount, spans[0].to_icount, spans[1].from_icount), (0, 800, 800));
    }

    #[test]
    fn ignores_snapshot_beyond_the_committed_events() {
        let mut row = row(&[400, 900]);
        row.committed_events = 50;
        assert_eq!(spans(&row, None, 3, 0).len(), 2);
        assert_eq!(spans(&row, None, 1, 0).len(), 1);
    }
}
