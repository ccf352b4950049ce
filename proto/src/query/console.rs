//! The console index, which holds a guest's output and the icount of each byte, so that a search needs no replay.
//!
//! The index of a recording consists of one piece for each replayed span. A piece is stored as a zstd frame of:
//!
//! ```text
//! version u8 | from u64 | to u64 | end u64 | bytes u64 | flags u8       numbers are little-endian
//! the text
//! for each byte, the distance from the previous icount, as a varint
//! ```

use super::{Answer, HITS_PER_ANSWER, Hit, HitKind, Query, Question, Search, Subject};
use crate::compress::{compress, decompress};
use crate::v1;
use prost::encoding::{decode_varint, encode_varint};
use serde::{Deserialize, Serialize};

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
/// The length in bytes at which a line continues in the next one.
const LINE_BYTES_MAX: usize = 1000;

/// Selects lines of a console.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LineWindow {
    /// The line in the middle of the window.
    pub middle: Middle,
    /// The maximum number of lines.
    pub count: usize,
}

/// Identifies the line in the middle of a [`LineWindow`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Middle {
    /// The line with this index.
    Line(usize),
    /// The first line that is not complete at this icount.
    Icount(u64),
}

impl LineWindow {
    /// Returns the query that asks for lines, if its options have a window.
    pub fn query() -> Query {
        let search = Search { subject: Subject::Console("\n".into()), limit: Some(1), is_backward: false };
        Query { question: Question::Search(search), symbol_files: vec![] }
    }
}

/// Consecutive lines of a console.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsoleLines {
    /// The index of the first line.
    pub first: usize,
    /// The number of lines in the whole console.
    pub total: usize,
    /// The icount at which each line was complete, and its text without the line break.
    pub lines: Vec<(u64, String)>,
    /// Whether the icounts are unknown.
    pub is_approximate: bool,
}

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
            whole.to = next.to;
            whole.is_last = next.is_last;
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

    /// Returns the lines in a window. The last line need not end with a line break.
    pub fn lines(&self, window: LineWindow) -> ConsoleLines {
        let all = || {
            let mut end = 0;
            self.text.split_inclusive(|byte| *byte == b'\n').flat_map(split_long_line).map(move |line| {
                end += line.len();
                (self.icounts[end - 1], line)
            })
        };
        let middle = match window.middle {
            Middle::Line(index) => index,
            Middle::Icount(at) => all().take_while(|(icount, _)| *icount <= at).count(),
        };
        let total = all().count();
        let first = middle.saturating_sub(window.count / 2).min(total.saturating_sub(window.count));
        let text = |line| String::from_utf8_lossy(line).trim_end_matches(['\r', '\n']).to_string();
        let lines = all().skip(first).take(window.count).map(|(icount, line)| (icount, text(line))).collect();
        ConsoleLines { first, total, lines, is_approximate: self.is_approximate }
    }

    /// Searches for `wanted`. The icount of a hit is the position at which the text is complete.
    pub fn into_answers(
        self,
        wanted: &str,
        search: &Search,
        target: &v1::QueryTarget,
    ) -> impl Iterator<Item = Answer> + use<> {
        let length = wanted.len();
        let window = target.from_icount..target.before_icount.unwrap_or(u64::MAX);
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

/// Splits a line into parts of about [`LINE_BYTES_MAX`], but not within a UTF-8 character.
fn split_long_line(mut line: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let is_tail = |byte: &&u8| matches!(byte, 0x80..0xc0 | b'\r' | b'\n');
        let tail = line.iter().skip(LINE_BYTES_MAX).take(5).take_while(is_tail).count();
        line.split_off(..line.len().min(LINE_BYTES_MAX + tail)).filter(|part| !part.is_empty())
    })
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
    fn lists_the_lines_around_an_icount() {
        let console = piece(0, 200, "a\r\n\nb\nc\nlogin: ");
        let lines = |middle, count| {
            let ConsoleLines { first, total, lines, .. } = console.lines(LineWindow { middle, count });
            assert_eq!(total, 5);
            format!("{first} {lines:?}")
        };
        assert_eq!(lines(Middle::Line(0), 2), r#"0 [(3, "a"), (4, "")]"#);
        assert_eq!(lines(Middle::Icount(6), 2), r#"2 [(6, "b"), (8, "c")]"#);
        assert_eq!(lines(Middle::Icount(u64::MAX), 2), r#"3 [(8, "c"), (15, "login: ")]"#);
        let long = piece(0, 200, &format!("a{}\n", "é".repeat(600)));
        let lines = long.lines(LineWindow { middle: Middle::Line(0), count: usize::MAX }).lines;
        assert_eq!(lines, [(1001, format!("a{}", "é".repeat(500))), (1202, "é".repeat(100))]);
    }

    #[test]
    fn refuses_an_incomplete_index() {
        assert_eq!(ConsolePiece::join(&[piece(0, 100, "a")], 0, 200), None);
        assert_eq!(ConsolePiece::join(&[piece(0, 90, "a"), piece(100, 200, "b")], 0, 200), None);
        assert_eq!(ConsolePiece::join(&[piece(0, 200, "a")], 0, 300), None, "the recording has grown");
    }
}
