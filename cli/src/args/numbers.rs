//! Numbers as people write them: sizes, counts, and places in a recording.

use heddle_node::delivery::out::Length;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// What a unit's letter multiplies by, each time.
const LETTERS: [char; 4] = ['k', 'm', 'g', 't'];

/// A size: 64M, 128MiB, 0.5G. Units are those of memory, of 1024.
pub fn bytes(text: &str) -> Result<u64, String> {
    let lower = text.to_ascii_lowercase();
    let bare = lower.strip_suffix("ib").or_else(|| lower.strip_suffix('b')).unwrap_or(&lower);
    scaled(bare, 1024).ok_or_else(|| format!("{text:?} is not a size like 64M, 128MiB or 0.5G"))
}

/// A count: 20000000, 20_000_000, 20,000,000, 400M, 1.5G. Units are of 1000.
pub fn count(text: &str) -> Result<u64, String> {
    // 1,5G is not 15G.
    let is_grouped = text.split(',').skip(1).all(|group| group.len() == 3 && group.parse::<u16>().is_ok());
    scaled(&text.to_ascii_lowercase().replace(',', "_"), 1000)
        .filter(|_| is_grouped)
        .ok_or_else(|| format!("{text:?} is not a count like 20000000 or 400M"))
}

/// A number with a point and a unit, or without them. Exact: no rounding on the way.
fn scaled(lower: &str, unit: u128) -> Option<u64> {
    let steps = LETTERS.iter().position(|letter| lower.ends_with(*letter)).map_or(0, |at| at + 1);
    let digits = lower[..lower.len() - steps.min(1)].trim_end();
    let (whole, part) = digits.split_once('.').unwrap_or((digits, "0"));
    let has_unit = steps > 0;
    let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'_');
    if !whole.starts_with(|first: char| first.is_ascii_digit())
        || !is_number(whole)
        || !is_number(part)
        || part.is_empty()
        || (digits.contains('.') && !has_unit)
        || part.len() > 18
    {
        return None;
    }
    let number = |text: &str| text.replace('_', "").parse::<u128>().ok();
    let factor = unit.pow(steps as u32);
    let part = number(part)?.checked_mul(factor)? / 10u128.pow(part.replace('_', "").len() as u32);
    u64::try_from(number(whole)?.checked_mul(factor)?.checked_add(part)?).ok()
}

/// A time: 90s, 30m, 1h, 7d, 2y; seconds without a unit.
pub fn time(text: &str) -> Result<Duration, String> {
    let units = [('s', 1), ('m', 60), ('h', 3600), ('d', 86400), ('w', 7 * 86400), ('y', 365 * 86400)];
    let unit = units.iter().find(|(letter, _)| text.ends_with(*letter));
    let digits = unit.map_or(text, |_| &text[..text.len() - 1]);
    let seconds = digits.parse::<u64>().ok().and_then(|n| n.checked_mul(unit.map_or(1, |(_, unit)| *unit)));
    seconds.map(Duration::from_secs).ok_or_else(|| format!("{text:?} is not a time like 90s, 30m, 1h or 7d"))
}

/// A retention period. A small number without a unit is refused, because a user who writes 30 does not mean seconds.
pub fn retention(text: &str) -> Result<Duration, String> {
    match text.parse::<u64>() {
        Ok(1..3600) => Err(format!("{text} has no unit: write {text}d for days, or {text}s for seconds")),
        _ => time(text),
    }
}

/// How much of a guest is kept. A small letter is a time, as in 10m; a large one counts instructions, as in 10M.
/// 10MB is a size.
pub fn length(text: &str) -> Result<Length, String> {
    let is_time = text.ends_with(['s', 'm', 'h', 'd', 'w']);
    let length = match is_time {
        true => time(text).map(Length::Time),
        false if text.ends_with(['B', 'b']) => bytes(text).map(Length::Bytes),
        false if text.ends_with(|last: char| last.is_ascii_uppercase()) => {
            count(text).map(Length::Instructions)
        }
        false => Err(String::new()),
    };
    let is_some = |length: &Length| {
        !matches!(length, Length::Time(Duration::ZERO) | Length::Instructions(0) | Length::Bytes(0))
    };
    length.ok().filter(is_some).ok_or_else(|| {
        format!("{text:?} is no time like 10m, no size like 2GB, and no count of instructions like 20G")
    })
}

/// A place in a recording, as people name it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Place {
    /// So many instructions have run.
    Icount(u64),
    /// So many instructions before the end.
    End(u64),
    /// The guest's clock shows so much since power-on.
    Clock(Duration),
    /// The console has just printed this.
    Text(String),
}

impl FromStr for Place {
    type Err = String;

    fn from_str(text: &str) -> Result<Place, String> {
        if let Some(wanted) = text.strip_prefix("text:") {
            let is_there = !wanted.is_empty();
            return is_there.then(|| Place::Text(wanted.into())).ok_or_else(|| "text: names no text".into());
        }
        if let Some(back) = text.strip_prefix("end") {
            let back = match back.strip_prefix('-') {
                Some(back) => count(back)?,
                None if back.is_empty() => 0,
                None => return Err(format!("{text:?} is not end or end-1M")),
            };
            return Ok(Place::End(back));
        }
        // Milliseconds first: both end alike.
        for (unit, nanos) in [("ms", 1_000_000), ("us", 1_000), ("s", 1_000_000_000)] {
            let Some(number) =
                text.strip_suffix(unit).and_then(|number| number.trim_end().parse::<f64>().ok())
            else {
                continue;
            };
            let clock = Duration::try_from_secs_f64(number * f64::from(nanos) / 1e9);
            return clock.map(Place::Clock).map_err(|_| format!("{text:?} is no time of a guest's clock"));
        }
        count(text).map(Place::Icount).map_err(|_| {
            format!(
                "{text:?} is no place in a recording: give an icount, 400M, end-1M, 7.5s or 'text:Run /init'"
            )
        })
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Place::Icount(icount) => write!(f, "{icount}"),
            Place::End(0) => write!(f, "end"),
            Place::End(back) => write!(f, "end-{back}"),
            Place::Clock(clock) => write!(f, "{}s", clock.as_secs_f64()),
            Place::Text(text) => write!(f, "text:{text}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_taken_as_people_write_them() {
        let sizes =
            ["128M", "128m", "128MB", "128MiB", "128 MiB", "0.125G", "134217728", "131072k", "134_217_728"];
        for size in sizes {
            assert_eq!(bytes(size), Ok(128 << 20), "{size}");
        }
        assert_eq!((bytes("0"), bytes("1T"), bytes("0.5G")), (Ok(0), Ok(1 << 40), Ok(1 << 29)));
        for bad in ["", "M", "x", "-1", "1.5", "1e3", "1..5G", "99999999T", "12Q", "1.", ".5G", "1,5G", "_"] {
            assert!(bytes(bad).is_err_and(|said| said.contains(&format!("{bad:?}"))), "{bad}");
        }
    }

    #[test]
    fn counts_have_units_of_a_thousand() {
        let counts =
            [("400M", 400_000_000), ("1.5G", 1_500_000_000), ("20_000", 20_000), ("7", 7), ("0.001k", 1)];
        for (text, expected) in counts {
            assert_eq!(count(text), Ok(expected), "{text}");
        }
        assert!(count("400MiB").is_err() && count("1.5").is_err());
    }

    #[test]
    fn a_length_is_time_or_instructions() {
        assert_eq!(length("10m"), Ok(Length::Time(Duration::from_secs(600))));
        assert_eq!((count("6,896,889"), count("1,50G").ok()), (Ok(6_896_889), None));
        assert_eq!(length("2GB"), Ok(Length::Bytes(2 << 30)));
        assert_eq!(length("10M"), Ok(Length::Instructions(10_000_000)));
        assert_eq!(length("2G"), Ok(Length::Instructions(2_000_000_000)));
        assert!(["", "10", "0s", "0M", "1.5h", "m", "10min", "5k"].iter().all(|bad| length(bad).is_err()));
    }

    #[test]
    fn short_retention_periods_need_a_unit() {
        assert!(retention("30").is_err_and(|error| error.contains("30d")));
        assert_eq!(
            ["30s", "86400"].map(retention),
            [30, 86_400].map(|seconds| Ok(Duration::from_secs(seconds)))
        );
    }

    #[test]
    fn times_have_units() {
        for (text, seconds) in [
            ("90s", 90),
            ("90", 90),
            ("30m", 1800),
            ("1h", 3600),
            ("7d", 604_800),
            ("2y", 63_072_000),
            ("0s", 0),
        ] {
            assert_eq!(time(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        assert!(["", "h", "1.5h", "-1s", "99999999999999999999d"].iter().all(|bad| time(bad).is_err()));
    }

    #[test]
    fn a_place_is_named_in_several_ways() {
        let places = [
            ("123", Place::Icount(123)),
            ("1.5M", Place::Icount(1_500_000)),
            ("end", Place::End(0)),
            ("end-1M", Place::End(1_000_000)),
            ("7.5s", Place::Clock(Duration::from_millis(7500))),
            ("20ms", Place::Clock(Duration::from_millis(20))),
            ("text:Run /init", Place::Text("Run /init".into())),
        ];
        for (text, expected) in places {
            assert_eq!(text.parse(), Ok(expected), "{text}");
        }
        for bad in ["", "ending", "end+1", "text:", "-1s", "soon", "1e40s"] {
            assert!(bad.parse::<Place>().is_err(), "{bad}");
        }
    }
}
