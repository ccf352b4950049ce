//! Splits console output into lines, and masks the text that a comparison ignores: timestamps, addresses,
//! [banners], and the matches of `--ignore`.
//!
//! A number is masked only if its form or its context shows that it is a time or an address. Any other number, such as
//! a checksum or a count, is compared.

mod banners;

use regex_lite::{Captures, Regex};
use std::sync::LazyLock;

/// Replaces masked text.
const MASK: &str = "\u{fffd}";

fn regex(pattern: &str) -> Regex {
    Regex::new(pattern).expect("the built-in patterns are valid")
}

/// Terminal control sequences, such as colors.
static ESCAPES: LazyLock<Regex> = LazyLock::new(|| regex(r"\x1b(\[[0-9;?]*[ -/]*[@-~]|[@-~0-9])"));

static TIMESTAMPS: LazyLock<Regex> = LazyLock::new(|| {
    regex(
        r"(?x)
        \[\ *\d+\.\d{3,9}\ *\]                                  # Linux: [    1.234567]
        | ^[EWIDV]\ \(\d+\)                                     # ESP-IDF: I (1234)
        | \b\d{4}[-/]\d\d[-/]\d\d(T\d\d:\d\d:\d\d([.,]\d+)*|\b)
        | (^|[^:\w])\d\d?:[0-5]\d:[0-6]\d([.,]\d+)*($|[^:\w]|:\ ) # a time, but no part of a MAC address
        | \b((Mon|Tue|Wed|Thu|Fri|Sat|Sun)\ )?(Jan|Feb|Mar|Apr|May|Jun|Jul|Aug|Sep|Oct|Nov|Dec)\ +\d\d?(\ \d{4})?\b
        ",
    )
});

static ADDRESSES: LazyLock<Regex> = LazyLock::new(|| {
    regex(
        r"(?xi)
        (?P<keep> (\b(at|addr|address|ptr|entry|base|[ems]*pc|[re]?[si]p|ra|lr|fp)\b|@) [\ :=\[<]*)
            (0x[0-9a-f]{6,16}|0[0-9a-f]{7,15}|[a-f][0-9a-f]{7,15})\b  # but nothing that may be decimal
        | \b0x[0-9a-f]{8,16}\ ?(-|\.\.)\ ?0x[0-9a-f]{8,16}\b    # a range
        | \+0x[0-9a-f]+/0x[0-9a-f]+\b                           # Linux: function+0x1c/0x40
        | \b(0x)?ffff[0-9a-f]{0,5}[0-9a-e][0-9a-f]{6,11}\b      # a kernel address, but no small negative number
        ",
    )
});

/// Marks the lines in which a number that looks like an address may be a result.
static CHECKSUMS: LazyLock<Regex> = LazyLock::new(|| regex(r"(?i)crc|sum|hash|digest|sha\d|md5"));

/// The error for an `--ignore` pattern that is not a regular expression.
#[derive(Debug, thiserror::Error)]
#[error("invalid regular expression {pattern:?}: {reason}")]
pub struct InvalidPattern {
    pattern: String,
    reason: regex_lite::Error,
}

/// One line of console output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// The text, without control characters.
    pub text: String,
    /// The words and punctuation of the masked text.
    pub tokens: Vec<String>,
    /// Whether the line may appear anywhere, because a kernel prints it beside the output of its programs.
    pub may_move: bool,
    /// Whether it does not matter if the line appears or disappears.
    pub is_incidental: bool,
}

/// The built-in masks and those of the user.
#[derive(Clone, Debug, Default)]
pub struct Masks {
    ignored: Vec<Regex>,
    /// Whether to ignore the text that changes with every release of a program.
    pub ignores_banners: bool,
}

impl Masks {
    /// Compiles the patterns of `--ignore`.
    pub fn new(patterns: &[String]) -> Result<Masks, InvalidPattern> {
        let compile = |pattern: &String| {
            Regex::new(pattern).map_err(|reason| InvalidPattern { pattern: pattern.clone(), reason })
        };
        Ok(Masks { ignored: patterns.iter().map(compile).collect::<Result<_, _>>()?, ignores_banners: false })
    }

    /// Splits console output into masked lines. Omits the lines that are blank or completely ignored.
    pub fn lines(&self, console: &[u8]) -> Vec<Line> {
        let lines = console.split(|byte| matches!(byte, b'\r' | b'\n')).filter(|line| !line.is_empty());
        let mut lines = Vec::from_iter(lines.map(|line| self.line(line)));
        if self.ignores_banners {
            banners::mark_kernel_messages(&mut lines);
        }
        lines.retain(|line| line.tokens.iter().any(|token| token != MASK));
        lines
    }

    fn line(&self, bytes: &[u8]) -> Line {
        let mut text = String::new();
        for chunk in bytes.utf8_chunks() {
            for c in ESCAPES.replace_all(chunk.valid(), "").chars() {
                if c.is_control() && c != '\t' { text.extend(c.escape_default()) } else { text.push(c) }
            }
            text.extend(chunk.invalid().escape_ascii().map(char::from));
        }
        if self.ignores_banners {
            text = banners::without_handover(&text);
        }
        let mut masked = text.clone();
        for pattern in &self.ignored {
            masked = pattern.replace_all(&masked, "").into_owned();
        }
        if masked.bytes().any(|byte| byte.is_ascii_digit()) {
            masked = TIMESTAMPS.replace_all(&masked, MASK).into_owned();
            if self.ignores_banners {
                masked = banners::mask_versions(masked);
            }
            if !CHECKSUMS.is_match(&masked) {
                masked = ADDRESSES.replace_all(&masked, mask_address).into_owned();
            }
        }
        Line { text, tokens: tokens(&masked), may_move: false, is_incidental: false }
    }
}

/// Returns the replacement for a match of [`ADDRESSES`]. A null pointer stays, because it is a result.
fn mask_address(found: &Captures<'_>) -> String {
    let keep = found.name("keep").map_or("", |keep| keep.as_str());
    let is_null = found[0][keep.len()..].chars().all(|c| "0xX".contains(c));
    if is_null { found[0].into() } else { format!("{keep}{MASK}") }
}

/// Splits text into words and single punctuation marks. Drops the spaces, because the padding of a column depends on
/// the width of its number.
fn tokens(text: &str) -> Vec<String> {
    let mut tokens = Vec::<String>::new();
    let mut is_in_word = false;
    for c in text.chars() {
        match tokens.last_mut() {
            Some(word) if is_in_word && c.is_alphanumeric() => word.push(c),
            _ if c.is_whitespace() => {}
            _ => tokens.push(c.into()),
        }
        is_in_word = c.is_alphanumeric();
    }
    tokens
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_same(masks: &Masks, a: &str, b: &str) -> bool {
        let tokens = |text: &str| masks.lines(text.as_bytes()).into_iter().map(|line| line.tokens);
        tokens(a).eq(tokens(b))
    }

    #[test]
    fn masks_timestamps_and_addresses() {
        for (a, b) in [
            ("[    0.123456] booting\r\n", "[   12.000001] booting\n\n"),
            (
                "U-Boot 2023.01 (Jan 18 2023 - 09:01:02 +0000)",
                "U-Boot 2023.01 (Feb  1 2024 - 19:11:59 +0000)",
            ),
            ("2026-01-02T03:04:05.678Z up", "2027-11-12T13:14:15.001Z up"),
            ("[00:00:01.250,000] <inf> main", "[00:00:02.007,100] <inf> main"),
            ("heap at 0x80001000", "heap at 0x80002400"),
            ("mepc: 0000000080200abc", "mepc: 0000000080200def"),
            ("[mem 0x00100000-0x07fdffff]", "[mem 0x00100000-0x07feffff]"),
            ("task ffff888003a1c040 in f+0x1c/0x40", "task ffff888004b2d080 in f+0x20/0x44"),
            ("\x1b[32mok\x1b[0m", "ok"),
        ] {
            assert!(is_same(&Masks::default(), a, b), "{a}");
        }
    }

    #[test]
    fn compares_every_other_number() {
        for (a, b) in [
            ("crc 1234", "crc 9999"),
            ("buffer at 0x80001000", "buffer at 0x00000000"),
            ("crc 0x80001000", "crc 0x80002400"),
            ("result 0x80001000", "result 0x80002400"),
            ("checksum at 0xdeadbeef", "checksum at 0xdeadbee0"),
            ("errno ffffffffffffffea", "errno fffffffffffffff4"),
            ("x = 0000000000000001", "x = 0000000000000002"),
            ("mac 52:54:00:12:34:56", "mac 52:54:00:12:34:57"),
            ("[1.5] volts", "[1.7] volts"),
            ("locked at 48000000 Hz", "locked at 24000000 Hz"),
            ("[    0.1000] 3 passed", "[    0.1000] 2 passed"),
            ("\x01", "\x02"),
        ] {
            assert!(!is_same(&Masks::default(), a, b), "{a}");
        }
    }

    #[test]
    fn masks_versions_but_no_results() {
        let masks = Masks { ignores_banners: true, ..Masks::default() };
        for (a, b, is_masked) in [
            (
                "Linux version 6.1.0-1 (a@b) (gcc 12.2) #1 SMP",
                "Linux version 6.2.0 (c@d) (clang 15) #7",
                true,
            ),
            (
                "Linux box 6.1.0-1-amd64 #1 SMP Debian 6.1.7-1 x86_64",
                "Linux box 6.2.0 #2 SMP PREEMPT x86_64",
                true,
            ),
            ("kernel: 6.1.0-18-cloud-amd64", "kernel: 6.1.0-19-cloud-amd64", true),
            ("U-Boot 2023.01+dfsg-2", "U-Boot 2024.04-rc1", true),
            ("Booting from ROM..\x1bcstart", "Booting from ROM...\nstart", true),
            ("OpenSBI v1.1", "OpenSBI v1.5.1", true),
            ("*** Booting Zephyr OS build v3.5.0 ***", "*** Booting Zephyr OS build 9f1c2ab34e ***", true),
            ("myos version 7 (0a1b2c3d) build #4", "myos version 8 (deadbee7) build #5", true),
            ("fw v1.2: PASS", "fw v1.3: FAIL", false),
            ("TLS v1.2...ok", "TLS v1.2...wrong", false),
            ("case 3.1.4-PASS", "case 3.1.4-FAIL", false),
            ("v1.2: 3 passed", "v1.3: 2 passed", false),
            ("v1.2 crc 0a1b2c3d", "v1.3 crc 0a1b2c3e", false),
            ("inet 10.0.2.15", "inet 10.0.3.15", false),
            ("took 1.5", "took 1.7", false),
        ] {
            assert_eq!(is_same(&masks, a, b), is_masked, "{a}");
            assert!(!is_same(&Masks::default(), a, b), "{a}");
        }
    }

    #[test]
    fn ignores_only_the_text_that_a_pattern_matches() {
        let masks = Masks::new(&["build [a-z]+".into(), "^debug:.*".into()]).unwrap();
        assert!(is_same(&masks, "build abc ok\ndebug: x", "build xyz ok"));
        assert!(!is_same(&masks, "build abc ok", "build xyz no"));
        assert!(Masks::new(&["(".into()]).is_err());
    }
}
