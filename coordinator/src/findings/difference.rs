//! Parses the lines in which a hunt lists what differs.

use serde::Serialize;

/// A part of the machine's state that differs.
#[derive(Debug, PartialEq, Serialize)]
pub struct Difference {
    /// The register, the field with its device, or else the whole line.
    pub name: String,
    /// The expected and the actual value. They are not known for pages and disks.
    pub values: Option<(String, String)>,
}

impl Difference {
    /// Parses a line of [`heddle_proto::verdict::Finding::differs`], such as `a0 (0x1 / 0x9)` or `RAX 01 / 09`.
    pub fn parse(line: &str) -> Difference {
        // Both values must have the same number of words.
        let line = &line.replace("no timer", "none");
        let split = || {
            let (left, actual) = line.split_once(" / ")?;
            match actual.strip_suffix(')') {
                Some(actual) => Some((left.rsplit_once(" (")?, actual)),
                None => {
                    // A value may have several words, as an x86 segment register has.
                    let (at, _) = left.rmatch_indices(' ').nth(actual.matches(' ').count())?;
                    let name = &left[..at];
                    let expected = &left[at + 1..];
                    expected.split(' ').next().is_some_and(is_value).then_some(((name, expected), actual))
                }
            }
        };
        match split() {
            Some(((name, expected), actual)) => {
                Difference { name: name.into(), values: Some((expected.into(), actual.into())) }
            }
            None => Difference { name: line.into(), values: None },
        }
    }

    /// Returns the offset of the first differing byte, such as `[85]`, if the field is too long to be shown in full.
    pub fn offset(&self) -> Option<&str> {
        let (expected, _) = self.values.as_ref()?;
        expected.split_once('=').map(|(offset, _)| offset).filter(|offset| offset.starts_with('['))
    }

    /// Returns the number of the only bit in which the two values differ.
    pub fn wrong_bit(&self) -> Option<u32> {
        let (expected, actual) = self.values.as_ref()?;
        let wrong = number(expected)? ^ number(actual)?;
        wrong.is_power_of_two().then(|| wrong.trailing_zeros())
    }
}

fn number(word: &str) -> Option<u128> {
    let digits = word.rsplit('=').next()?;
    u128::from_str_radix(digits.trim_start_matches("0x"), 16).ok()
}

fn is_value(word: &str) -> bool {
    let is_number =
        word.trim_start_matches("0x").bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b':');
    is_number || word.starts_with('[') || ["none", "written", "unwritten"].contains(&word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_the_values_of_both_emulators() {
        for (line, name, values) in [
            ("a0 (0x1 / 0x9)", "a0", Some(("0x1", "0x9"))),
            ("whose turn it is (hart 0 / hart 1)", "whose turn it is", Some(("hart 0", "hart 1"))),
            ("RAX 00000001 / 00000009", "RAX", Some(("00000001", "00000009"))),
            ("serial 0 lsr 0x60 / 0x20", "serial 0 lsr", Some(("0x60", "0x20"))),
            ("blk.0 virtio [85]=03 / [85]=00", "blk.0 virtio", Some(("[85]=03", "[85]=00"))),
            ("serial.0 fifo/num none / 0x1", "serial.0 fifo/num", Some(("none", "0x1"))),
            ("hart 0 (csrs, tlb or reservation)", "hart 0 (csrs, tlb or reservation)", None),
            ("ram pc.rom 4096 bytes / none", "ram pc.rom 4096 bytes / none", None),
            (
                "CS f000 000f0000 9b00 / f000 ffff0000 9b00",
                "CS",
                Some(("f000 000f0000 9b00", "f000 ffff0000 9b00")),
            ),
            ("Q00 00:01 / 00:03", "Q00", Some(("00:01", "00:03"))),
            ("timer.0 deadline[0] no timer / 0x5", "timer.0 deadline[0]", Some(("none", "0x5"))),
            ("page 0x80001000", "page 0x80001000", None),
        ] {
            let values = values.map(|(expected, actual): (&str, &str)| (expected.into(), actual.into()));
            assert_eq!(Difference::parse(line), Difference { name: name.into(), values });
        }
    }
}
