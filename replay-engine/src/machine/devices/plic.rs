//! The platform-level interrupt controller (PLIC), with 95 sources and two contexts per hart.
//!
//! ```text
//! 0x0      + 4 * source         priority
//! 0x1000                        pending bits
//! 0x2000   + 0x80 * context     enable bits
//! 0x200000 + 0x1000 * context   threshold, then claim/complete
//! ```
//! Context `2 * hart` is for machine mode, and context `2 * hart + 1` is for supervisor mode.
//!
//! Gateways are level-triggered: if a source's line is still high when its claim is completed, the source
//! becomes pending again. As in QEMU, a rising edge while the source is claimed also makes it pending, even
//! if the line falls before the completion.
//!
//! Unlike this PLIC, QEMU's PLIC does not check the line again when a claim is completed, and relies on the
//! device to signal again. If a guest's handler leaves the line high, the guest therefore gets one interrupt
//! on QEMU, but repeated interrupts here. The exception is the UART's transmitter-empty interrupt, which is
//! edge-triggered here too.

use crate::machine::hart::irq;
use crate::stored::stored;
use serde::{Serialize, Serializer};

/// The number of interrupt sources, including the reserved source 0.
pub const SOURCES: usize = 96;
const WORDS: usize = SOURCES / 32;

/// The PLIC's registers and gateway state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Plic {
    #[serde(serialize_with = "priorities")]
    priority: Vec<u32>,
    #[serde(serialize_with = "sources")]
    level: [u32; WORDS],
    #[serde(serialize_with = "sources")]
    pending: [u32; WORDS],
    #[serde(serialize_with = "sources")]
    claimed: [u32; WORDS],
    /// The machine and supervisor contexts of each hart.
    contexts: Vec<Context>,
}

stored!(Plic { priority, level, pending, claimed, contexts });

/// An interrupt target, which is one privilege mode of one hart.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
struct Context {
    #[serde(serialize_with = "sources")]
    enable: [u32; WORDS],
    threshold: u32,
}

stored!(Context { enable, threshold });

const CONTEXTS_PER_HART: usize = 2;

impl Plic {
    /// Creates a PLIC for one hart in its reset state.
    pub fn new() -> Plic {
        Plic {
            priority: vec![0; SOURCES],
            level: [0; WORDS],
            pending: [0; WORDS],
            claimed: [0; WORDS],
            contexts: vec![Context::default(); CONTEXTS_PER_HART],
        }
    }

    /// Adds the contexts for another hart, in their reset state.
    pub fn add_hart(&mut self) {
        self.contexts.resize(self.contexts.len() + CONTEXTS_PER_HART, Context::default());
    }

    /// Returns whether the PLIC has the right number of sources and contexts for `harts` harts. Used to
    /// validate snapshots.
    pub fn is_valid(&self, harts: usize) -> bool {
        self.priority.len() == SOURCES && self.contexts.len() == CONTEXTS_PER_HART * harts
    }

    /// Makes a source pending regardless of its line level, as an edge-triggered interrupt does.
    pub fn interrupt(&mut self, source: u32) {
        self.pending[source as usize / 32] |= 1 << (source % 32);
    }

    /// Sets the level of a source's interrupt line.
    pub fn set_level(&mut self, source: u32, high: bool) {
        let word = source as usize / 32;
        let bit = 1 << (source % 32);
        if high {
            let has_risen = self.level[word] & bit == 0;
            self.level[word] |= bit;
            if has_risen || self.claimed[word] & bit == 0 {
                self.pending[word] |= bit;
            }
        } else {
            self.level[word] &= !bit;
        }
    }

    /// Returns the MEIP and SEIP bits that the PLIC drives for a hart.
    pub fn lines(&self, hart: usize) -> u64 {
        let machine = if self.highest_priority(CONTEXTS_PER_HART * hart).is_some() { irq::MEI } else { 0 };
        let supervisor =
            if self.highest_priority(CONTEXTS_PER_HART * hart + 1).is_some() { irq::SEI } else { 0 };
        machine | supervisor
    }

    /// Returns the MEIP and SEIP bits that the PLIC would drive for a hart if `source` became pending.
    pub fn routed_lines(&self, hart: usize, source: u32) -> u64 {
        let word = source as usize / 32;
        let bit = 1 << (source % 32);
        let is_routed = |context: &Context| {
            context.enable[word] & !self.claimed[word] & bit != 0
                && self.priority[source as usize] > context.threshold
        };
        let contexts = self.contexts.iter().skip(CONTEXTS_PER_HART * hart).zip([irq::MEI, irq::SEI]);
        contexts.filter(|(context, _)| is_routed(context)).map(|(_, line)| line).sum()
    }

    /// Returns the claimable source with the highest priority for a context. The lowest source number wins a
    /// tie.
    fn highest_priority(&self, context: usize) -> Option<u32> {
        let context = self.contexts.get(context)?;
        let mut best: Option<(u32, u32)> = None;
        for word in 0..WORDS {
            let mut ready = self.pending[word] & !self.claimed[word] & context.enable[word];
            while ready != 0 {
                let source = word as u32 * 32 + ready.trailing_zeros();
                ready &= ready - 1;
                let priority = self.priority[source as usize];
                if priority > context.threshold && best.is_none_or(|(p, _)| priority > p) {
                    best = Some((priority, source));
                }
            }
        }
        best.map(|(_, source)| source)
    }

    fn claim(&mut self, context: usize) -> u32 {
        let Some(source) = self.highest_priority(context) else { return 0 };
        let word = source as usize / 32;
        let bit = 1 << (source % 32);
        self.pending[word] &= !bit;
        self.claimed[word] |= bit;
        source
    }

    fn complete(&mut self, context: usize, source: u32) {
        if source as usize >= SOURCES {
            return;
        }
        let word = source as usize / 32;
        let bit = 1 << (source % 32);
        if self.contexts.get(context).is_none_or(|context| context.enable[word] & bit == 0) {
            return;
        }
        self.claimed[word] &= !bit;
        if self.level[word] & bit != 0 {
            self.pending[word] |= bit;
        }
    }

    /// Reads the 32-bit register at `offset`.
    pub fn load(&mut self, offset: u64) -> u32 {
        match offset {
            0..=0xfff => self.priority.get(offset as usize / 4).copied().unwrap_or(0),
            0x1000..=0x107f => self.pending.get((offset as usize - 0x1000) / 4).copied().unwrap_or(0),
            0x2000..=0x1f_ffff => {
                let at = offset as usize - 0x2000;
                let context = self.contexts.get(at / 0x80);
                context.and_then(|context| context.enable.get(at % 0x80 / 4)).copied().unwrap_or(0)
            }
            0x20_0000.. => {
                let at = offset as usize - 0x20_0000;
                match at % 0x1000 {
                    0 => self.contexts.get(at / 0x1000).map_or(0, |context| context.threshold),
                    4 => self.claim(at / 0x1000),
                    _ => 0,
                }
            }
            _ => 0,
        }
    }

    /// Writes the 32-bit register at `offset`.
    pub fn store(&mut self, offset: u64, value: u32) {
        match offset {
            4..=0xfff => {
                if let Some(priority) = self.priority.get_mut(offset as usize / 4) {
                    *priority = value & 7;
                }
            }
            0x2000..=0x1f_ffff => {
                let at = offset as usize - 0x2000;
                let Some(context) = self.contexts.get_mut(at / 0x80) else { return };
                if let Some(word) = context.enable.get_mut(at % 0x80 / 4) {
                    *word = value;
                }
                context.enable[0] &= !1;
            }
            0x20_0000.. => {
                let at = offset as usize - 0x20_0000;
                let context = at / 0x1000;
                match at % 0x1000 {
                    0 => {
                        if let Some(context) = self.contexts.get_mut(context) {
                            context.threshold = value & 7;
                        }
                    }
                    4 => self.complete(context, value),
                    _ => {}
                }
            }
            _ => {}
        }
    }
}

impl Default for Plic {
    fn default() -> Self {
        Self::new()
    }
}

/// Serializes a bit set as a list of source numbers.
fn sources<S: Serializer>(words: &[u32; WORDS], serializer: S) -> Result<S::Ok, S::Error> {
    let has = |source: &usize| words[source / 32] >> (source % 32) & 1 != 0;
    serializer.collect_seq((0..SOURCES).filter(has))
}

/// Serializes the nonzero priorities as a map keyed by source number.
fn priorities<S: Serializer>(priority: &[u32], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(priority.iter().enumerate().filter(|(_, priority)| **priority != 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_harts(harts: usize) -> Plic {
        let mut plic = Plic::new();
        (1..harts).for_each(|_| plic.add_hart());
        plic
    }

    fn enable(context: u64) -> u64 {
        0x2000 + 0x80 * context
    }

    fn threshold(context: u64) -> u64 {
        0x20_0000 + 0x1000 * context
    }

    #[test]
    fn contexts_have_separate_registers_and_missing_ones_read_as_zero() {
        let mut plic = with_harts(3);
        for context in 0..6 {
            for word in 0..4 {
                plic.store(enable(context) + 4 * word, 0x100 * word as u32 + context as u32 * 2 + 1);
            }
            plic.store(threshold(context), context as u32 + 8);
        }
        for context in 0..6 {
            let words = [0, 1, 2, 3].map(|word| plic.load(enable(context) + 4 * word));
            // The enable bit of source 0 reads as zero. So does the whole fourth word, because its bits are
            // past the last source.
            let low = context as u32 * 2;
            assert_eq!(words, [low, 0x100 + low + 1, 0x200 + low + 1, 0]);
            assert_eq!(plic.load(threshold(context)), context as u32);
        }
        assert!(plic.is_valid(3) && !plic.is_valid(1));
        for offset in [enable(6), threshold(6), threshold(6) + 4, 0x1f_fffc, 0x5f_fffc, threshold(0) + 8] {
            plic.store(offset, u32::MAX);
            assert_eq!(plic.load(offset), 0, "{offset:#x}");
        }
    }

    #[test]
    fn source_interrupts_enabled_contexts_and_is_claimed_once() {
        let mut plic = with_harts(2);
        plic.store(4 * 10, 2);
        plic.store(enable(3), 1 << 10);
        plic.set_level(10, true);
        assert_eq!((plic.lines(0), plic.lines(1), plic.lines(2)), (0, irq::SEI, 0));
        plic.store(enable(0), 1 << 10);
        assert_eq!((plic.lines(0), plic.lines(1)), (irq::MEI, irq::SEI));
        assert_eq!(plic.load(threshold(1) + 4), 0, "context 1 claimed a source that it has not enabled");
        assert_eq!(plic.load(threshold(3) + 4), 10);
        assert_eq!(
            (plic.lines(0), plic.lines(1)),
            (0, 0),
            "the claim did not clear the interrupt for all contexts"
        );
        assert_eq!(plic.load(threshold(0) + 4), 0);
        // A completion from a context that has not enabled the source is ignored.
        plic.store(threshold(1) + 4, 10);
        assert_eq!(plic.lines(1), 0);
        plic.store(threshold(3) + 4, 10);
        assert_eq!((plic.lines(0), plic.lines(1)), (irq::MEI, irq::SEI));
        plic.store(threshold(3), 2);
        assert_eq!((plic.lines(0), plic.lines(1)), (irq::MEI, 0));
    }
}
