//! Searches one span for accesses, calls or traps, and adds symbols to the hits.

use super::span::{Answers, observe};
use crate::backend::Recording;
use crate::builtin::observe::DEVICE_WRITE_RANGE_MAX;
use crate::control::Control;
use crate::error::QueryError;
use crate::guest_symbols::GuestSymbols;
use crate::observe::hits::{AccessFilter, Kind, RawHit, SPAN_HITS_MAX, Window};
use crate::observe::job::Goal;
use anyhow::{Context, Result, bail};
use heddle_proto::query::{Answer, Frame, HITS_PER_ANSWER, Hex, Hit, HitKind, MemoryBase, Search, Subject};
use heddle_proto::units::grouped;
use heddle_proto::v1;
use heddle_replay_engine::machine::hart::Trap;
use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// The number of addresses whose frames stay in memory.
const FRAMES_CACHED_MAX: usize = 100_000;

/// Replays a span, and returns its verdict, notes and hits.
pub(super) async fn search(
    recording: &Recording,
    search: &Search,
    (target, bounds): (&v1::QueryTarget, v1::SpanBounds),
    symbols: Arc<GuestSymbols>,
    control: Control,
) -> Result<Answers> {
    let (goal, notes) = goal(recording, &search.subject, &symbols)?;
    if target.before_icount.is_some_and(|before| before <= target.from_icount) {
        return Ok(Box::new(std::iter::empty()));
    }
    let window = Window {
        from: target.from_icount,
        before: target.before_icount.unwrap_or(u64::MAX),
        limit: search.limit.unwrap_or(u64::MAX),
        keeps_last: search.is_backward,
    };
    let observed = observe(recording, bounds, (goal, window), &symbols, control).await?;
    let file = observed.hits.context("the emulator returned no hits")?;
    let count = file.metadata()?.len() / RawHit::BYTES as u64;
    if count > SPAN_HITS_MAX {
        bail!(QueryError::Invalid(format!(
            "one span has more than {} hits; narrow the query, or split the recording with `heddle index` and --spans",
            grouped(SPAN_HITS_MAX)
        )));
    }
    let mut reader =
        HitReader { file, count, is_backward: search.is_backward, symbols, frames: HashMap::new() };
    let hits = (0..count).step_by(HITS_PER_ANSWER).map(move |done| reader.read(done).map(Answer::Hits));
    let first =
        [Answer::Replayed(observed.verdict.into())].into_iter().chain(notes.into_iter().map(Answer::Note));
    Ok(Box::new(first.map(Ok).chain(hits)))
}

/// Resolves the names in `subject`. Also returns notes on the hits that the emulator cannot see.
fn goal(recording: &Recording, subject: &Subject, symbols: &GuestSymbols) -> Result<(Goal, Vec<String>)> {
    let mut notes = symbols.notes.clone();
    let goal = match subject {
        Subject::Calls(name) => Goal::Calls(symbols.functions(name)?),
        Subject::Traps => Goal::Traps,
        Subject::Console(_) => bail!("a console search needs no observer"),
        &Subject::Accesses { ref memory, is_write, is_physical, value } => {
            if is_physical && matches!(memory.base, MemoryBase::Symbol(_)) {
                bail!(QueryError::Invalid(format!(
                    "--physical needs an address, because {memory} has a virtual one"
                )));
            }
            let (address, bytes) = symbols.resolve(memory)?;
            let qemu = recording.manifest.qemu();
            if qemu.is_some() {
                notes.push(
                    "QEMU does not show the accesses of devices (DMA), so only those of the CPU are listed"
                        .into(),
                );
            } else if !is_write {
                notes.push("the reads of devices (DMA) are not listed".into());
            } else if !is_physical && bytes > Some(DEVICE_WRITE_RANGE_MAX) {
                notes.push(
                    "the writes of devices are not listed for a virtual range of more than 1 MiB".into(),
                );
            }
            if qemu.is_some_and(|spec| {
                ["7.", "8.", "9.0", "9.1"].iter().any(|old| spec.version.starts_with(old))
            }) && value.is_some()
            {
                notes.push(
                    "this QEMU does not show the values of device registers, so --value matches only memory"
                        .into(),
                );
            }
            let (clips, bytes) = (bytes.is_some(), bytes.unwrap_or(1).max(1));
            Goal::Accesses(AccessFilter { address, bytes, clips, is_write, is_physical, value })
        }
    };
    Ok((goal, notes))
}

/// Reads the hits of a span from their file.
struct HitReader {
    file: File,
    count: u64,
    is_backward: bool,
    symbols: Arc<GuestSymbols>,
    frames: HashMap<u64, Frame>,
}

impl HitReader {
    /// Returns the hits that follow the first `done`, in the order of the search.
    fn read(&mut self, done: u64) -> Result<Vec<Hit>> {
        let count = (self.count - done).min(HITS_PER_ANSWER as u64);
        let first = if self.is_backward { self.count - done - count } else { done };
        let mut bytes = vec![0; count as usize * RawHit::BYTES];
        self.file.read_exact_at(&mut bytes, first * RawHit::BYTES as u64).context("cannot read the hits")?;
        let hits = bytes.as_chunks().0.iter().map(|raw| Some(self.describe(RawHit::decode(raw)?)));
        let mut hits: Vec<Hit> = hits.collect::<Option<_>>().context("the emulator wrote an invalid hit")?;
        if self.is_backward {
            hits.reverse();
        }
        Ok(hits)
    }

    fn frame(&mut self, pc: u64) -> Frame {
        if self.frames.len() >= FRAMES_CACHED_MAX {
            self.frames.clear();
        }
        self.frames.entry(pc).or_insert_with(|| self.symbols.table.frame(pc)).clone()
    }

    fn describe(&mut self, raw: RawHit) -> Hit {
        let kind = match raw.kind {
            Kind::Read => HitKind::Read,
            Kind::Write => HitKind::Write,
            Kind::DeviceWrite => HitKind::DeviceWrite,
            Kind::Call => HitKind::Call,
            Kind::Interrupt => HitKind::Interrupt,
            Kind::Exception => HitKind::Exception,
        };
        let mut hit = Hit { value: raw.value.map(Hex), ..Hit::new(raw.icount, kind) };
        if kind != HitKind::DeviceWrite {
            // QEMU's plugin has seen no instruction before an interrupt at the start of a span.
            let is_known = kind != HitKind::Interrupt || raw.pc != 0;
            (hit.cpu, hit.at) = (Some(raw.cpu.into()), is_known.then(|| self.frame(raw.pc)));
        }
        let related = Some(raw.related).filter(|address| *address != 0);
        match kind {
            HitKind::Call => {
                // The first instruction of a function may belong to a function that was inlined into it.
                if hit.at.as_ref().is_some_and(|at| at.inlined) {
                    hit.at = self.symbols.table.frames(raw.pc).pop();
                }
                hit.related =
                    related.map(|after_call| Frame { pc: Hex(after_call), ..self.frame(after_call - 1) });
            }
            HitKind::Interrupt | HitKind::Exception => {
                hit.related = related.map(|handler| self.frame(handler));
                hit.address = Some(Hex(raw.address)).filter(|address| address.0 != 0);
                hit.text = raw.value.map(|cause| Trap { cause, tval: 0 }.name().into());
            }
            _ => (hit.address, hit.bytes) = (Some(Hex(raw.address)), Some(raw.bytes.into())),
        }
        hit
    }
}
