//! `heddle export --perfetto`: writes a recording's timeline in the Trace Event Format, which is JSON.
//!
//! Each thread role has a track of instant events. Further tracks show idle periods, snapshots and console lines, and a
//! counter shows the icount. Timestamps are the guest's time.

use crate::catalog::recordings::Recording;
use crate::cluster::Cluster;
use crate::exit::{NOTHING, OK, coded};
use crate::output::file::apply_user_umask;
use crate::output::replacement::Replacement;
use crate::output::{self, counted, grouped, plain};
use crate::work::queries;
use anyhow::{Context, Result, bail};
use heddle_proto::clock::{GuestClock, Reading};
use heddle_proto::event::KIND_NAMES;
use heddle_proto::query::console::{ConsoleLines, LineWindow, Middle};
use heddle_proto::question::{Answer, Question};
use heddle_proto::{Event, Role};
use heddle_store::log::LogReader;
use serde_json::{Value, json};
use std::collections::VecDeque;
use std::fmt;
use std::io::{self, BufWriter, Write};
use std::ops::Range;
use std::path::Path;

/// A track. Its number is its thread id in the trace.
#[derive(Clone, Copy)]
enum Track {
    Vcpu = 2,
    Iothread,
    Idle,
    Snapshots,
    Console,
}

const TRACKS: [(Track, &str); 5] = [
    (Track::Vcpu, "vcpu"),
    (Track::Iothread, "iothread"),
    (Track::Idle, "idle"),
    (Track::Snapshots, "snapshots"),
    (Track::Console, "console"),
];

/// A time in nanoseconds. The format counts microseconds.
struct Time(u64);

impl fmt::Display for Time {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{:03}", self.0 / 1000, self.0 % 1000)
    }
}

/// Writes the trace of a recording to a file.
pub async fn export(cluster: &Cluster, recording: &Recording, path: &Path) -> Result<u8> {
    let Recording { row, manifest } = recording;
    if row.committed_events == 0 {
        return Err(coded(NOTHING, "the recording has no events"));
    }
    let is_new = !path.exists();
    let unwritable = || format!("cannot write {}", path.display());
    let file = Replacement::begin(path).with_context(unwritable)?;
    let lines = console_lines(cluster, recording).await.unwrap_or_else(|error| {
        output::eprint_line(format_args!("heddle: note: the trace has no console lines: {error:#}"));
        vec![]
    });
    let snapshots =
        row.snapshots.iter().map(|snapshot| (snapshot.icount, Track::Snapshots, "snapshot".into()));
    let mut marks = Vec::from_iter(
        lines.into_iter().map(|(icount, text)| (icount, Track::Console, text)).chain(snapshots),
    );
    marks.sort_by_key(|(icount, ..)| *icount);
    let clock = GuestClock::new(manifest, &row.snapshots);

    let mut trace = Trace { out: BufWriter::new(file.file()), clock, marks: marks.into(), idle: 0..0 };
    trace.begin(&manifest.name).with_context(unwritable)?;
    let mut log = LogReader::open(&cluster.store, recording.id()).await?;
    while let Some((first, events)) = log.next().await? {
        (first..)
            .zip(&events)
            .try_for_each(|(index, event)| trace.add(index, event))
            .with_context(unwritable)?;
    }
    if let Some(caveat) = trace.clock.caveat() {
        output::eprint_line(format_args!("heddle: note: {caveat}"));
    }
    trace.finish().and_then(|()| file.commit()).with_context(unwritable)?;
    if is_new {
        apply_user_umask(path, 0o666)?;
    }
    let name = plain(&manifest.name);
    let events = counted(grouped(log.end), "event");
    output::eprint_line(format_args!("exported {name}: {events} in {}", path.display()));
    Ok(OK)
}

/// Returns each line of the console with the icount at which it was complete.
async fn console_lines(cluster: &Cluster, recording: &Recording) -> Result<Vec<(u64, String)>> {
    let question = Question::ConsoleLines(LineWindow { middle: Middle::Line(0), count: usize::MAX });
    let targets = vec![queries::whole(recording.id())];
    let mut answers = queries::start(cluster, question.into(), targets, None)?;
    let mut console: Option<ConsoleLines> = None;
    while let Some((id, answer)) = answers.next().await? {
        match answer {
            Answer::ConsoleLines(lines) => console = Some(lines),
            Answer::Failed { code, message } => return Err(queries::failure(id, code, &message)),
            _ => {}
        }
    }
    match console {
        Some(console) if console.is_approximate => {
            bail!("the guest wrote to several ports, so their times are unknown")
        }
        Some(console) => Ok(console.lines),
        None => bail!("they need a cluster of release 0.7.0 or later"),
    }
}

/// Writes trace events, one on each line.
struct Trace<W> {
    out: W,
    clock: GuestClock,
    /// The snapshots and console lines that have not been written, by icount.
    marks: VecDeque<(u64, Track, String)>,
    /// The last idle period, which the next warp may continue. Perfetto's rounding could make adjacent slices overlap.
    idle: Range<u64>,
}

impl<W: Write> Trace<W> {
    fn begin(&mut self, name: &str) -> io::Result<()> {
        let process = json!({ "ph": "M", "pid": 1, "name": "process_name", "args": { "name": name } });
        write!(self.out, "{{\"displayTimeUnit\":\"ns\",\"traceEvents\":[\n{process}")?;
        for (track, name) in TRACKS {
            let thread = json!({ "ph": "M", "pid": 1, "tid": track as u8, "name": "thread_name", "args": { "name": name } });
            write!(self.out, ",\n{thread}")?;
        }
        self.counter(self.clock.now())
    }

    fn add(&mut self, index: u64, event: &Event) -> io::Result<()> {
        let before = self.clock.now();
        let has_started = self.clock.has_started();
        let [start, end] = self.clock.advance(event);
        if !has_started {
            return Ok(());
        }
        self.pass(before, start)?;
        self.pass(start, end)?;
        let track = if event.role == Role::Vcpu { Track::Vcpu } else { Track::Iothread };
        let icount = event.icount;
        let text = Value::from(event.body.to_string());
        let name = KIND_NAMES[usize::from(event.body.code())];
        self.instant(
            track,
            end.ns,
            name,
            format_args!("\"event\":{index},\"icount\":{icount},\"text\":{text}"),
        )
    }

    /// Writes the marks, the idle time and the icount between two consecutive readings of the clock.
    fn pass(&mut self, from: Reading, to: Reading) -> io::Result<()> {
        let step_ns = (to.ns - from.ns).checked_div(to.icount - from.icount).unwrap_or(0);
        while let Some((icount, track, name)) = self.marks.pop_front_if(|(icount, ..)| *icount <= to.icount) {
            let ns = from.ns + icount.saturating_sub(from.icount) * step_ns;
            self.instant(track, ns, &name, format_args!("\"icount\":{icount}"))?;
        }
        if to.idle_ns > from.idle_ns {
            let start = to.ns.saturating_sub(to.idle_ns - from.idle_ns);
            if start > self.idle.end {
                self.end_idle()?;
                self.idle.start = start;
            }
            self.idle.end = to.ns;
        }
        if to.icount > from.icount { self.counter(to) } else { Ok(()) }
    }

    fn end_idle(&mut self) -> io::Result<()> {
        if self.idle.is_empty() {
            return Ok(());
        }
        let tid = Track::Idle as u8;
        let start = Time(self.idle.start);
        let length = Time(self.idle.end - self.idle.start);
        write!(
            self.out,
            ",\n{{\"ph\":\"X\",\"pid\":1,\"tid\":{tid},\"ts\":{start},\"dur\":{length},\"name\":\"idle\"}}"
        )
    }

    fn counter(&mut self, reading: Reading) -> io::Result<()> {
        let time = Time(reading.ns);
        let icount = reading.icount;
        write!(
            self.out,
            ",\n{{\"ph\":\"C\",\"pid\":1,\"ts\":{time},\"name\":\"instructions\",\"args\":{{\"icount\":{icount}}}}}"
        )
    }

    fn instant(
        &mut self,
        track: Track,
        ns: u64,
        name: &str,
        arguments: fmt::Arguments<'_>,
    ) -> io::Result<()> {
        let tid = track as u8;
        let time = Time(ns);
        let name = Value::from(name);
        write!(
            self.out,
            ",\n{{\"ph\":\"i\",\"s\":\"t\",\"pid\":1,\"tid\":{tid},\"ts\":{time},\"name\":{name},\"args\":{{{arguments}}}}}"
        )
    }

    fn finish(mut self) -> io::Result<()> {
        self.end_idle()?;
        writeln!(self.out, "\n]}}")?;
        self.out.flush()
    }
}
