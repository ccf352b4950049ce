//! The user's QEMU command line: what a recording makes of it, and what it refuses.
//!
//! Only options that are known here are accepted: a replay runs what was recorded on
//! other machines, so nothing unknown may reach them. Files become `{file:N}`, disks
//! `{disk:N}` behind `blkreplay`, network devices get a `filter-replay`. What is the host's alone, as a
//! monitor or a forwarded port, is there while the guest is recorded, and in no recording.

mod console;
mod devices;
mod disks;
mod machine;
mod network;

use super::allowlist::refusals;
use super::log::Dialect;
use super::options::{
    DRIVE_LETTERS, FILES, FLAGS, GONE_IN_10, LEFT_OUT, LIVE, PLAIN, REFUSED, is_own_firmware,
};
pub(crate) use machine::{is_one, memory};
use std::fmt;
use std::path::{Path, PathBuf};

/// Why a command line can't be recorded, and what to use instead.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("{what} can't be recorded: {why}")]
pub struct Refused {
    /// The option as given.
    pub what: String,
    /// Why, and what to use.
    pub why: String,
}

/// All that can't be recorded of a command line.
#[derive(Debug, PartialEq, Eq)]
pub struct Refusals(pub Vec<Refused>);

impl fmt::Display for Refusals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let lines: Vec<String> = self.0.iter().map(ToString::to_string).collect();
        write!(f, "{}", lines.join("\n"))
    }
}

impl std::error::Error for Refusals {}

impl From<Refused> for Refusals {
    fn from(refused: Refused) -> Refusals {
        Refusals(vec![refused])
    }
}

pub(super) fn refuse<T>(what: impl Into<String>, why: impl Into<String>) -> Result<T, Refused> {
    Err(Refused { what: what.into(), why: why.into() })
}

/// A disk that the command line names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Disk {
    /// Its file.
    pub path: PathBuf,
    /// Its format; `None`: as its first bytes say.
    pub format: Option<String>,
}

/// The saved state in which a guest begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Begin {
    /// A snapshot of this name, in the disks.
    Snapshot(String),
    /// A file that `migrate` has written.
    File(PathBuf),
    /// What this command of the shell prints.
    Output(String),
}

/// A command line, taken apart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// What goes into the manifest.
    pub arguments: Vec<String>,
    /// Files read as they are.
    pub files: Vec<PathBuf>,
    /// Disks.
    pub disks: Vec<Disk>,
    /// Where the guest begins, if not at power-on.
    pub begin: Option<Begin>,
    /// `-icount`'s options but for rr.
    pub icount: String,
    /// The machine type as given; empty: QEMU's default.
    pub machine: String,
    /// Guest RAM.
    pub memory_bytes: u64,
    /// What was added or changed, for people.
    pub notes: Vec<String>,
    /// What the QEMU that records has of the host's.
    pub live: Vec<Live>,
}

/// Something of the host's that no recording has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Live {
    /// In place of the recorded argument of this number.
    Instead(usize, String),
    /// Another option, and its value.
    Beside(String, String),
}

impl Plan {
    /// The arguments of the QEMU that records.
    pub fn live_arguments(&self) -> Vec<String> {
        let mut arguments = self.arguments.clone();
        for live in &self.live {
            match live {
                Live::Instead(at, value) => arguments[*at].clone_from(value),
                Live::Beside(option, value) => arguments.extend([format!("-{option}"), value.clone()]),
            }
        }
        arguments
    }
}

/// Which QEMU it is for.
#[derive(Clone, Copy, Debug)]
pub struct Target<'a> {
    /// `x86_64`, `riscv64`, ...
    pub arch: &'a str,
    /// Its log's dialect.
    pub dialect: Dialect,
    /// How it is taken.
    pub manner: Manner,
}

/// How a command line is taken.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Manner {
    /// What can't be recorded as it was typed is replaced, and said.
    #[default]
    Adapted,
    /// That is refused.
    Strict,
    /// It has made a log already: its machine is that one, with nothing added.
    Recorded,
}

impl Target<'_> {
    fn is_x86(&self) -> bool {
        matches!(self.arch, "x86_64" | "i386")
    }
}

/// What stands for files in a recorded command line.
const MARKS: [&str; 3] = ["{file:", "{disk:", "{scratch}"];

pub(super) fn has_mark(argument: &str) -> bool {
    MARKS.iter().any(|mark| argument.contains(mark))
}

/// `key=value` pairs of an option, commas doubled as QEMU has them.
pub(super) fn pairs(value: &str) -> Vec<(String, String)> {
    let mut parts = vec![String::new()];
    let mut chars = value.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            ',' if chars.peek() == Some(&',') => {
                chars.next();
                parts.last_mut().expect("never empty").push(',');
            }
            ',' => parts.push(String::new()),
            c => parts.last_mut().expect("never empty").push(c),
        }
    }
    parts
        .into_iter()
        .map(|part| match part.split_once('=') {
            Some((key, value)) => (key.to_string(), value.to_string()),
            None => (part, String::new()),
        })
        .collect()
}

fn take(pairs: &mut Vec<(String, String)>, key: &str) -> Option<String> {
    let at = pairs.iter().position(|(found, _)| found == key)?;
    Some(pairs.remove(at).1)
}

/// Those options that were given, behind others.
fn options(given: &[(&str, Option<String>)]) -> String {
    given.iter().filter_map(|(key, value)| Some(format!(",{key}={}", value.as_ref()?))).collect()
}

pub(super) fn join(pairs: &[(String, String)]) -> String {
    let one = |(key, value): &(String, String)| {
        let value = value.replace(',', ",,");
        if value.is_empty() && key != "romfile" { key.clone() } else { format!("{key}={value}") }
    };
    pairs.iter().map(one).collect::<Vec<_>>().join(",")
}

/// Takes the user's arguments, without the program, apart. All that is refused is said at once.
pub fn plan(arguments: &[String], target: Target) -> Result<Plan, Refusals> {
    let begins = ["-loadvm", "-incoming", "--loadvm", "--incoming"];
    let is_saved = arguments.iter().any(|argument| begins.contains(&argument.as_str()));
    let mut planner = Planner::new(target, machine_of(arguments), is_saved);
    if let Some(argument) = arguments.iter().find(|argument| has_mark(argument)) {
        return Ok(refuse(argument, "it contains a mark that heddle uses for files")?);
    }
    let mut refused = vec![];
    let mut arguments = arguments.iter().peekable();
    while let Some(argument) = arguments.next() {
        let Some(name) = argument.strip_prefix("--").or_else(|| argument.strip_prefix('-')) else {
            refused.extend(planner.drive(&format!("file={},index=0", argument.replace(',', ",,"))).err());
            continue;
        };
        if target.dialect.is_10_or_later()
            && let Some((_, instead)) = GONE_IN_10.iter().find(|(gone, _)| *gone == name)
        {
            refused.extend(
                refuse::<()>(format!("-{name}"), format!("QEMU 10 has it no more; use {instead}")).err(),
            );
            continue;
        }
        if FLAGS.contains(&name) {
            planner.plan.arguments.push(format!("-{name}"));
            continue;
        }
        if let Some((_, why)) = LEFT_OUT.iter().find(|(left_out, _)| *left_out == name) {
            refused.extend(planner.leave_out(format!("-{name}"), *why).err());
            continue;
        }
        let of_table = REFUSED.iter().find(|(refused, ..)| *refused == name);
        let next = arguments.peek();
        // What is not known may be a flag: the next option is none of its.
        let takes_value = match of_table {
            Some((_, takes_value, _)) => *takes_value,
            None => next.is_some_and(|next| is_known(name) || !next.starts_with('-')),
        };
        let value = if takes_value { arguments.next() } else { None };
        let done = match (of_table, value) {
            (Some((.., why)), _) => refuse(format!("-{name}"), *why),
            (None, Some(value)) => planner.option(name, value),
            (None, None) if is_known(name) => refuse(format!("-{name}"), "its value is missing"),
            (None, None) => refuse(format!("-{name}"), UNKNOWN),
        };
        refused.extend(done.err());
    }
    refused.extend(planner.join_old_networks().err());
    match planner.finish() {
        Ok(plan) => {
            // What a node would refuse is refused here, before anything is stored.
            refused.extend(refusals(&plan.arguments));
            if refused.is_empty() {
                return Ok(plan);
            }
        }
        Err(last) => refused.push(last),
    }
    Err(Refusals(refused))
}

const UNKNOWN: &str = "heddle does not know this option, so it can't say whether it replays";

/// The options that [`Planner::option`] knows beside the tables.
const KNOWN: [&str; 27] = [
    "M", "machine", "accel", "m", "smp", "icount", "rtc", "display", "serial", "parallel", "monitor",
    "chardev", "drive", "cdrom", "device", "netdev", "nic", "net", "object", "fw_cfg", "pflash", "fda",
    "fdb", "sd", "mtdblock", "loadvm", "incoming",
];

fn is_known(name: &str) -> bool {
    let tables = [&KNOWN[..], &PLAIN, &FILES, &DRIVE_LETTERS, &LIVE];
    tables.iter().any(|table| table.contains(&name))
}

/// The machine's type, which says what a drive goes to that comes before it.
fn machine_of(arguments: &[String]) -> String {
    let mut machine = String::new();
    for pair in arguments.windows(2) {
        if ["-M", "-machine", "--machine"].contains(&pair[0].as_str()) {
            let given = pairs(&pair[1]);
            let named = given.iter().find(|(key, _)| key == "type").map(|(_, name)| name);
            let first = given.first().filter(|(_, value)| value.is_empty()).map(|(name, _)| name);
            machine = named.or(first).cloned().unwrap_or(machine);
        }
    }
    machine
}

/// A path of the host's, from wherever QEMU runs.
fn absolute(path: &str) -> String {
    std::path::absolute(Path::new(path)).map_or_else(|_| path.into(), |path| path.display().to_string())
}

struct Planner<'a> {
    target: Target<'a>,
    plan: Plan,
    serials: u32,
    netdevs: Vec<String>,
    has_net: bool,
    /// Of the old `-net nic` and `-net user`, which find each other.
    old_nics: Vec<Vec<(String, String)>>,
    old_users: Vec<Vec<(String, String)>>,
    icount: Vec<(String, String)>,
    /// The machine is that of a saved state, with nothing added.
    is_saved: bool,
    /// Indexes of its IDE drives.
    ide_taken: Vec<u32>,
    /// Devices that QEMU makes before those of `-device`, and behind them: their order decides where they are.
    cards: Vec<String>,
    virtio_disks: Vec<String>,
}

impl<'a> Planner<'a> {
    fn new(target: Target<'a>, machine: String, is_saved: bool) -> Planner<'a> {
        Planner {
            target,
            plan: Plan { memory_bytes: 128 << 20, machine, ..Plan::default() },
            serials: 0,
            netdevs: vec![],
            has_net: false,
            old_nics: vec![],
            old_users: vec![],
            icount: vec![],
            is_saved,
            ide_taken: vec![],
            cards: vec![],
            virtio_disks: vec![],
        }
    }

    /// Whether the machine has to be just that of a log or of a saved state.
    fn is_given(&self) -> bool {
        self.is_saved || self.target.manner == Manner::Recorded
    }

    fn push(&mut self, name: &str, value: impl Into<String>) {
        self.plan.arguments.push(format!("-{name}"));
        self.plan.arguments.push(value.into());
    }

    /// The same, with another value while the guest is recorded.
    fn push_live(&mut self, name: &str, value: impl Into<String>, live: impl Into<String>) {
        self.push(name, value);
        self.plan.live.push(Live::Instead(self.plan.arguments.len() - 1, live.into()));
    }

    /// `what` is recorded otherwise than it was typed: said once, or refused.
    fn change(&mut self, what: impl Into<String>, why: impl Into<String>) -> Result<(), Refused> {
        if self.target.manner == Manner::Recorded {
            return refuse(what, why);
        }
        self.leave_out(what, why)
    }

    /// `what` is not done, and changes nothing of the guest.
    fn leave_out(&mut self, what: impl Into<String>, why: impl Into<String>) -> Result<(), Refused> {
        let (what, why) = (what.into(), why.into());
        if self.target.manner == Manner::Strict {
            return refuse(what, why);
        }
        let note = format!("{what}: {why}");
        if !self.plan.notes.contains(&note) {
            self.plan.notes.push(note);
        }
        Ok(())
    }

    fn file(&mut self, path: &str) -> String {
        self.plan.files.push(PathBuf::from(path));
        format!("{{file:{}}}", self.plan.files.len() - 1)
    }

    fn option(&mut self, name: &str, value: &str) -> Result<(), Refused> {
        let shown = || format!("-{name} {value}");
        if FILES.contains(&name) && !is_own_firmware(name, value) {
            let mark = self.file(value);
            self.push(name, mark);
            return Ok(());
        }
        if LIVE.contains(&name) {
            let is_path = ["D", "pidfile"].contains(&name);
            let value = if is_path { absolute(value) } else { console::with_absolute_paths(value) };
            self.plan.live.push(Live::Beside(name.into(), value));
            return Ok(());
        }
        match name {
            "cpu" if value == "host" || value.starts_with("host,") => {
                self.change(shown(), "the host's CPU differs from host to host: max is recorded, QEMU's own with all it can do")?;
                self.push(name, value.replacen("host", "max", 1));
                Ok(())
            }
            "action" if value.contains("shutdown") => refuse(shown(), "shutdown is handled by the recording"),
            "global" if value.contains('/') => refuse(shown(), "a host path in a property is not stored"),
            "audiodev" if !value.starts_with("none") => {
                refuse(shown(), "only -audiodev none is known to replay")
            }
            "audio" if value != "none" && !value.starts_with("none,") => {
                refuse(shown(), "only -audio none is known to replay")
            }
            _ if PLAIN.contains(&name) || FILES.contains(&name) => {
                self.push(name, value);
                Ok(())
            }
            "M" | "machine" => self.machine(value),
            "accel" if value == "tcg" || value == "tcg,thread=single" => Ok(()),
            "accel" => self.change(shown(), TCG),
            "m" => {
                let value = machine::plain_size(value).unwrap_or_else(|| value.into());
                let Some(bytes) = memory(&value) else {
                    return refuse(shown(), "it is no size like 128M or 0.5G");
                };
                self.plan.memory_bytes = bytes;
                self.push(name, value);
                Ok(())
            }
            "smp" if pairs(value).iter().all(|(key, value)| is_one(key, value)) => {
                self.push(name, value);
                Ok(())
            }
            "smp" => self.change(
                shown(),
                "QEMU records one CPU, so the guest has one: races between CPUs are not recorded",
            ),
            "icount" => self.icount(value),
            "loadvm" => {
                self.plan.begin = Some(Begin::Snapshot(value.into()));
                Ok(())
            }
            "incoming" => match value.split_once(':') {
                Some(("file", path)) if !path.contains(",offset=") => {
                    self.plan.begin = Some(Begin::File(PathBuf::from(path)));
                    Ok(())
                }
                Some(("exec", command)) => {
                    self.plan.begin = Some(Begin::Output(command.into()));
                    Ok(())
                }
                _ => refuse(shown(), INCOMING),
            },
            "rtc" => self.rtc(value),
            "display" if value == "none" => {
                self.push(name, value);
                Ok(())
            }
            "display" => self.leave_out(
                shown(),
                "no window is shown; -vnc :0 shows the guest's display while it is recorded",
            ),
            "serial" => self.serial(value),
            "parallel" | "monitor" if ["none", "null"].contains(&value) => {
                self.push(name, value);
                Ok(())
            }
            "monitor" => self.monitor(value),
            "parallel" => refuse(shown(), "only none and null are recorded"),
            "chardev" => self.chardev(value),
            "drive" => self.drive(value),
            "cdrom" => self.drive(&format!("file={},index=2,media=cdrom", value.replace(',', ",,"))),
            "hda" | "hdb" | "hdc" | "hdd" => {
                self.letter(value, "", DRIVE_LETTERS.iter().position(|letter| *letter == name))
            }
            "fda" => self.letter(value, "floppy", Some(0)),
            "fdb" => self.letter(value, "floppy", Some(1)),
            "sd" => self.letter(value, "sd", None),
            "mtdblock" => self.letter(value, "mtd", None),
            "pflash" => self.letter(value, "pflash", None),
            "device" => self.device(value),
            "netdev" => self.netdev(value),
            "nic" | "net" => self.nic(name, value),
            "object" => self.object(value),
            "fw_cfg" => {
                let mut given = pairs(value);
                if let Some(path) = take(&mut given, "file") {
                    let mark = self.file(&path);
                    given.push(("file".into(), mark));
                }
                self.push(name, join(&given));
                Ok(())
            }
            _ => refuse(shown(), UNKNOWN),
        }
    }

    fn letter(&mut self, path: &str, interface: &str, index: Option<usize>) -> Result<(), Refused> {
        let index = index.map_or_else(String::new, |index| format!(",index={index}"));
        let interface = if interface.is_empty() { String::new() } else { format!(",if={interface}") };
        self.drive(&format!("file={}{interface}{index}", path.replace(',', ",,")))
    }

    fn finish(mut self) -> Result<Plan, Refused> {
        if self.target.arch.starts_with("mips") && self.target.dialect == Dialect::Qemu7 {
            self.plan.notes.push(MIPS_TIMER.into());
        }
        if self.target.is_x86() && self.target.manner != Manner::Recorded {
            self.push("global", "apic-common.vapic=off");
            self.plan.notes.push("vapic=off: with it, QEMU's replay from a snapshot can deadlock".into());
            let machine = self.plan.arguments.iter().position(|a| a == "-machine");
            if self.target.dialect.is_10_or_later() && self.has_hpet() && !self.is_saved {
                match machine {
                    Some(at) if !self.plan.arguments[at + 1].contains("hpet=") => {
                        self.plan.arguments[at + 1].push_str(",hpet=off");
                    }
                    Some(_) => {}
                    None => self.push("machine", "hpet=off"),
                }
                self.plan.notes.push("hpet=off: QEMU 10's snapshots with a used HPET don't replay".into());
            }
        }
        self.leave_default_usb_out();
        self.keep_writable();
        let has = |plan: &Plan, option: &str| plan.arguments.iter().any(|argument| argument == option);
        if !self.has_net && !has(&self.plan, "-nodefaults") {
            self.default_network()?;
        }
        // Without either QEMU opens a window, or a port for VNC.
        if !has(&self.plan, "-nographic") && !has(&self.plan, "-display") {
            self.push("display", "none");
        }
        if !self.icount.iter().any(|(key, _)| key == "shift") {
            self.icount.insert(0, ("shift".into(), "auto".into()));
        }
        if !self.icount.iter().any(|(key, _)| key == "sleep") {
            self.icount.push(("sleep".into(), "on".into()));
        }
        self.plan.icount = join(&self.icount);
        for live in &mut self.plan.live {
            if let Live::Instead(at, _) = live {
                *at += self.cards.len();
            }
        }
        self.plan.arguments.splice(0..0, self.cards);
        self.plan.arguments.extend(self.virtio_disks);
        Ok(self.plan)
    }
}

const INCOMING: &str =
    "save the state to a file, with migrate \"exec:cat >FILE\", and begin with -incoming \"exec:cat FILE\"";
const MIPS_TIMER: &str =
    "this QEMU can hang for ever in a MIPS' timer when it counts instructions; QEMU 10 does not";
const TCG: &str = "only TCG counts instructions: the guest runs on that, and slower";

#[cfg(test)]
mod tests;
