//! Runs two replays with the plugin's tracer, and compares what it has written at each of their common pauses.
//!
//! The tracer sees the registers of x86, Arm and RISC-V, on QEMU 7.2 and since 9.0. The report says if it lacks some.

use super::Side;
use super::sampling::{advance_both, differing_registers, quiet_icount};
use super::traces::{self, Difference, Executed, Traces};
use crate::qemu::observe::{load_failure, span_facts};
use crate::qemu::plugin::{Plugin, explain_refusal};
use crate::qemu::stepper::{Reached, Stepper};
use anyhow::{Context, Result, anyhow, bail, ensure};
use heddle_observe::hits::Window;
use heddle_observe::job::{Goal, Job, SpanFacts};
use heddle_observe::trace::{self, FILE_BYTES, HEADER_BYTES, RECORDS_BYTES_MAX};
use heddle_proto::qemu::is_other_release;
use heddle_qemu::capabilities::Quirk;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};

/// The number of instructions between two pauses of a scan, and of a trace.
const SCAN_INTERVAL: u64 = 1_000_000;
const TRACE_INTERVAL: u64 = 100_000;
/// The first version of the plugin API that always reports the value of an access.
const API_WITH_VALUES: u64 = 4;

/// The kind and the extent of a run.
pub(super) enum Pass {
    /// The hashes of these instructions.
    Scan(Range<u64>),
    /// The traces of `window`. While a register differs, the run goes on up to `latest_end`, to see whether that has an effect.
    Trace { window: Range<u64>, latest_end: u64 },
}

/// The result of a run.
#[derive(Default)]
pub(super) struct Traced {
    /// The icounts that have been compared, unless there is a lasting difference.
    pub(super) covered: Range<u64>,
    /// The first interval between two pauses in which the hashes or the monitor's registers began to differ.
    pub(super) unequal: Option<Range<u64>>,
    /// The first difference that had an effect, or was still there at the end.
    pub(super) lasting: Option<Difference>,
    /// The first difference that was overwritten without any effect.
    pub(super) masked: Option<Difference>,
    /// The last instruction of the baseline that was compared.
    pub(super) last: Option<Executed>,
    /// Whether both traces have the general, floating-point and vector registers, and the flags.
    pub(super) has_all_registers: bool,
    pub(super) replayed: u64,
}

/// A replay with the tracer.
pub(super) struct Run {
    pub(super) stepper: Stepper,
    file: File,
}

/// The contents of a trace file.
pub(super) struct Output {
    hash: [u8; 8],
    pub(super) records: Vec<u8>,
    pub(super) is_truncated: bool,
}

impl Run {
    /// Starts a replay that traces the instructions of `window`.
    pub(super) fn trace(side: &Side, window: Range<u64>) -> Result<Run> {
        let goal = Goal::Trace { reads_values_back: !reports_values([side, side]) };
        Run::start(side, &Job::new(goal, Window { from: window.start, ..Window::ALL }), window.end)
    }

    fn start(side: &Side, job: &Job, to: u64) -> Result<Run> {
        let Side { span, build } = side;
        ensure!(build.is_tapped, "{} does not load Heddle's tap library", build.name);
        let mut span = span.clone();
        let job = job.encode(&SpanFacts { to, ..span_facts(&span, build)? });
        span.plugin = Some(Plugin::observer(job.into(), false, None));
        let mut stepper =
            Stepper::start(&span, build, false).map_err(|error| match load_failure(&error) {
                Some(reason) => anyhow!("{}: {}", build.name, explain_refusal(&reason)),
                None => error,
            })?;
        let path = stepper.started().scratch.path().join(trace::FILE.to_str()?);
        let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK;
        let file = File::options().read(true).write(true).custom_flags(flags).open(path);
        let file = file.context("cannot open the plugin's trace")?;
        ensure!(file.metadata()?.len() == FILE_BYTES as u64, "the plugin's trace has the wrong size");
        Ok(Run { stepper, file })
    }

    /// Reads and empties the trace. The guest must not be running.
    pub(super) fn take(&mut self) -> Result<Output> {
        let mut header = [[0; 8]; 2];
        self.file.read_exact_at(header.as_flattened_mut(), 0)?;
        let [hash, size] = header;
        let size = u64::from_ne_bytes(size);
        let mut records = vec![0; size.min(RECORDS_BYTES_MAX as u64) as usize];
        self.file.read_exact_at(&mut records, HEADER_BYTES as u64)?;
        self.file.write_all_at(&[0; HEADER_BYTES], 0)?;
        Ok(Output { hash, is_truncated: size > records.len() as u64, records })
    }
}

/// Returns whether both builds tell a plugin the value of each access, as QEMU does since 9.2. The tracer then hashes
/// the value that a store was meant to write. Otherwise it reads RAM back.
pub(super) fn reports_values(sides: [&Side; 2]) -> bool {
    sides.iter().all(|Side { build, .. }| match build.plugin_api {
        Some(newest) => newest >= API_WITH_VALUES,
        None => !build.capabilities().has(Quirk::HidesDeviceValues),
    })
}

/// Runs a pass up to its first difference. `skips_masked` says whether to go on after one that had no effect.
pub(super) fn run(
    [a, b]: [&Side; 2],
    pass: Pass,
    skips_masked: bool,
    is_cancelled: &dyn Fn() -> bool,
) -> Result<Traced> {
    let from = a.span.from.icount;
    let (Range { start, end }, latest_end, interval, window) = match pass {
        Pass::Scan(range) => (range.clone(), range.end, SCAN_INTERVAL, Window { before: 0, ..Window::ALL }),
        Pass::Trace { window, latest_end } => {
            (window.clone(), latest_end, TRACE_INTERVAL, Window { from: window.start, ..Window::ALL })
        }
    };
    let job = Job::new(Goal::Trace { reads_values_back: !reports_values([a, b]) }, window);
    let mut x = Run::start(a, &job, latest_end)?;
    let mut y = Run::start(b, &job, latest_end)?;
    if window.before == 0 {
        advance_both(&mut x.stepper, &mut y.stepper, start)?;
        x.take().and(y.take())?;
    }
    let mut traces = Traces::new(is_other_release(&a.build.name, &b.build.name));
    let mut traced = Traced::default();
    let mut equal_at = start;
    let mut position = start;
    while position < end || (position < latest_end && traces.has_open_difference()) {
        let end = if position < end { end } else { latest_end };
        ensure!(!is_cancelled(), "the task was cancelled");
        let due = end.min(position + interval);
        let is_quiet = |icount: &u64| quiet_icount(&a.span, *icount) == *icount;
        let next = match quiet_icount(&a.span, due) {
            quiet if quiet > position && due < latest_end => quiet,
            _ => (due..latest_end).find(is_quiet).unwrap_or(latest_end),
        };
        let reached = advance_both(&mut x.stepper, &mut y.stepper, next)?;
        let (p, q) = (x.take()?, y.take()?);
        let is_even = traces.compare(&p.records, &q.records);
        if traces.lasting.is_some() || (traces.masked.is_some() && !skips_masked) {
            break;
        }
        ensure!(!p.is_truncated && !q.is_truncated, "the trace of one interval is too large");
        let ending = match &reached {
            (Reached::Exited(output), _) => bail!("the baseline has exited: {output}"),
            _ if x.stepper.has_stalled => bail!("the baseline is stuck at icount {}", x.stepper.icount),
            // The guest may have powered off in both replays.
            (one, other) if one == other => None,
            (_, Reached::Stuck(at)) => Some((traces::STALL, super::sampling::stall_line(*at))),
            (_, Reached::Exited(output)) => Some((traces::EXIT, super::sampling::exit_line(output))),
            (_, Reached::Target) => Some((traces::STALL, "side A powers off, side B goes on".into())),
        };
        if let Some((kind, line)) = ending {
            traces.end(kind, line, next);
            traced.unequal.get_or_insert(equal_at..next);
            break;
        }
        ensure!(is_even, "the two traces have different lengths");
        let is_quiet = reached.0 == Reached::Target && is_quiet(&next);
        let is_equal = p.hash == q.hash
            && (!is_quiet || differing_registers(a, b, &mut x.stepper, &mut y.stepper)?.is_empty());
        if is_equal {
            equal_at = if is_quiet { next } else { equal_at };
        } else if !traces.has_open_difference() {
            traced.unequal = Some(equal_at..next);
            break;
        }
        position = if reached.0 == Reached::Target { next } else { latest_end };
    }
    traced.replayed = [x, y].iter().map(|run| run.stepper.icount.saturating_sub(from)).sum();
    traced.has_all_registers = traces.has_all_registers();
    traced.last = traces.last();
    (traced.lasting, traced.masked) = traces.finish();
    traced.covered = start..traced.unequal.as_ref().map_or(position, |interval| interval.end);
    Ok(traced)
}
