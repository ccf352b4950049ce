//! Converts the options for the guest's clocks: `-icount`, which sets its speed and the treatment of its idle time, and `-rtc`.

use super::boolean::boolean;
use super::{PlanMode, Planner, Refused, Target, join, pairs, refuse, take};
use crate::capabilities::Quirk;
use heddle_proto::manifest::Sleep;
use time::UtcDateTime;

/// The redundant options that stand for `sleep=off` in a recording, so that a rerun skips idle time too. QEMU itself always gets
/// `sleep=on`, and earlier releases refuse any other value.
pub const SKIPS_IDLE_TIME: &str = ",align=off,align=off,align=off";

/// Returns whether the tap must skip idle time while it records with these options of `-icount`.
pub fn skips_idle_time(icount: &str) -> bool {
    icount.contains(SKIPS_IDLE_TIME)
}

/// Returns whether the user wants the idle time of this command line skipped.
pub(super) fn wants_skips(arguments: &[String], target: Target) -> bool {
    let options = arguments.windows(2).filter(|pair| ["-icount", "--icount"].contains(&pair[0].as_str()));
    let (sleeps, others): (Vec<_>, Vec<_>) =
        options.flat_map(|pair| pairs(&pair[1])).partition(|(key, _)| key == "sleep");
    let is_off = sleeps.last().is_some_and(|(_, sleep)| boolean(sleep) == Some(false));
    // Without a shift, plain QEMU ignores the whole option.
    let is_ignored = target.mode == PlanMode::StandIn && others.is_empty();
    target.sleep.map_or(is_off && !is_ignored, |sleep| sleep == Sleep::Off)
}

impl Planner<'_> {
    pub(super) fn icount(&mut self, value: &str) -> Result<(), Refused> {
        let mut properties = pairs(value);
        if let Some((first, _)) = properties.first().filter(|(_, value)| value.is_empty()).cloned() {
            properties[0] = ("shift".into(), first);
        }
        if take(&mut properties, "rr").is_some_and(|mode| mode != "record") {
            return refuse(
                format!("-icount {value}"),
                "only rr=record is supported; use heddle import --qemu-log to replay a log that QEMU recorded",
            );
        }
        let ignored: Vec<String> = ["rrfile", "rrsnapshot"]
            .into_iter()
            .filter(|key| take(&mut properties, key).is_some())
            .map(Into::into)
            .collect();
        if !ignored.is_empty() {
            let note = format!(
                "-icount {}=: ignored, because heddle stores the replay log and its snapshots itself",
                ignored.join("=, ")
            );
            self.plan.notes.push(note);
        }
        for (key, value) in &mut properties {
            match (key.as_str(), value.as_str()) {
                ("shift", value)
                    if value == "auto" || value.parse::<u32>().is_ok_and(|shift| shift <= 10) => {}
                ("sleep", _) if self.skips_idle_time && self.target.mode == PlanMode::ExistingLog => {
                    return refuse(
                        "-icount sleep=off",
                        "QEMU's own log lacks checkpoints in that mode; record with sleep=on",
                    );
                }
                ("sleep", setting) if boolean(setting).is_some() => *value = "on".into(),
                ("align", _) => *value = "off".into(),
                _ => {
                    return refuse(
                        format!("-icount {key}={value}"),
                        "expected shift=auto, shift=N with N from 0 to 10, or sleep or align with on or off",
                    );
                }
            }
        }
        // QEMU merges several of these options.
        self.icount.retain(|(key, _)| properties.iter().all(|(later, _)| later != key));
        self.icount.extend(properties);
        Ok(())
    }

    /// Completes the options of `-icount`.
    pub(super) fn finish_icount(&mut self) {
        if !self.icount.iter().any(|(key, _)| key == "shift") {
            self.icount.insert(0, ("shift".into(), "auto".into()));
        }
        if !self.icount.iter().any(|(key, _)| key == "sleep") {
            self.icount.push(("sleep".into(), "on".into()));
        }
        self.plan.icount = join(&self.icount);
        if self.skips_idle_time {
            self.plan.icount.push_str(SKIPS_IDLE_TIME);
        }
    }

    pub(super) fn rtc(&mut self, value: &str) -> Result<(), Refused> {
        let mut properties = pairs(value);
        let value_of =
            |key: &str| properties.iter().find(|(found, _)| found == key).map(|(_, value)| value.as_str());
        let base = value_of("base");
        let is_vm = value_of("clock") == Some("vm");
        if base == Some("localtime") {
            return refuse(
                format!("-rtc {value}"),
                "the local time zone differs between hosts; use base=utc or a date",
            );
        }
        let is_date = base.is_some_and(|base| base != "utc");
        let is_faulty = self.qemu().has(Quirk::FaultyRtcBase) && is_date != is_vm;
        if is_faulty && is_vm && self.skips_idle_time {
            // The host's clock would miss the skipped time, so keep the guest's and spell out the date at which it starts.
            let has_date =
                self.plan.arguments.windows(2).any(|pair| pair[0] == "-rtc" && pair[1].contains("base="));
            if base.is_some() || !has_date {
                take(&mut properties, "base");
                properties.push(("base".into(), rtc_date(self.target.unix_seconds)));
            }
        } else if is_faulty {
            let clock = if is_date { "vm" } else { "host" };
            self.report_changed(
                format!("-rtc {value}"),
                format!(
                    "this QEMU cannot replay if only one of base=DATE and clock=vm is set, so recordings use clock={clock}"
                ),
            )?;
            take(&mut properties, "clock");
            properties.push(("clock".into(), clock.into()));
        }
        self.push("rtc", join(&properties));
        Ok(())
    }
}

/// Formats a time for `-rtc base=`.
fn rtc_date(unix_seconds: i64) -> String {
    let time = UtcDateTime::from_unix_timestamp(unix_seconds).unwrap_or(UtcDateTime::UNIX_EPOCH);
    format!("{}T{:02}:{:02}:{:02}", time.date(), time.hour(), time.minute(), time.second())
}

#[cfg(test)]
mod tests {
    use super::super::{allowlist, plan};
    use super::*;
    use heddle_proto::clock::fixed_shift;

    #[test]
    fn heddles_option_overrides_that_of_qemu() {
        for (icount, mode, sleep, skips) in [
            ("shift=6,align=off,sleep=off", PlanMode::Strict, None, true),
            ("6,sleep=no", PlanMode::StandIn, None, true),
            ("shift=6,sleep=off,sleep=on", PlanMode::StandIn, None, false),
            ("shift=6,align=off,align=off,align=off", PlanMode::Adaptive, None, false),
            ("shift=6,sleep=off", PlanMode::StandIn, Some(Sleep::On), false),
            ("shift=6,sleep=on", PlanMode::StandIn, Some(Sleep::Off), true),
            ("sleep=off", PlanMode::Adaptive, None, true),
            ("sleep=off", PlanMode::StandIn, None, false),
        ] {
            let target = Target { mode, sleep, ..Target::new("7.2.22", "arm") };
            let plan = plan(&["-M", "mps2-an385", "-icount", icount].map(String::from), target).unwrap();
            assert_eq!(skips_idle_time(&plan.icount), skips, "{icount}");
            allowlist::check_icount(&plan.icount).unwrap();
        }
    }

    #[test]
    fn merges_several_icount_options() {
        for line in ["-icount 4 -icount sleep=off", "-icount shift=7,sleep=off -icount shift=4"] {
            let target = Target { mode: PlanMode::StandIn, ..Target::new("10.0.2", "x86_64") };
            let icount = plan(&Vec::from_iter(line.split(' ').map(String::from)), target).unwrap().icount;
            assert_eq!((fixed_shift(&icount), skips_idle_time(&icount)), (Some(4), true), "{line}");
        }
    }

    #[test]
    fn rtc_on_the_guests_clock_stays_there_when_idle_time_is_skipped() {
        for (rtc, expected) in [
            ("-rtc clock=vm", "clock=vm,base=2027-01-08T03:04:05"),
            ("-rtc base=utc,clock=vm", "clock=vm,base=2027-01-08T03:04:05"),
            ("-rtc base=2020-01-01,clock=vm -rtc clock=vm", "clock=vm"),
        ] {
            let words = Vec::from_iter(format!("{rtc} -icount 6,sleep=off").split(' ').map(String::from));
            let target = Target {
                mode: PlanMode::Strict,
                unix_seconds: 1_799_377_445,
                ..Target::new("10.0.2", "arm")
            };
            let arguments = plan(&words, target).unwrap().arguments;
            assert_eq!(arguments.windows(2).rfind(|pair| pair[0] == "-rtc").unwrap()[1], expected);
        }
    }
}
