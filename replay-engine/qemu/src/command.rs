//! Converts the user's QEMU command line into one that can be recorded and replayed.
//!
//! Unknown options are rejected, because a replay runs the recorded command line on other hosts. Files are
//! replaced by `{file:N}` placeholders, disks become `{disk:N}` placeholders under a `blkreplay` layer, and
//! each network gets a `filter-replay`. Host-only options, such as a monitor or a forwarded port, apply while
//! the guest is being recorded but are not stored in the recording.

pub mod allowlist;
mod boolean;
mod channel;
mod clocks;
mod console;
mod cpus;
mod devices;
mod disks;
mod everyday;
mod identifiers;
mod lifecycle;
mod machine;
mod network;
mod plan;
mod semihosting;
mod shared_folders;
mod spelling;
mod tables;
mod tested_devices;
pub mod validity;

pub use channel::{Address, Backend, Channel, OutputFile, Port, PortKind, Socket, StdinUse};
pub use clocks::{SKIPS_IDLE_TIME, skips_idle_time};
pub use console::{
    CONSOLE_FILE, GATE_FILE, chardevs_to_register, has_several_ports, has_virtio_serial, is_console_on_stdio,
    is_virtio_on_stdio,
};
pub use cpus::Cpus;
pub use devices::{has_entropy_source, has_network, has_nvme};
pub use lifecycle::Lifecycle;
pub use machine::{has_fixed_tag_seed, hide_own_drives};
pub use plan::{Disk, FlashFile, HostArgument, LiveDisks, Plan, StateSource, WritableImage};
pub use shared_folders::has_shared_folders;
pub use tested_devices::{TESTED_DEVICES, TestedDevices};

use super::capabilities::{Capabilities, Quirk, REMOVED_FLAGS};
use super::options::{DRIVE_LETTERS, DROPPED, FILES, FLAGS, HOST_ONLY, PLAIN, REFUSED, is_builtin_firmware};
use allowlist::refusals;
use heddle_proto::manifest::Sleep;
use machine::memory;
use std::fmt;
use std::path::{Path, PathBuf};

/// An option that cannot be recorded.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("{option} cannot be recorded: {reason}")]
pub struct Refused {
    /// The option as the user gave it.
    pub option: String,
    /// The reason for rejecting the option, and an alternative if there is one.
    pub reason: String,
}

/// All options of a command line that cannot be recorded.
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

pub(super) fn refuse<T>(option: impl Into<String>, reason: impl Into<String>) -> Result<T, Refused> {
    Err(Refused { option: option.into(), reason: reason.into() })
}

/// The QEMU version and architecture for which a command line is prepared.
#[derive(Clone, Copy, Debug)]
pub struct Target<'a> {
    /// The guest architecture, such as `x86_64` or `riscv64`.
    pub arch: &'a str,
    /// QEMU's version, such as `7.2.22`.
    pub version: &'a str,
    /// The options that this build of QEMU lacks.
    pub missing_options: &'a [String],
    /// How to handle options that cannot be recorded as given.
    pub mode: PlanMode,
    /// The number of CPUs with which to record.
    pub cpus: Cpus,
    /// The treatment of idle time, or `None` to follow `-icount sleep=`.
    pub sleep: Option<Sleep>,
    /// The time at which the guest starts.
    pub unix_seconds: i64,
}

/// Specifies how to handle options that cannot be recorded as given.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PlanMode {
    /// Replace or drop such options, and add a note for the user.
    #[default]
    Adaptive,
    /// Like `Adaptive`, but for a stand-in that a test harness takes for QEMU. Standard input and output then belong to
    /// whatever the command line connects to them, and QEMU's escape keys work.
    StandIn,
    /// Reject such options.
    Strict,
    /// QEMU has already recorded a log with this command line, so the machine must stay exactly as it is.
    /// Only options that the guest cannot observe are dropped.
    ExistingLog,
}

impl<'a> Target<'a> {
    /// Describes a QEMU that has all options, in adaptive mode.
    pub const fn new(version: &'a str, arch: &'a str) -> Target<'a> {
        Target {
            arch,
            version,
            missing_options: &[],
            mode: PlanMode::Adaptive,
            cpus: Cpus::AsGiven,
            sleep: None,
            unix_seconds: 0,
        }
    }

    fn is_x86(&self) -> bool {
        matches!(self.arch, "x86_64" | "i386")
    }
}

/// The placeholders that stand for paths in a recorded command line.
const PLACEHOLDERS: [&str; 3] = ["{file:", "{disk:", "{scratch}"];

fn has_placeholder(argument: &str) -> bool {
    PLACEHOLDERS.iter().any(|placeholder| argument.contains(placeholder))
}

/// Splits an option's value into `key=value` pairs. As in QEMU, a doubled comma stands for a literal comma.
pub(super) fn pairs(value: &str) -> Vec<(String, String)> {
    let mut parts = vec![String::new()];
    let mut chars = value.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            ',' if chars.peek() == Some(&',') => {
                chars.next();
                parts.last_mut().expect("the list of parts is empty").push(',');
            }
            ',' => parts.push(String::new()),
            c => parts.last_mut().expect("the list of parts is empty").push(c),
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

/// Formats the properties that have a value as `,key=value`, for appending to an option.
fn options(properties: &[(&str, Option<String>)]) -> String {
    properties.iter().filter_map(|(key, value)| Some(format!(",{key}={}", value.as_ref()?))).collect()
}

pub(super) fn join(pairs: &[(String, String)]) -> String {
    let one = |(key, value): &(String, String)| {
        let value = value.replace(',', ",,");
        if value.is_empty() && key != "romfile" { key.clone() } else { format!("{key}={value}") }
    };
    pairs.iter().map(one).collect::<Vec<_>>().join(",")
}

/// Parses the user's QEMU arguments, which exclude the program name. On failure, returns all rejected options
/// at once.
pub fn plan(arguments: &[String], target: Target) -> Result<Plan, Refusals> {
    let json_device =
        arguments.windows(2).find(|pair| pair[0].ends_with("-device") && pair[1].starts_with('{'));
    let arguments = &spelling::normalize(arguments, is_known);
    let mut refused = validity::refusals(arguments, target.mode);
    let arguments = &disks::with_drives(arguments);
    let state_options = ["-loadvm", "-incoming", "--loadvm", "--incoming"];
    let has_saved_state = arguments.iter().any(|argument| state_options.contains(&argument.as_str()));
    let mut planner = Planner::new(target, machine::machine_type(arguments), has_saved_state);
    planner.skips_idle_time = clocks::wants_skips(arguments, target);
    if let Some(argument) = arguments.iter().find(|argument| has_placeholder(argument)) {
        return Ok(refuse(
            argument,
            "it contains {file:, {disk: or {scratch}, which heddle reserves as placeholders",
        )?);
    }
    let mut arguments = arguments.iter().peekable();
    while let Some(argument) = arguments.next() {
        let Some(name) = argument.strip_prefix("--").or_else(|| argument.strip_prefix('-')) else {
            refused.extend(planner.drive(&format!("file={},index=0", argument.replace(',', ",,"))).err());
            continue;
        };
        if let Some((flag, replacement)) = REMOVED_FLAGS.iter().find(|(flag, _)| flag[1..] == *name)
            && !planner.qemu().has_option(flag)
        {
            refused.extend(
                refuse::<()>(*flag, format!("this QEMU has no such option; use {replacement}")).err(),
            );
            continue;
        }
        if planner.lifecycle_option(name, || arguments.next()) {
            continue;
        }
        planner.has_snapshot_flag |= name == "snapshot";
        if name == "snapshot" && target.mode == PlanMode::StandIn {
            continue;
        }
        if FLAGS.contains(&name) {
            planner.plan.arguments.push(format!("-{name}"));
            continue;
        }
        if planner.everyday_flag(name) {
            continue;
        }
        if let Some((_, reason)) = DROPPED.iter().find(|(dropped, _)| *dropped == name) {
            refused.extend(planner.report_dropped(format!("-{name}"), *reason).err());
            continue;
        }
        let rejection = REFUSED.iter().find(|(refused, ..)| *refused == name);
        let next = arguments.peek();
        // An unknown option may be a flag, so do not consume the next option as its value.
        let takes_value = match rejection {
            Some((_, takes_value, _)) => *takes_value,
            None => next.is_some_and(|next| is_known(name) || !next.starts_with('-')),
        };
        let value = if takes_value { arguments.next() } else { None };
        let result = match (rejection, value) {
            (Some((.., reason)), _) => refuse(format!("-{name}"), *reason),
            (None, Some(value)) => planner.option(name, value),
            (None, None) if is_known(name) => refuse(format!("-{name}"), "the option requires a value"),
            (None, None) => refuse(format!("-{name}"), UNKNOWN),
        };
        refused.extend(result.err());
    }
    // Semihosting may name a character device, so its option must exist before those are connected.
    refused.extend(planner.join_semihosting().err());
    refused.extend(planner.connect_chardevs());
    refused.extend(planner.join_legacy_networks().err());
    refused.extend(planner.join_topologies().err());
    refused.extend(planner.check_default_usb().err());
    // QEMU would create that device after the disk, and the order determines their bus addresses.
    if let Some(option) = json_device.filter(|_| !planner.virtio_disks.is_empty()) {
        let reason = "JSON cannot be combined with a drive that has the virtio interface; use NAME,key=value";
        refused.extend(refuse::<()>(option.join(" "), reason).err());
    }
    match planner.finish() {
        Ok(plan) => {
            // Check the allowlist now, although the worker node checks it too, so that the user sees a
            // rejection before anything is stored.
            refused.extend(refusals(&plan.arguments));
            if refused.is_empty() {
                return Ok(plan);
            }
        }
        Err(last) => refused.push(last),
    }
    Err(Refusals(refused))
}

const UNKNOWN: &str = "heddle does not know this option and cannot tell whether it replays correctly";

/// The options that [`Planner::option`] handles in addition to those in the tables of [`crate::options`].
const KNOWN: [&str; 30] = [
    "M", "machine", "accel", "m", "smp", "icount", "rtc", "display", "serial", "parallel", "monitor",
    "chardev", "drive", "cdrom", "device", "netdev", "nic", "net", "object", "fw_cfg", "pflash", "fda",
    "fdb", "sd", "mtdblock", "loadvm", "incoming", "action", "fsdev", "virtfs",
];

fn is_known(name: &str) -> bool {
    let tables =
        [&KNOWN[..], &["debugcon", "echr"], &PLAIN, &FILES, &DRIVE_LETTERS, &HOST_ONLY, &everyday::OPTIONS];
    tables.iter().any(|table| table.contains(&name))
}

/// Makes a host path absolute, so that it does not depend on QEMU's working directory.
fn absolute(path: &str) -> String {
    std::path::absolute(Path::new(path)).map_or_else(|_| path.into(), |path| path.display().to_string())
}

struct Planner<'a> {
    target: Target<'a>,
    plan: Plan,
    netdevs: Vec<String>,
    has_net: bool,
    /// Whether an `-accel` option has named TCG.
    prefers_tcg: bool,
    semihosting: semihosting::Semihosting,
    /// The legacy `-net nic` and `-net user` options, which are paired after all options have been read.
    legacy_nics: Vec<Vec<(String, String)>>,
    legacy_users: Vec<Vec<(String, String)>>,
    icount: Vec<(String, String)>,
    skips_idle_time: bool,
    /// The values of the `-smp` options.
    topologies: Vec<String>,
    /// Whether the guest starts from a saved state, in which case the machine must match that state.
    has_saved_state: bool,
    /// The IDE drive indexes that are in use.
    ide_taken: Vec<u32>,
    /// The settings of each disk in the plan.
    write_settings: Vec<disks::WriteSettings>,
    /// Whether the command line has `-snapshot`.
    has_snapshot_flag: bool,
    /// The arguments for network cards and for virtio disks. They are collected separately because QEMU
    /// creates network cards before the `-device` options and virtio disks after them, and the order
    /// determines bus addresses.
    cards: Vec<String>,
    virtio_disks: Vec<String>,
}

impl<'a> Planner<'a> {
    fn new(target: Target<'a>, machine: String, has_saved_state: bool) -> Planner<'a> {
        Planner {
            target,
            plan: Plan {
                memory_bytes: 128 << 20,
                machine,
                lifecycle: Lifecycle::new(target.mode),
                ..Plan::default()
            },
            netdevs: vec![],
            has_net: false,
            prefers_tcg: false,
            semihosting: Default::default(),
            legacy_nics: vec![],
            legacy_users: vec![],
            icount: vec![],
            skips_idle_time: false,
            topologies: vec![],
            has_saved_state,
            ide_taken: vec![],
            write_settings: vec![],
            has_snapshot_flag: false,
            cards: vec![],
            virtio_disks: vec![],
        }
    }

    /// Returns what QEMU can do with the selected board.
    fn qemu(&self) -> Capabilities<'_> {
        let Target { version, arch, missing_options, .. } = self.target;
        Capabilities::new(version, arch).without(missing_options).on_board(&self.plan.machine)
    }

    /// Returns whether the emulated machine must not be changed, because it has to match an existing log or
    /// saved state.
    fn is_machine_fixed(&self) -> bool {
        self.has_saved_state || self.target.mode == PlanMode::ExistingLog
    }

    fn push(&mut self, name: &str, value: impl Into<String>) {
        self.plan.arguments.push(format!("-{name}"));
        self.plan.arguments.push(value.into());
    }

    /// Adds an option with two values: `value` is stored for replays, and `live` is used while recording.
    fn push_live(&mut self, name: &str, value: impl Into<String>, live: impl Into<String>) {
        self.push(name, value);
        self.plan.live.push(HostArgument::Replace(self.plan.arguments.len() - 1, live.into()));
    }

    /// Reports that `option` is changed in a way that the guest can observe. Adds a note in adaptive mode,
    /// and rejects the option in the other modes.
    fn report_changed(
        &mut self,
        option: impl Into<String>,
        reason: impl Into<String>,
    ) -> Result<(), Refused> {
        if self.target.mode == PlanMode::ExistingLog {
            return refuse(option, reason);
        }
        self.report_dropped(option, reason)
    }

    /// Reports that `option` is dropped, in a case where the guest cannot observe the difference. Adds a
    /// note, or rejects the option in strict mode.
    fn report_dropped(
        &mut self,
        option: impl Into<String>,
        reason: impl Into<String>,
    ) -> Result<(), Refused> {
        let option = option.into();
        let reason = reason.into();
        if self.target.mode == PlanMode::Strict {
            return refuse(option, reason);
        }
        self.note_once(format!("{option}: {reason}"));
        Ok(())
    }

    fn note_once(&mut self, note: String) {
        if !self.plan.notes.contains(&note) {
            self.plan.notes.push(note);
        }
    }

    fn file(&mut self, path: &str) -> String {
        self.plan.files.push(PathBuf::from(path));
        format!("{{file:{}}}", self.plan.files.len() - 1)
    }

    fn option(&mut self, name: &str, value: &str) -> Result<(), Refused> {
        let option_text = || format!("-{name} {value}");
        if FILES.contains(&name) && !is_builtin_firmware(name, value) {
            let placeholder = self.file(value);
            self.push(name, placeholder);
            return Ok(());
        }
        if HOST_ONLY.contains(&name) {
            let is_path = ["D", "L", "pidfile"].contains(&name);
            let value = if is_path { absolute(value) } else { console::with_absolute_paths(value) };
            self.plan.live.push(HostArgument::Append(name.into(), value));
            return Ok(());
        }
        match name {
            "cpu" if value == "host" || value.starts_with("host,") => {
                self.report_changed(option_text(), "the host CPU model is not portable; recordings use -cpu max, which enables all features that QEMU emulates")?;
                self.push(name, value.replacen("host", "max", 1));
                Ok(())
            }
            "action" => self.action(value),
            "global" if value.contains('/') => {
                refuse(option_text(), "a host file named in a property cannot be stored with the recording")
            }
            "global"
                if value.contains("nvme") && devices::NVME_REFUSED.iter().any(|key| value.contains(key)) =>
            {
                refuse(option_text(), devices::NVME_REASON)
            }
            "audiodev" if !value.starts_with("none") => {
                refuse(option_text(), "only -audiodev none is known to replay correctly")
            }
            "audio" if value != "none" && !value.starts_with("none,") => {
                refuse(option_text(), "only -audio none is known to replay correctly")
            }
            _ if PLAIN.contains(&name) || FILES.contains(&name) => {
                self.push(name, value);
                Ok(())
            }
            "M" | "machine" => self.machine(value),
            "accel" => self.accelerator(value),
            "m" => {
                let value = machine::normalize_size(value).unwrap_or_else(|| value.into());
                let Some(bytes) = memory(&value) else {
                    return refuse(option_text(), "invalid size; use a value such as 128M or 0.5G");
                };
                self.plan.memory_bytes = bytes;
                self.push(name, value);
                Ok(())
            }
            "smp" => {
                self.topologies.push(value.into());
                Ok(())
            }
            "icount" => self.icount(value),
            "loadvm" => {
                self.plan.start_state = Some(StateSource::Snapshot(value.into()));
                Ok(())
            }
            "incoming" => match value.split_once(':') {
                Some(("file", path)) if !path.contains(",offset=") => {
                    self.plan.start_state = Some(StateSource::File(PathBuf::from(path)));
                    Ok(())
                }
                Some(("exec", command)) => {
                    self.plan.start_state = Some(StateSource::Command(command.into()));
                    Ok(())
                }
                _ => refuse(option_text(), INCOMING),
            },
            "rtc" => self.rtc(value),
            "display" if value == "none" => {
                self.push(name, value);
                Ok(())
            }
            "display" if value.starts_with("vnc=") => self.option("vnc", &value["vnc=".len()..]),
            "display" => self.report_dropped(
                option_text(),
                "heddle opens no window; use -vnc :0 to see the guest's display while recording",
            ),
            "monitor" if ["none", "null"].contains(&value) => {
                self.push(name, value);
                Ok(())
            }
            "serial" | "parallel" | "debugcon" | "monitor" | "chardev" | "echr" => {
                self.console_option(name, value)
            }
            "drive" => self.drive(value),
            "cdrom" => self.drive(&format!("file={},index=2,media=cdrom", value.replace(',', ",,"))),
            "hda" | "hdb" | "hdc" | "hdd" => {
                self.shorthand_drive(value, "", DRIVE_LETTERS.iter().position(|letter| *letter == name))
            }
            "fda" => self.shorthand_drive(value, "floppy", Some(0)),
            "fdb" => self.shorthand_drive(value, "floppy", Some(1)),
            "sd" => self.shorthand_drive(value, "sd", None),
            "mtdblock" => self.shorthand_drive(value, "mtd", None),
            "pflash" => self.shorthand_drive(value, "pflash", None),
            "device" => self.device(value),
            "fsdev" => self.file_system(value),
            "virtfs" => self.shared_folder(value),
            "netdev" => self.netdev(value),
            "nic" | "net" => self.nic(name, value),
            "object" => self.object(value),
            "fw_cfg" => {
                let mut properties = pairs(value);
                if let Some(path) = take(&mut properties, "file") {
                    let placeholder = self.file(&path);
                    properties.push(("file".into(), placeholder));
                }
                self.push(name, join(&properties));
                Ok(())
            }
            _ => self.everyday_option(name, value),
        }
    }

    fn shorthand_drive(&mut self, path: &str, interface: &str, index: Option<usize>) -> Result<(), Refused> {
        let index = index.map_or_else(String::new, |index| format!(",index={index}"));
        let interface = if interface.is_empty() { String::new() } else { format!(",if={interface}") };
        self.drive(&format!("file={}{interface}{index}", path.replace(',', ",,")))
    }

    fn finish(mut self) -> Result<Plan, Refused> {
        if self.qemu().has(Quirk::HangingTimer) {
            self.plan.notes.push(MIPS_TIMER.into());
        }
        if self.qemu().has(Quirk::FaultyVapic) && self.target.mode != PlanMode::ExistingLog {
            self.push("global", "apic-common.vapic=off");
            self.plan
                .notes
                .push("added vapic=off, because the vAPIC can deadlock QEMU's replay from a snapshot".into());
        }
        self.disable_default_hpet();
        self.mark_machine()?;
        self.disable_default_usb();
        self.adapt_virtio_rng();
        self.find_writable_images()?;
        self.keep_writable();
        self.remove_layers_of_synchronous_devices();
        self.pass_discards();
        let has = |plan: &Plan, option: &str| plan.arguments.iter().any(|argument| argument == option);
        if !self.has_net && !has(&self.plan, "-nodefaults") {
            self.default_network()?;
        }
        self.shorten_tx_timer();
        // Unless a display option is given, QEMU opens a window or a VNC port.
        if !has(&self.plan, "-nographic") && !has(&self.plan, "-display") {
            self.push("display", "none");
        }
        self.finish_icount();
        for live in &mut self.plan.live {
            if let HostArgument::Replace(at, _) = live {
                *at += self.cards.len();
            }
        }
        self.plan.arguments.splice(0..0, self.cards.drain(..));
        self.plan.arguments.append(&mut self.virtio_disks);
        self.warn_about_untested_devices();
        Ok(self.plan)
    }
}

const INCOMING: &str =
    "save the state to a file with migrate \"exec:cat >FILE\", and start with -incoming \"exec:cat FILE\"";
const MIPS_TIMER: &str =
    "this QEMU version can hang in the MIPS timer when icount is enabled; use QEMU 10 to avoid this";
const TCG: &str = "QEMU records only with software emulation (TCG), so the guest runs slower";

#[cfg(test)]
mod tests;
