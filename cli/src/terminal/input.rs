//! Decodes the input for a guest's console: key presses from a terminal, or the lines of a file.

const CTRL_A: u8 = 1;
/// The key that stops a recording.
const CTRL_C: u8 = 3;

/// The help text that is printed when an interactive recording starts.
pub const KEY_HELP: &str =
    "Ctrl-C ends the recording. To send Ctrl-C or Ctrl-A to the guest, press Ctrl-A first";

/// The result of decoding some key presses.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Pressed {
    /// The bytes to send to the guest.
    pub typed: Vec<u8>,
    /// Whether the user pressed Ctrl-C to stop the recording.
    pub stops_recording: bool,
}

/// A decoder of key presses. After Ctrl-A, a Ctrl-A or Ctrl-C is sent to the guest literally. If any other
/// key follows Ctrl-A, both keys are sent.
#[derive(Debug, Default)]
pub struct Keys {
    has_escaped: bool,
}

impl Keys {
    /// Decodes the next key presses. An escape sequence may span two calls.
    pub fn press(&mut self, keys: &[u8]) -> Pressed {
        let mut pressed = Pressed::default();
        for key in keys {
            match (std::mem::take(&mut self.has_escaped), *key) {
                (true, CTRL_A | CTRL_C) => pressed.typed.push(*key),
                (true, _) => pressed.typed.extend([CTRL_A, *key]),
                (false, CTRL_A) => self.has_escaped = true,
                (false, CTRL_C) => pressed.stops_recording = true,
                (false, _) => pressed.typed.push(*key),
            }
        }
        pressed
    }
}

/// The text encoding of a file, as detected from its byte order mark.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Encoding {
    Utf8,
    Utf16Little,
    Utf16Big,
}

/// Splits a UTF-8 or UTF-16 file into UTF-8 lines. Each line ends with a single CR or LF, so the guest sees
/// one Enter even for CRLF.
#[derive(Debug, Default)]
pub struct Lines {
    encoding: Option<Encoding>,
    /// The bytes that have not been decoded yet.
    raw: Vec<u8>,
    /// The part of the current line that has been read so far, converted to UTF-8.
    line: Vec<u8>,
    /// Whether the previous line ended with CR. An LF that follows belongs to the same line ending.
    has_cr: bool,
}

impl Lines {
    /// Adds the next bytes of the file, and returns the lines that are now complete.
    pub fn push(&mut self, bytes: &[u8]) -> Vec<Vec<u8>> {
        self.raw.extend_from_slice(bytes);
        self.decode(false)
    }

    /// Returns the remaining lines at the end of the file. Adds an LF if the last line has no line ending.
    pub fn finish(&mut self) -> Vec<Vec<u8>> {
        let mut lines = self.decode(true);
        if !self.line.is_empty() {
            self.line.push(b'\n');
            lines.push(std::mem::take(&mut self.line));
        }
        lines
    }

    fn decode(&mut self, is_end: bool) -> Vec<Vec<u8>> {
        if self.encoding.is_none() && self.raw.len() < 3 && !is_end && is_bom_prefix(&self.raw) {
            return vec![];
        }
        if self.encoding.is_none() {
            let (encoding, bom) = match self.raw[..] {
                [0xef, 0xbb, 0xbf, ..] => (Encoding::Utf8, 3),
                [0xff, 0xfe, ..] => (Encoding::Utf16Little, 2),
                [0xfe, 0xff, ..] => (Encoding::Utf16Big, 2),
                _ => (Encoding::Utf8, 0),
            };
            self.encoding = Some(encoding);
            self.raw.drain(..bom);
        }
        let text = match self.encoding {
            Some(Encoding::Utf16Little) => self.decode_utf16(u16::from_le_bytes, is_end),
            Some(Encoding::Utf16Big) => self.decode_utf16(u16::from_be_bytes, is_end),
            _ => std::mem::take(&mut self.raw),
        };
        let mut lines = vec![];
        for byte in text {
            let is_lf_of_crlf = std::mem::take(&mut self.has_cr) && byte == b'\n';
            if is_lf_of_crlf {
                continue;
            }
            self.line.push(byte);
            self.has_cr = byte == b'\r';
            if matches!(byte, b'\r' | b'\n') {
                lines.push(std::mem::take(&mut self.line));
            }
        }
        lines
    }

    /// Decodes the buffered UTF-16 to UTF-8. An incomplete surrogate pair stays buffered unless the file has
    /// ended.
    fn decode_utf16(&mut self, unit: fn([u8; 2]) -> u16, is_end: bool) -> Vec<u8> {
        let mut units: Vec<u16> = self.raw.as_chunks().0.iter().map(|pair| unit(*pair)).collect();
        let is_high_surrogate = |unit: &u16| (0xd800..0xdc00).contains(unit);
        if !is_end && units.last().is_some_and(is_high_surrogate) {
            units.pop();
        }
        self.raw.drain(..units.len() * 2);
        String::from_utf16_lossy(&units).into_bytes()
    }
}

/// Returns whether the bytes are a prefix of a byte order mark.
fn is_bom_prefix(bytes: &[u8]) -> bool {
    bytes.is_empty()
        || [&[0xef, 0xbb, 0xbf][..], &[0xff, 0xfe], &[0xfe, 0xff]].iter().any(|bom| bom.starts_with(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the lines of a file that is read in pieces of `piece` bytes.
    fn lines(file: &[u8], piece: usize) -> Vec<String> {
        let mut lines = Lines::default();
        let mut all: Vec<Vec<u8>> = file.chunks(piece).flat_map(|piece| lines.push(piece)).collect();
        all.extend(lines.finish());
        all.into_iter().map(|line| String::from_utf8_lossy(&line).into_owned()).collect()
    }

    fn utf16(text: &str, bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(bytes).collect()
    }

    #[test]
    fn splits_lines_in_every_encoding_and_line_ending() {
        let unix = "\necho one\n\u{1f9f6} two";
        let windows = unix.replace('\n', "\r\n");
        let files = [
            (unix.as_bytes().to_vec(), "\n"),
            (windows.clone().into_bytes(), "\r"),
            (format!("\u{feff}{unix}").into_bytes(), "\n"),
            (utf16(&format!("\u{feff}{windows}"), u16::to_le_bytes), "\r"),
            (utf16(&format!("\u{feff}{unix}"), u16::to_be_bytes), "\n"),
        ];
        for (file, end) in files {
            for piece in 1..=file.len() {
                let expected = [end.to_string(), format!("echo one{end}"), "\u{1f9f6} two\n".into()];
                assert_eq!(lines(&file, piece), expected, "{file:?} by {piece}");
            }
        }
        assert!(lines(b"", 1).is_empty());
        assert_eq!(lines(b"\xef", 1).len(), 1, "an incomplete byte order mark is treated as text");
    }

    #[test]
    fn escaped_ctrl_c_goes_to_the_guest() {
        let mut keys = Keys::default();
        let mut press = |bytes: &[u8]| {
            let Pressed { typed, stops_recording } = keys.press(bytes);
            (typed, stops_recording)
        };
        assert_eq!(press(b"ls\r"), (b"ls\r".to_vec(), false));
        assert_eq!(press(&[CTRL_A]), (vec![], false));
        assert_eq!(press(&[CTRL_C, CTRL_A, CTRL_A]), (vec![CTRL_C, CTRL_A], false));
        assert_eq!(press(&[CTRL_A, b'x']), (vec![CTRL_A, b'x'], false));
        assert_eq!(press(&[b'q', CTRL_C]), (vec![b'q'], true));
    }
}
