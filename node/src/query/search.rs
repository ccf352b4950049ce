//! Searches one span for accesses, calls or traps, and adds symbols to the hits.

use super::observation::{job, observe, with_summary};
use super::raw_hits::HitFile;
use super::summaries::Summaries;
use super::{symbols, trap_cause};
use crate::backend::Recording;
use crate::control::Control;
use crate::error::QueryError;
use crate::guest_symbols::GuestSymbols;
use crate::observe::hits::{AccessFilter, Kind, RawHit, Window};
use crate::observe::instructions::InstructionSet;
use crate::observe::job::{Goal, Job};
use crate::observe::shadow::SHADOW_BYTES_MAX;
use crate::qemu::target::{can_translate, instruction_set, is_cortex_m};
use anyhow::{Result, bail};
use heddle_link::boxed;
use heddle_proto::query::{
    Answer, Frame, HITS_PER_ANSWER, Hex, Hit, HitKind, MemoryBase, QueryOptions, Search, Subject,
};
use heddle_proto::units::grouped;
use heddle_proto::{Manifest, v1};
use heddle_symbols::is_thunk;
use std::collections::HashMap;
use std::sync::Arc;

/// The number of addresses whose frames stay in memory.
const FRAMES_CACHED_MAX: usize = 100_000;
/// The maximum number of times that a span is replayed again to find the exact positions of changes.
const NARROWINGS_MAX: usize = 2;
/// The maximum number of bytes that such a replay compares. It compares the whole range before each instruction.
const COMPARED_BYTES_MAX: u64 = 1 << 37;
/// The Cortex-M boards whose RAM the plugin cannot find, because it lies behind protection controllers.
const TRUSTZONE_BOARDS: [&str; 5] = ["mps2-an505", "mps2-an521", "mps3-an524", "mps3-an547", "musca"];
/// The physical addresses at which RISC-V boards have their RAM.
const RISCV_RAM: std::ops::Range<u64> = 0x8000_0000..1 << 32;

/// The answers for one span. Reading them may block.
pub type Answers = Box<dyn Iterator<Item = Result<Answer>> + Send>;

/// Returns the notes and the hits of a span, if its summaries have them. Starts no replay of the span.
#[boxed]
pub(super) async fn search_summaries(
    recording: &Recording,
    search: &Search,
    options: &QueryOptions,
    target: &v1::QueryTarget,
    bounds: &v1::SpanBounds,
    control: &Control,
) -> Result<Option<Answers>> {
    let summaries = Summaries::list(recording, bounds).await;
    let Some(summaries) = summaries.filter(Summaries::cover_span) else { return Ok(None) };
    let symbols = symbols::load(recording, control).await?;
    let (goal, notes) = goal(recording, &search.subject, options, &symbols)?;
    let hits = summaries.hits(goal, window(search, target)).await;
    let Some(mut hits) = hits.filter(|_| control.is_complete()) else { return Ok(None) };
    if search.is_backward {
        hits.reverse();
    }
    let mut describer = Describer::new(recording, symbols);
    let starts = (0..hits.len()).step_by(HITS_PER_ANSWER);
    let hits =
        starts.map(move |start| describer.answer(&hits[start..hits.len().min(start + HITS_PER_ANSWER)]));
    Ok(Some(Box::new(notes.into_iter().map(Answer::Note).chain(hits).map(Ok)) as Answers))
}

fn window(search: &Search, target: &v1::QueryTarget) -> Window {
    Window {
        from: target.from_icount,
        before: target.before_icount.unwrap_or(u64::MAX),
        limit: search.limit.unwrap_or(u64::MAX),
        keeps_last: search.is_backward,
    }
}

/// Replays a span, and returns its verdict, notes and hits. Also summarizes the span, if it has no summary.
#[boxed]
pub(super) async fn search(
    recording: &Recording,
    search: &Search,
    options: &QueryOptions,
    target: &v1::QueryTarget,
    bounds: v1::SpanBounds,
    control: Control,
) -> Result<Answers> {
    let symbols = symbols::load(recording, &control).await?;
    let (goal, notes) = goal(recording, &search.subject, options, &symbols)?;
    if target.before_icount.is_some_and(|before| before <= target.from_icount) {
        return Ok(Box::new(std::iter::empty()) as Answers);
    }
    let window = window(search, target);
    // A search for traps makes QEMU log more about them, which could change the calls.
    let may_summarize = matches!(goal, Goal::Calls(_) | Goal::Accesses(_));
    let summaries = Summaries::list(recording, &bounds).await;
    let mut unsummarized = summaries.filter(|summaries| may_summarize && !summaries.has_own());
    let mut doubts = vec![];
    let mut narrowings = 0;
    let (verdict, file) = loop {
        let mut job = Job { doubts: doubts.clone(), ..job(goal.clone(), window, &symbols) };
        if unsummarized.is_some() {
            job = with_summary(job, &symbols);
        }
        let observed = observe(recording, bounds.clone(), job, control.clone()).await?;
        if let (Some(summaries), Some(summary)) = (unsummarized.take(), observed.summary) {
            summaries.add(summary, &control).await;
        }
        let file = HitFile::new(observed.hits)?;
        let wanted = match &goal {
            Goal::Accesses(filter) if filter.is_write => add_doubts(&doubts, &file, filter, window)?,
            _ => vec![],
        };
        if wanted == doubts || narrowings == NARROWINGS_MAX {
            break (observed.verdict, file);
        }
        doubts = wanted;
        narrowings += 1;
    };
    let mut describer = Describer::new(recording, symbols);
    let starts = (0..file.count).step_by(HITS_PER_ANSWER);
    let hits = starts.map(move |done| Ok(describer.answer(&file.read(done, window.keeps_last)?)));
    let first = [Answer::Replayed(verdict.into())].into_iter().chain(notes.into_iter().map(Answer::Note));
    Ok(Box::new(first.map(Ok).chain(hits)))
}

/// Adds the ranges of icounts in which `file` has a change without an exact position, as far as a replay can afford them.
fn add_doubts(
    known: &[[u64; 2]],
    file: &HitFile,
    filter: &AccessFilter,
    window: Window,
) -> Result<Vec<[u64; 2]>> {
    let mut late = known.to_vec();
    let mut instructions_left = COMPARED_BYTES_MAX / filter.bytes.max(1024);
    for done in (0..file.count).step_by(HITS_PER_ANSWER) {
        for hit in file.read(done, window.keeps_last)?.iter().filter(|hit| hit.kind == Kind::LateWrite) {
            if let Some(left) = instructions_left.checked_sub((hit.icount + 1).saturating_sub(hit.related)) {
                instructions_left = left;
                late.push([hit.related, hit.icount + 1]);
            }
        }
    }
    late.sort_unstable();
    late.dedup_by(|next, joined| {
        let overlaps = next[0] <= joined[1];
        joined[1] = if overlaps { joined[1].max(next[1]) } else { joined[1] };
        overlaps
    });
    Ok(late)
}

/// Describes the accesses that a search cannot see.
fn blind_spot(manifest: &Manifest, filter: &AccessFilter) -> Option<&'static str> {
    if !filter.is_write {
        return Some("the reads of devices (DMA) are not listed");
    }
    if filter.bytes > SHADOW_BYTES_MAX && (manifest.qemu().is_some() || !filter.is_physical) {
        return Some(
            "for a range of more than 1 MiB, only the CPU's ordinary stores are listed, and not DMA or trap frames",
        );
    }
    if manifest
        .qemu()
        .is_some_and(|spec| TRUSTZONE_BOARDS.iter().any(|board| spec.machine_type.starts_with(board)))
    {
        return Some(
            "on this board, only the CPU's ordinary stores are listed, and not DMA or exception frames",
        );
    }
    let is_riscv = matches!(instruction_set(manifest), InstructionSet::Riscv32 | InstructionSet::Riscv64);
    let is_identity = is_cortex_m(manifest.qemu()?) || (is_riscv && RISCV_RAM.contains(&filter.address));
    (!filter.is_physical && !is_identity && !can_translate(manifest)).then_some(
        "this QEMU cannot follow a virtual address, so only the CPU's ordinary stores are listed; use --physical to \
         see DMA too",
    )
}

/// Resolves the names in `subject`. Also returns notes on the hits that the emulator cannot see.
fn goal(
    recording: &Recording,
    subject: &Subject,
    options: &QueryOptions,
    symbols: &GuestSymbols,
) -> Result<(Goal, Vec<String>)> {
    let mut notes = symbols.notes.clone();
    let goal = match subject {
        Subject::Calls(name) => Goal::Calls(symbols.functions(name)?),
        Subject::Traps if options.only_exceptions => Goal::Exceptions,
        Subject::Traps => Goal::Traps,
        Subject::Console(_) => bail!("a console search needs no observer"),
        &Subject::Accesses { ref memory, is_write, is_physical, value } => {
            if is_physical && matches!(memory.base, MemoryBase::Symbol(_)) {
                bail!(QueryError::Invalid(format!(
                    "--physical needs an address, because {memory} has a virtual one"
                )));
            }
            let (address, bytes) = symbols.resolve(memory)?;
            notes.extend(symbols.note_on(memory));
            let qemu = recording.manifest.qemu();
            if qemu.is_some_and(|spec| {
                ["7.", "8.", "9.0", "9.1"].iter().any(|old| spec.version.starts_with(old))
            }) && value.is_some()
            {
                notes.push(
                    "this QEMU does not show the values of device registers, so --value matches only memory"
                        .into(),
                );
            }
            let clips = bytes.is_some();
            let bytes = bytes.unwrap_or(1).max(1);
            let filter = AccessFilter { address, bytes, clips, is_write, is_physical, value };
            notes.extend(blind_spot(&recording.manifest, &filter).map(String::from));
            Goal::Accesses(filter)
        }
    };
    Ok((goal, notes))
}

/// Adds symbols to hits.
pub(super) struct Describer {
    manifest: Manifest,
    symbols: Arc<GuestSymbols>,
    frames: HashMap<u64, Frame>,
}

impl Describer {
    pub(super) fn new(recording: &Recording, symbols: Arc<GuestSymbols>) -> Describer {
        Describer { manifest: recording.manifest.clone(), symbols, frames: HashMap::new() }
    }

    fn answer(&mut self, hits: &[RawHit]) -> Answer {
        Answer::Hits(hits.iter().map(|raw| self.describe(*raw)).collect())
    }

    fn frame(&mut self, pc: u64) -> Frame {
        if self.frames.len() >= FRAMES_CACHED_MAX {
            self.frames.clear();
        }
        self.frames.entry(pc).or_insert_with(|| self.symbols.table.frame(pc)).clone()
    }

    pub(super) fn describe(&mut self, raw: RawHit) -> Hit {
        let kind = match raw.kind {
            Kind::Read => HitKind::Read,
            Kind::Write | Kind::TrapWrite | Kind::UnseenWrite | Kind::LateWrite => HitKind::Write,
            Kind::DeviceWrite => HitKind::DeviceWrite,
            Kind::Call => HitKind::Call,
            Kind::Interrupt => HitKind::Interrupt,
            Kind::Exception | Kind::TrapReturn => HitKind::Exception,
        };
        let mut hit = Hit { value: raw.value.map(Hex), ..Hit::new(raw.icount, kind) };
        let has_writer = raw.pc != 0 || !matches!(raw.kind, Kind::UnseenWrite | Kind::LateWrite);
        if kind != HitKind::DeviceWrite && has_writer {
            // QEMU's plugin has seen no instruction before an interrupt at the start of a span.
            let is_known = kind != HitKind::Interrupt || raw.pc != 0;
            hit.cpu = Some(raw.cpu.into());
            hit.at = is_known.then(|| self.frame(raw.pc));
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
                // A span that starts in a thunk has not seen the caller.
                hit.related.take_if(|caller| caller.function.as_deref().is_some_and(is_thunk));
            }
            HitKind::Interrupt | HitKind::Exception => {
                hit.related = related.map(|handler| self.frame(handler));
                let cause = trap_cause::explain(&self.manifest, &raw);
                hit.text = cause.text;
                hit.value = cause.value.map(Hex);
                hit.address = cause.address.map(Hex);
            }
            _ => {
                hit.address = Some(Hex(raw.address));
                hit.bytes = Some(raw.bytes.into());
                hit.text = match raw.kind {
                    Kind::TrapWrite => Some("exception frame".into()),
                    Kind::LateWrite if raw.related < raw.icount => {
                        Some(format!("unseen source, at icount {} or later", grouped(raw.related)))
                    }
                    Kind::UnseenWrite | Kind::LateWrite => Some("unseen source".into()),
                    _ => related.map(|alias| format!("through address {alias:#x}")),
                };
            }
        }
        hit
    }
}
