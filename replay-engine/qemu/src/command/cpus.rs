//! Chooses the number of the guest's CPUs, and converts `-smp`.
//!
//! A recorded line with several CPUs has one `-smp`, whose value starts with their number.

use super::{PlanMode, Planner, Refused, join, pairs, refuse};
use heddle_proto::manifest::HARTS_MAX;

/// The keys of `-smp` whose product is the number of places for a CPU.
const LEVELS: [&str; 8] = ["drawers", "books", "sockets", "dies", "clusters", "modules", "cores", "threads"];

/// The number of CPUs with which to record.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Cpus {
    /// As many as the command line asks for. A line that asks for more than Heddle can record is refused.
    #[default]
    AsGiven,
    /// As many as the command line asks for, but no more than this.
    AtMost(u32),
    /// This many.
    Exactly(u32),
}

impl Cpus {
    /// Returns the number of CPUs for a guest that asks for `wanted`.
    pub fn count(self, wanted: u32) -> u32 {
        match self {
            Cpus::AsGiven => wanted,
            Cpus::AtMost(limit) => wanted.min(limit),
            Cpus::Exactly(count) => count,
        }
    }

    /// Returns the user's option for a note, or `None` if the user has not allowed a change.
    pub fn option(self) -> Option<String> {
        match self {
            Cpus::AsGiven => None,
            Cpus::AtMost(count) | Cpus::Exactly(count) => Some(format!("--smp={count}")),
        }
    }
}

impl Planner<'_> {
    /// Handles a `-device` that adds a CPU. QEMU would record it with its own loop, which no replay can follow.
    pub(super) fn cpu_device(&mut self, name: &str) -> Result<(), Refused> {
        let option = format!("-device {name}");
        match self.target.cpus.option() {
            Some(choice) => self.report_changed(option, format!("omitted, because of {choice}")),
            None => refuse(option, "heddle records only the CPUs of -smp; pass --smp=COUNT to omit this one"),
        }
    }

    /// Adds the one `-smp` of the recorded line.
    pub(super) fn join_topologies(&mut self) -> Result<(), Refused> {
        let mut given: Vec<(String, String)> = vec![];
        for (key, value) in self.topologies.iter().flat_map(|value| pairs(value)) {
            let (key, value) = if value.is_empty() { ("cpus".into(), key) } else { (key, value) };
            given.retain(|(known, _)| *known != key && !key.is_empty());
            given.extend((!value.is_empty()).then_some((key, value)));
        }
        let option = format!("-smp {}", self.topologies.join(" -smp "));
        let is_single = |value: &String| pairs(value).iter().all(|(key, value)| is_single_cpu(key, value));
        if self.target.cpus.count(1) == 1 && self.topologies.iter().all(is_single) {
            std::mem::take(&mut self.topologies).iter().for_each(|value| self.push("smp", value));
            return Ok(());
        }
        if self.target.mode == PlanMode::ExistingLog {
            return refuse(option, "QEMU's own log can have only one CPU");
        }
        // One CPU needs none of the properties, so Heddle need not understand them.
        let unknown = (self.target.cpus.count(2) == 1).then_some(Counts { cpus: u32::MAX, places: u32::MAX });
        let Some(Counts { cpus, places }) = counts(&given).or(unknown) else {
            return refuse(option, "expected numbers, as in -smp 4 or -smp 4,sockets=2");
        };
        let count = self.target.cpus.count(cpus);
        given.retain(|(key, _)| key != "cpus");
        if !self.topologies.is_empty() && (count != cpus || places > HARTS_MAX) {
            let Some(choice) = self.target.cpus.option() else {
                let advice = format!("pass --smp={} to reduce them", cpus.min(HARTS_MAX));
                return refuse(option, format!("heddle records at most {HARTS_MAX} CPUs; {advice}"));
            };
            self.report_changed(option, format!("replaced by -smp {count}, because of {choice}"))?;
            given.clear();
        }
        given.insert(0, (count.to_string(), String::new()));
        self.push("smp", join(&given));
        Ok(())
    }
}

struct Counts {
    /// The number of CPUs at power-on.
    cpus: u32,
    /// The maximum number of CPUs, including those that could be added later.
    places: u32,
}

/// Evaluates the properties of `-smp` as QEMU does. Returns `None` if one of them is invalid.
fn counts(properties: &[(String, String)]) -> Option<Counts> {
    let mut product = 1u32;
    let mut cpus = None;
    let mut maximum = None;
    for (key, value) in properties {
        let number = value.parse().ok().filter(|number| *number > 0)?;
        match key.as_str() {
            "cpus" => cpus = Some(number),
            "maxcpus" => maximum = Some(number),
            level if LEVELS.contains(&level) => product = product.checked_mul(number)?,
            _ => return None,
        }
    }
    let cpus = cpus.or(maximum).unwrap_or(product);
    Some(Counts { cpus, places: maximum.unwrap_or(cpus).max(cpus).max(product) })
}

pub(super) fn is_single_cpu(key: &str, value: &str) -> bool {
    match (key, value) {
        (count, "") => count == "1",
        ("cpus" | "maxcpus" | "cores" | "threads" | "sockets" | "dies" | "clusters", count) => count == "1",
        _ => false,
    }
}

/// Returns whether the planner can produce a `-smp` with these properties.
pub(super) fn is_stored_topology(properties: &[(String, String)]) -> bool {
    let is_small = |count: &String, rest: &[(String, String)]| {
        counts(&[&[("cpus".into(), count.clone())], rest].concat())
            .is_some_and(|found| found.places <= HARTS_MAX)
    };
    properties.iter().all(|(key, value)| is_single_cpu(key, value))
        || matches!(properties, [(count, empty), rest @ ..]
            if empty.is_empty() && rest.iter().all(|(key, _)| key != "cpus") && is_small(count, rest))
}

#[cfg(test)]
mod tests {
    use super::Cpus::{self, AsGiven, AtMost, Exactly};
    use crate::command::{Plan, PlanMode, Refusals, Target, allowlist, plan};

    fn planned(line: &str, cpus: Cpus, mode: PlanMode) -> Result<Plan, Refusals> {
        let words = Vec::from_iter(line.split_whitespace().map(String::from));
        plan(&words, Target { mode, cpus, ..Target::new("7.2.0", "riscv64") })
    }

    #[test]
    fn stores_the_number_of_cpus_first() {
        for (line, cpus, stored, note) in [
            ("", Exactly(3), Some("3"), None),
            ("", AsGiven, None, None),
            ("", AtMost(3), None, None),
            ("-smp 2", AtMost(3), Some("2"), None),
            ("-smp 4", AtMost(1), Some("1"), Some("-smp 1, because of --smp=1")),
            ("-smp 4", Exactly(1), Some("1"), Some("-smp 1, because of --smp=1")),
            ("-smp 4,", AsGiven, Some("4"), None),
            ("-smp sockets=2,cpus=4", Exactly(4), Some("4,sockets=2"), None),
            ("-smp sockets=2,cores=3", AsGiven, Some("6,sockets=2,cores=3"), None),
            ("-smp maxcpus=2", AsGiven, Some("2,maxcpus=2"), None),
            ("-smp 2 -smp 3,maxcpus=4", AsGiven, Some("3,maxcpus=4"), None),
            ("-smp 4,sockets=2", Exactly(3), Some("3"), Some("--smp=3")),
            ("-smp 64", AtMost(8), Some("8"), Some("--smp=8")),
            ("-smp 2,maxcpus=16", AtMost(8), Some("2"), Some("--smp=8")),
        ] {
            let plan = planned(line, cpus, PlanMode::Adaptive).unwrap();
            let found = plan.arguments.iter().skip_while(|word| *word != "-smp").nth(1);
            assert_eq!(found.map(String::as_str), stored, "{line}");
            let count = stored.map_or(1, |stored| stored[..1].parse().unwrap());
            assert_eq!(heddle_proto::qemu::cpu_count(&plan.arguments), count, "{line}");
            let noted = plan.notes.iter().find(|note| note.starts_with("-smp"));
            assert_eq!(
                noted.map(|noted| noted.contains(note.unwrap())),
                note.map(|_| true),
                "{line}: {noted:?}"
            );
            assert_eq!(planned(line, cpus, PlanMode::Strict).is_err(), note.is_some(), "{line}");
        }
    }

    #[test]
    fn never_reduces_the_cpus_by_itself() {
        for (line, advice) in [
            ("-smp 9", "--smp=8"),
            ("-smp sockets=3,cores=3", "--smp=8"),
            ("-smp 2,maxcpus=16", "--smp=2"),
            ("-device rv64-riscv-cpu", "--smp=COUNT"),
        ] {
            for mode in [PlanMode::Adaptive, PlanMode::StandIn] {
                let refusal = planned(line, AsGiven, mode).unwrap_err().to_string();
                assert!(refusal.contains(advice), "{line}: {refusal}");
            }
        }
    }

    #[test]
    fn rejects_invalid_topologies() {
        for value in ["two", "0", "2,cores=x", "2,ways=2"] {
            assert!(planned(&format!("-smp {value}"), AsGiven, PlanMode::Adaptive).is_err(), "{value}");
        }
        for value in ["9", "cpus=2", "2,cpus=8", "2,maxcpus=9", "1,cores=16"] {
            assert!(allowlist::check(&["-smp".into(), value.into()]).is_err(), "{value}");
        }
    }
}
