//! Adds symbols to the hits of a search.

use crate::board::Board;
use crate::execution::Execution;
use crate::guest_symbols::GuestSymbols;
use crate::trap_cause;
use heddle_observe::hits::{Kind, RawHit};
use heddle_proto::query::{Frame, Hex, Hit, HitKind};
use heddle_proto::question::Answer;
use heddle_proto::units::grouped;
use heddle_symbols::is_thunk;
use std::collections::HashMap;
use std::sync::Arc;

/// The number of addresses whose frames stay in memory.
const FRAMES_CACHED_MAX: usize = 100_000;

/// Adds symbols to hits.
pub(crate) struct Describer {
    board: Board,
    symbols: Arc<GuestSymbols>,
    frames: HashMap<u64, Frame>,
}

impl Describer {
    pub(crate) fn new(execution: &Execution, symbols: Arc<GuestSymbols>) -> Describer {
        Describer { board: execution.board.clone(), symbols, frames: HashMap::new() }
    }

    /// Names the instructions of a source line, which the line table may also assign to other lines.
    pub(crate) fn with_frames(self, frames: Vec<Frame>) -> Describer {
        Describer { frames: frames.into_iter().map(|frame| (frame.pc.0, frame)).collect(), ..self }
    }

    pub(crate) fn answer(&mut self, hits: &[RawHit]) -> Answer {
        Answer::Hits(hits.iter().map(|raw| self.describe(*raw).into()).collect())
    }

    /// Names the instruction at `pc`, which has the address `code` in the symbol table.
    fn frame(&mut self, pc: u64, code: u64) -> Frame {
        if self.frames.len() >= FRAMES_CACHED_MAX {
            self.frames.clear();
        }
        Frame {
            pc: Hex(pc),
            ..self.frames.entry(code).or_insert_with(|| self.symbols.table.frame(code)).clone()
        }
    }

    /// Like [`Describer::frame`] for the start of a function or handler, even if another function was inlined there.
    fn entry_frame(&mut self, pc: u64, code: u64) -> Frame {
        let frame = self.frame(pc, code);
        let outermost = frame.inlined.then(|| self.symbols.table.frames(code).pop()).flatten();
        Frame { pc: Hex(pc), ..outermost.unwrap_or(frame) }
    }

    pub(crate) fn describe(&mut self, raw: RawHit) -> Hit {
        let kind = match raw.kind {
            Kind::Read => HitKind::Read,
            Kind::Write | Kind::TrapWrite | Kind::UnseenWrite | Kind::LateWrite => HitKind::Write,
            Kind::DeviceWrite => HitKind::DeviceWrite,
            Kind::Call | Kind::Point => HitKind::Call,
            Kind::Interrupt => HitKind::Interrupt,
            Kind::Exception | Kind::TrapReturn => HitKind::Exception,
        };
        let mut hit = Hit { value: raw.value.map(Hex), ..Hit::new(raw.icount, kind) };
        let has_writer = raw.pc != 0 || !matches!(raw.kind, Kind::UnseenWrite | Kind::LateWrite);
        if kind != HitKind::DeviceWrite && has_writer {
            // QEMU's plugin has seen no instruction before an interrupt at the start of a span.
            let is_known = kind != HitKind::Interrupt || raw.pc != 0;
            hit.cpu = Some(raw.cpu.into());
            hit.at = is_known.then(|| match raw.kind {
                Kind::Call => self.entry_frame(raw.pc, raw.code()),
                _ => self.frame(raw.pc, raw.code()),
            });
        }
        let related = Some(raw.related).filter(|address| *address != 0);
        match kind {
            HitKind::Call => {
                hit.related = related.map(|after_call| {
                    self.frame(after_call, (after_call - 1).wrapping_add(raw.related_shift))
                });
                // A recording that starts in a thunk does not have the caller.
                hit.related.take_if(|caller| caller.function.as_deref().is_some_and(is_thunk));
            }
            HitKind::Interrupt | HitKind::Exception => {
                hit.related = related.map(|handler| self.entry_frame(handler, handler));
                let cause = trap_cause::explain(&self.board, &raw);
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
