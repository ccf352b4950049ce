//! Finds the mistakes in a stand-in's command line that the recording QEMU would never see.
//!
//! QEMU checks the options that reach it, but Heddle replaces or omits some. A stand-in accepts such an option only if
//! its value is known to be valid. Otherwise plain QEMU runs the line, and prints its own error if there is one.

mod drives;
mod grammar;

use super::boolean::{boolean, is_on};
use super::cpus::is_single_cpu;
use super::disks::with_drives;
use super::machine::normalize_size;
use super::{PlanMode, Refused, is_known, pairs};
use grammar::Value::{Boolean, Id, Number, OneOf, Size, Text};
use grammar::{Doubt, Keys, Properties, require};
use std::path::{Path, PathBuf};

const DISPLAY: Keys = &[
    ("type", OneOf(&["none", "default", "gtk", "sdl", "curses", "egl-headless", "spice-app", "dbus"])),
    ("gl", OneOf(&["on", "off", "core", "es"])),
    ("full-screen window-close show-cursor", Boolean),
];
const GTK: Keys = &[("grab-on-hover zoom-to-fit show-tabs show-menubar keep-aspect-ratio", Boolean)];
const SDL: Keys = &[("grab-mod", OneOf(&["lctrl-lalt", "lshift-lctrl-lalt", "rctrl"]))];
const TCG: Keys = &[
    ("accel", Text),
    ("thread", OneOf(&["single", "multi"])),
    ("tb-size", Number),
    ("split-wx one-insn-per-tb", Boolean),
];
const KVM: Keys = &[
    ("accel device", Text),
    ("kernel-irqchip", OneOf(&["on", "off", "split"])),
    ("kvm-shadow-mem eager-split-size", Size),
    ("dirty-ring-size notify-window", Number),
    ("notify-vmexit", OneOf(&["run", "internal-error", "disable"])),
];
const SANDBOX: Keys = &[
    ("enable", Boolean),
    ("obsolete spawn resourcecontrol", OneOf(&["allow", "deny"])),
    ("elevateprivileges", OneOf(&["allow", "deny", "children"])),
];
const OVERCOMMIT: Keys = &[("mem-lock cpu-pm", Boolean)];
const MONITOR: Keys =
    &[("chardev", Text), ("id", Id), ("mode", OneOf(&["readline", "control"])), ("pretty", Boolean)];
const LEGACY_CARD: Keys = &[("type netdev macaddr model name addr", Text), ("id", Id), ("vectors", Number)];
const OBJECT: Keys = &[("qom-type", Text), ("id", Id)];
const IO_THREAD: Keys =
    &[("poll-max-ns poll-grow poll-shrink aio-max-batch thread-pool-min thread-pool-max", Number)];
const FILTER: Keys = &[
    ("netdev position", Text),
    ("queue", OneOf(&["all", "rx", "tx"])),
    ("status", OneOf(&["on", "off"])),
    ("insert", OneOf(&["before", "behind"])),
];
const MEMORY: Keys = &[
    ("size", Size),
    ("share merge dump prealloc reserve x-use-canonical-path-for-ramblock-id", Boolean),
    ("prealloc-threads", Number),
    ("host-nodes", Text),
    ("policy", OneOf(&["default", "preferred", "bind", "interleave"])),
];
const MEMORY_FILE: Keys = &[("mem-path", Text), ("align", Size), ("discard-data pmem readonly", Boolean)];
const MEMORY_FD: Keys = &[("hugetlb seal", Boolean), ("hugetlbsize", Size)];

/// Returns the options that a stand-in must leave to plain QEMU. Other modes accept more than QEMU does.
pub(super) fn refusals(arguments: &[String], mode: PlanMode) -> Vec<Refused> {
    if mode != PlanMode::StandIn {
        return vec![];
    }
    let converted = with_drives(arguments);
    let line = Line::new(&converted);
    let blockdevs = Line::new(arguments).0.into_iter().filter(|(name, _)| *name == "blockdev");
    let blockdevs = blockdevs.map(|(name, value)| (name, value, drives::check_blockdev(value)));
    let others = line.0.iter().map(|&(name, value)| (name, value, line.check(name, value)));
    let refusal = |(name, value, result): (&str, &str, Result<(), Doubt>)| {
        Some(Refused {
            option: format!("-{name} {value}").trim_end().into(),
            reason: result.err()?.to_string(),
        })
    };
    blockdevs.chain(others).filter_map(refusal).collect()
}

/// Returns the values of the `-smp` options if Heddle may omit one. Only QEMU knows which of them a board allows.
pub fn omitted_topology(arguments: &[String]) -> Vec<&str> {
    let values: Vec<&str> = Line::new(arguments).values("smp").collect();
    let is_kept = |value: &&str| pairs(value).iter().all(|(key, value)| is_single_cpu(key, value));
    if values.iter().all(is_kept) { vec![] } else { values }
}

/// Returns the paths that must exist for plain QEMU to start, although a recording does not use them.
pub fn omitted_paths(arguments: &[String]) -> Vec<PathBuf> {
    let line = Line::new(arguments);
    let entropy = line.objects("rng-random").filter_map(|object| object.get("filename").map(PathBuf::from));
    // QEMU creates the memory file, but not its directory.
    let memory = line.values("mem-path").filter_map(|path| Path::new(path).parent());
    entropy.chain(memory.filter(|dir| !dir.as_os_str().is_empty()).map(PathBuf::from)).collect()
}

/// The name and value of each option of a command line. A flag has an empty value.
struct Line<'a>(Vec<(&'a str, &'a str)>);

impl<'a> Line<'a> {
    fn new(arguments: &'a [String]) -> Line<'a> {
        let mut options = vec![];
        let mut arguments = arguments.iter();
        while let Some(argument) = arguments.next() {
            let Some(name) = argument.strip_prefix("--").or_else(|| argument.strip_prefix('-')) else {
                continue;
            };
            let takes_value = is_known(name) || ["sandbox", "blockdev"].contains(&name);
            let value = if takes_value { arguments.next() } else { None };
            options.push((if name == "M" { "machine" } else { name }, value.map_or("", String::as_str)));
        }
        Line(options)
    }

    fn values(&self, name: &'static str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(move |(found, _)| *found == name).map(|(_, value)| *value)
    }

    fn has(&self, name: &'static str) -> bool {
        self.values(name).next().is_some()
    }

    fn objects(&self, kind: &'static str) -> impl Iterator<Item = Properties> {
        let objects = self.values("object").map(|value| Properties::with_first(value, "qom-type"));
        objects.filter(move |object| object.get("qom-type") == Some(kind))
    }

    fn check(&self, name: &str, value: &str) -> Result<(), Doubt> {
        match name {
            "accel" => self.check_accelerator(value),
            "machine" => check_machine(&Properties::new(value)),
            "no-kvm" => Err(Doubt::Rule("QEMU no longer has this option")),
            "display" if !value.starts_with("vnc=") => check_display(&Properties::with_first(value, "type")),
            "drive" => drives::check_drive(value, self),
            "icount" => check_icount(&Properties::with_first(value, "shift")),
            "m" => require(
                normalize_size(value).is_none() || !value.ends_with(['b', 'B']),
                "QEMU's sizes end in M or G, without a B",
            ),
            "rtc" => Properties::new(value).check_key("clock", OneOf(&["host", "rt", "vm"])),
            "sandbox" => Properties::with_first(value, "enable").check(&[SANDBOX]),
            "overcommit" if value != "mem-lock=on-fault" => Properties::new(value).check(&[OVERCOMMIT]),
            "mon" => Properties::with_first(value, "chardev").check(&[MONITOR]),
            "net" if value.starts_with("nic,") => Properties::with_first(value, "type").check(&[LEGACY_CARD]),
            "object" => check_object(&Properties::with_first(value, "qom-type")),
            "device" => require(
                Properties::new(value)
                    .get("iothread")
                    .is_none_or(|id| self.objects("iothread").any(|thread| thread.get("id") == Some(id))),
                "iothread= must name an -object iothread",
            ),
            _ => Ok(()),
        }
    }

    fn check_accelerator(&self, value: &str) -> Result<(), Doubt> {
        let has_property = |machine: &str| Properties::new(machine).get("accel").is_some();
        require(
            !self.has("enable-kvm") && !self.values("machine").any(has_property),
            "QEMU does not allow -accel together with -enable-kvm or -machine accel=",
        )?;
        let properties = Properties::with_first(value, "accel");
        match properties.get("accel") {
            Some("kvm") => properties.check(&[KVM]),
            Some("tcg") => {
                properties.check(&[TCG])?;
                require(
                    properties.get("thread") != Some("multi") || !self.has("icount"),
                    "QEMU does not allow thread=multi together with -icount",
                )
            }
            // QEMU skips an accelerator that it does not know, if another one works.
            _ => require(
                self.values("accel")
                    .any(|other| Properties::with_first(other, "accel").get("accel").is_some_and(is_usual)),
                UNUSUAL_ACCELERATOR,
            ),
        }
    }
}

const UNUSUAL_ACCELERATOR: &str = "the accelerator must be kvm or tcg";

fn is_usual(accelerator: &str) -> bool {
    ["kvm", "tcg"].contains(&accelerator)
}

fn check_machine(properties: &Properties) -> Result<(), Doubt> {
    require(properties.get("accel").is_none_or(|list| list.split(':').any(is_usual)), UNUSUAL_ACCELERATOR)?;
    let modes = OneOf(&["on", "off", "split"]);
    ["kernel-irqchip", "kernel_irqchip"].into_iter().try_for_each(|key| properties.check_key(key, modes))
}

fn check_display(properties: &Properties) -> Result<(), Doubt> {
    let own: Keys = match properties.get("type") {
        Some("gtk") => GTK,
        Some("sdl") => SDL,
        Some("curses") => &[("charset", Text)],
        Some("egl-headless") => &[("rendernode", Text)],
        Some("dbus") => &[("rendernode addr audiodev", Text), ("p2p", Boolean)],
        Some(_) => &[],
        None => return Err(Doubt::Missing("type")),
    };
    properties.check(&[DISPLAY, own])
}

fn check_icount(properties: &Properties) -> Result<(), Doubt> {
    properties.check_key("align", Boolean)?;
    require(
        !properties.get("align").is_some_and(is_on)
            || properties.get("sleep").and_then(boolean) != Some(false),
        "QEMU does not allow align=on together with sleep=off",
    )?;
    if properties.get("rr").is_some() {
        properties.require_key("rrfile")?;
    }
    match properties.get("rr").or(properties.get("align")) {
        Some(_) => properties.require_key("shift"),
        None => Ok(()),
    }
}

fn check_object(properties: &Properties) -> Result<(), Doubt> {
    let keys: &[Keys] = match properties.get("qom-type") {
        Some("rng-random") => &[OBJECT, &[("filename", Text)]],
        Some("iothread") => &[OBJECT, IO_THREAD],
        Some("filter-replay") => &[OBJECT, FILTER],
        Some("memory-backend-file") => &[OBJECT, MEMORY, MEMORY_FILE],
        Some("memory-backend-memfd") => &[OBJECT, MEMORY, MEMORY_FD],
        Some("memory-backend-shm") => &[OBJECT, MEMORY],
        // The planner omits `mem-path` from any other object, and leaves the rest to QEMU.
        _ => return properties.check_key("mem-path", OneOf(&[])),
    };
    properties.check(keys)?;
    properties.require_key("id")
}

#[cfg(test)]
mod tests;
