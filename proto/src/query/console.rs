//! The console index, which holds a guest's output and the icount of each byte, so that a search needs no replay.
//!
//! The index of a recording consists of one piece for each replayed span. A piece is stored as a zstd frame of:
//!
//! ```text
//! version u8 | from u64 | to u64 | end u64 | bytes u64 | flags u8       numbers are little-endian
//! the text
//! for each byte, the distance from the previous icount, as a varint
//! ```

use super::{Answer, HITS_PER_ANSWER, Hit, HitKind, Search};
use crate::compress::{compress, decompress};
use crate::v1;
use prost::encoding::{decode_varint, encode_varint};

const VERSION: u8 = 1;
const HEADER_BYTES: usize = 34;
const IS_LAST: u8 = 1;
const IS_APPROXIMATE: u8 = 2;
const ZSTD_LEVEL: i32 = 3;
/// The maximum amount of text in one piece.
pub const TEXT_BYTES_MAX: usize = 8 << 20;
/// The maximum size of a stored piece. A search replays the recordings that have larger ones.
pub const PIECE_BYTES_MAX: usize = 1 << 20;
/// The maximum number of bytes that a hit shows on each side of the text that it has found.
const CONTEXT_BYTES: usize = 200;

/// The console output of one span.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsolePiece {
    /// The icount at which the span starts.
    pub from: u64,
    /// The icount at which the span ends.
    pub to: u64,
    /// The final icount of the recording. It tells a complete recording from a truncated copy with the same id.
    pub end: u64,
    /// Whether the span is the recording's last.
    pub is_last: bool,
    /// Whether the icounts are unknown, and are all set to the end of the span.
    pub is_approximate: bool,
    /// The output.
    pub text: Vec<u8>,
    /// For each byte of `text`, the icount after the instruction that printed it.
    pub icounts: Vec<u64>,
}

impl ConsolePiece {
    /// Encodes the piece. Returns `None` if it is too large to store.
    pub fn encode(&self) -> Option<Vec<u8>> {
        if self.text.len() > TEXT_BYTES_MAX || self.text.len() != self.icounts.len() {
            return None;
        }
        let mut bytes = vec![VERSION];
        for number in [self.from, self.to, self.end, self.text.len() as u64] {
            bytes.extend(number.to_le_bytes());
        }
        bytes.push((u8::from(self.is_last) * IS_LAST) | (u8::from(self.is_approximate) * IS_APPROXIMATE));
        bytes.extend(&self.text);
        let mut previous = self.from;
        for icount in &self.icounts {
            encode_varint(icount.wrapping_sub(std::mem::replace(&mut previous, *icount)), &mut bytes);
        }
        Some(compress(&bytes, ZSTD_LEVEL)).filter(|stored| stored.len() <= PIECE_BYTES_MAX)
    }

    /// Decodes a stored piece. Returns `None` if it is invalid.
    pub fn decode(stored: &[u8]) -> Option<ConsolePiece> {
        let bytes = decompress(stored, HEADER_BYTES + 11 * TEXT_BYTES_MAX)?;
        let (header, rest) =
            bytes.split_first_chunk::<HEADER_BYTES>().filter(|(header, _)| header[0] == VERSION)?;
        let [from, to, end, length] = [0, 1, 2, 3].map(|n| u64::from_le_bytes(header[1..].as_chunks().0[n]));
        let (text, mut distances) = rest.split_at_checked(usize::try_from(length).ok()?)?;
        let mut icount = from;
        let icounts = text.iter().map(|_| {
            icount = icount.wrapping_add(decode_varint(&mut distances).ok()?);
            Some(icount)
        });
        let flags = header[HEADER_BYTES - 1];
        Some(ConsolePiece {
            from,
            to,
            end,
            is_last: flags & IS_LAST != 0,
            is_approximate: flags & IS_APPROXIMATE != 0,
            icounts: icounts.collect::<Option<_>>()?,
            text: text.to_vec(),
        })
    }

    /// Joins the pieces of a recording that runs from icount `from` to `end`. Returns `None` if a piece is missing.
    pub fn join(pieces: &[ConsolePiece], from: u64, end: u64) -> Option<ConsolePiece> {
        let mut whole = ConsolePiece { from, to: from, end, ..ConsolePiece::default() };
        while !whole.is_last {
            let follows = |piece: &&ConsolePiece| {
                piece.end == end && piece.from == whole.to && (piece.is_last || piece.to > piece.from)
            };
            let next = pieces.iter().find(follows)?;
            (whole.to, whole.is_last) = (next.to, next.is_last);
            whole.is_approximate |= next.is_approximate;
            whole.text.extend(&next.text);
            whole.icounts.extend(&next.icounts);
        }
        Some(whole)
    }

    /// Fails if `target` limits the search to a range, but the icounts of the output are unknown.
    pub fn check_range(&self, target: &v1::QueryTarget) -> Result<(), &'static str> {
        match self.is_approximate && (target.from_icount > 0 || target.before_icount.is_some()) {
            true => {
                Err("the icounts of the console output are unknown, because the guest wrote to several ports")
            }
            false => Ok(()),
        }
    }

    /// Searches for `wanted`. The icount of a hit is the position at which the text is complete.
    pub fn into_answers(
        self,
        wanted: &str,
        search: &Search,
        target: &v1::QueryTarget,
    ) -> impl Iterator<Item = Answer> + use<> {
        let (length, window) = (wanted.len(), target.from_icount..target.before_icount.unwrap_or(u64::MAX));
        let is_within =
            |end: &usize| end.checked_sub(1).is_some_and(|last| window.contains(&self.icounts[last]));
        let found = memchr::memmem::find_iter(&self.text, wanted.as_bytes()).map(|start| start + length);
        let mut ends: Vec<usize> = found.filter(is_within).collect();
        if search.is_backward {
            ends.reverse();
        }
        ends.truncate(search.limit.map_or(usize::MAX, |limit| limit as usize));
        let note = "the guest wrote to several ports, so each console hit has the icount of the end of the recording";
        let note = (self.is_approximate && !ends.is_empty()).then(|| Answer::Note(note.into()));
        let hits = (0..ends.len()).step_by(HITS_PER_ANSWER).map(move |first| {
            Answer::Hits(
                ends[first..].iter().take(HITS_PER_ANSWER).map(|end| self.hit(end - length, *end)).collect(),
            )
        });
        note.into_iter().chain(hits)
    }

    fn hit(&self, start: usize, end: usize) -> Hit {
        let before = self.text[..start].iter().rev().take(CONTEXT_BYTES).take_while(|byte| **byte != b'\n');
        let after = self.text[end - 1..].iter().take(CONTEXT_BYTES).take_while(|byte| **byte != b'\n');
        let line = String::from_utf8_lossy(&self.text[start - before.count()..end - 1 + after.count()]);
        Hit { text: Some(line.trim_end().into()), ..Hit::new(self.icounts[end - 1], HitKind::Console) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn piece(from: u64, to: u64, text: &str) -> ConsolePiece {
        let icounts = (from + 1..).take(text.len()).collect();
        ConsolePiece {
            from,
            to,
            end: 200,
            is_last: to == 200,
            is_approximate: false,
            text: text.into(),
            icounts,
        }
    }

    #[test]
    fn finds_text_that_two_spans_print() {
        let stored = [piece(100, 200, "nic: oops\r\nend"), piece(0, 100, "boot\nkernel pa")];
        let pieces = stored.clone().map(|piece| ConsolePiece::decode(&piece.encode().unwrap()).unwrap());
        assert_eq!(pieces, stored);
        let whole = ConsolePiece::join(&pieces, 0, 200).unwrap();
        let search = Search { subject: crate::query::Subject::Traps, limit: None, is_backward: false };
        let answers: Vec<Answer> =
            whole.into_answers("panic", &search, &v1::QueryTarget::default()).collect();
        let hit = Hit { text: Some("kernel panic: oops".into()), ..Hit::new(103, HitKind::Console) };
        assert_eq!(answers, [Answer::Hits(vec![hit])]);
    }

    #[test]
    fn refuses_an_incomplete_index() {
        assert_eq!(ConsolePiece::join(&[piece(0, 100, "a")], 0, 200), None);
        assert_eq!(ConsolePiece::join(&[piece(0, 90, "a"), piece(100, 200, "b")], 0, 200), None);
        assert_eq!(ConsolePiece::join(&[piece(0, 200, "a")], 0, 300), None, "the recording has grown");
    }
}
