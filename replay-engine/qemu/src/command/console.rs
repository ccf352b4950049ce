//! Converts the options for serial ports, monitors and character devices into a recordable form.
//!
//! These devices are connected to the host only while recording. A replay takes their input from the log.
//!
//! QEMU loses input that arrives in a burst while it records, and logs neither the input of a multiplexer nor the
//! moment at which a client connects. The node therefore opens the user's backend itself, as a [`Channel`], and
//! connects each of the channel's users to QEMU through a private pipe.

mod backend;
mod stored;
mod survey;

pub(super) use backend::with_absolute_paths;
pub(super) use stored::check_device;
pub use stored::{
    CONSOLE_FILE, chardevs_to_register, has_several_ports, has_virtio_serial, is_console_on_stdio,
    is_virtio_on_stdio,
};
pub(super) use stored::{is_stored_chardev, is_stored_port, is_stored_reference};

use super::channel::{Backend, Channel, Port, PortKind, Socket, StdinUse};
use super::{HostArgument, PlanMode, Planner, Refused, refuse};
use survey::{Chardev, Guest, MONITOR_OPTIONS, Survey};

/// The named pipe in the scratch directory that holds QEMU's startup until the node opens it for reading. The node
/// does so when every socket with `wait=on` has a client.
pub const GATE_FILE: &str = "gate";

/// The host-only options that concern character devices. An option that is not passed to QEMU becomes `None`.
type HostOptions = Vec<Option<(String, String)>>;

const CTRL_A: u8 = 1;

impl Channel {
    /// Returns the channel that connects the user directly to the standard input and output of a QEMU that runs
    /// with the recorded `arguments`.
    pub fn stdio(arguments: &[String]) -> Channel {
        let kind = if is_virtio_on_stdio(arguments) {
            PortKind::Virtio
        } else if stored::is_device_on_stdio(arguments) {
            PortKind::Device
        } else if crate::semihosting::is_enabled(arguments) && !is_console_on_stdio(arguments) {
            PortKind::Semihosting
        } else {
            PortKind::Board
        };
        Channel {
            label: "stdio".into(),
            option: "stdio".into(),
            backend: Backend::Stdio,
            log: None,
            escape: None,
            ports: vec![Port { kind, pipe: None }],
            focus: 0,
        }
    }
}

impl Planner<'_> {
    /// Keeps an option for [`Planner::connect_chardevs`], which needs the whole command line.
    pub(super) fn console_option(&mut self, name: &str, value: &str) -> Result<(), Refused> {
        if stored::PORT_OPTIONS.contains(&name) {
            self.push(name, value);
            return Ok(());
        }
        if name == "monitor" {
            self.push(name, "none");
            let is_unreachable = value == "stdio" || value.starts_with("mon:");
            if value == "vc" || (is_unreachable && self.target.mode != PlanMode::StandIn) {
                return self.report_dropped(format!("-monitor {value}"), RESERVED);
            }
        }
        if name == "echr" && escape_key(value).is_none() {
            return refuse(format!("-echr {value}"), "expected a character code from 0 to 255, such as 0x14");
        }
        self.plan.live.push(HostArgument::Append(name.into(), value.into()));
        Ok(())
    }

    /// Chooses the stored form and the live form of every character device. Returns the rejected options.
    pub(super) fn connect_chardevs(&mut self) -> Vec<Refused> {
        let mut host = self.take_host_options();
        let Survey { mut chardevs, mut refused } = self.survey(&mut host);
        let escape = host.iter().rfind(|(name, _)| name == "echr").and_then(|(_, code)| escape_key(code));
        let mut host: HostOptions = host.into_iter().map(Some).collect();
        let mut stdio_user = None;
        chardevs.retain(|chardev| {
            let checked = self.check(chardev, &mut stdio_user);
            checked.map_err(|refusal| refused.push(refusal)).is_ok()
        });
        let is_debugger =
            |live: &_| matches!(live, HostArgument::Append(name, port) if name == "gdb" && port != "none");
        let can_be_started = chardevs.iter().any(takes_commands) || self.plan.live.iter().any(is_debugger);
        refused.extend(self.check_paused_start(can_be_started).err());
        // A daemon has no standard input. A character device on `stdio` overrides this use below.
        if self.target.mode == PlanMode::StandIn
            && !self.plan.lifecycle.is_daemon
            && crate::semihosting::is_enabled(&self.plan.arguments)
        {
            self.plan.stdin = StdinUse::Cooked;
        }
        let console = console_index(&chardevs);
        for (index, chardev) in chardevs.iter().enumerate() {
            if chardev.spec.kind == "stdio" && self.target.mode == PlanMode::StandIn {
                self.plan.stdin =
                    if chardev.spec.has_signals { StdinUse::WithSignals } else { StdinUse::WithoutSignals };
            }
            match relayed_backend(chardev) {
                Some(backend) => {
                    let escape = escape.unwrap_or(CTRL_A);
                    self.relay(chardev, backend, console == Some(index), escape, &mut host);
                }
                None => self.leave_to_qemu(chardev, &mut host),
            }
        }
        for (name, value) in host.into_iter().flatten() {
            self.plan.live.push(HostArgument::Append(name, with_absolute_paths(&value)));
        }
        let waits =
            |channel: &Channel| matches!(channel.backend, Backend::Socket(Socket { waits: true, .. }));
        if self.plan.channels.iter().any(waits) {
            let gate = format!("file,id=heddle-gate,path={GATE_FILE}");
            self.plan.live.push(HostArgument::Append("chardev".into(), gate));
        }
        refused
    }

    fn take_host_options(&mut self) -> Vec<(String, String)> {
        let mut host = vec![];
        self.plan.live.retain(|live| match live {
            HostArgument::Append(name, value)
                if name == "chardev" || name == "echr" || MONITOR_OPTIONS.contains(&name.as_str()) =>
            {
                host.push((name.clone(), value.clone()));
                false
            }
            _ => true,
        });
        host
    }

    /// Finds all character devices, including those that `-nographic` implies.
    fn survey(&mut self, host: &mut Vec<(String, String)>) -> Survey {
        let arguments = &self.plan.arguments;
        let has_flag = |flag: &str| arguments.iter().any(|argument| argument == flag);
        let has_defaults = has_flag("-nographic") && !has_flag("-nodefaults");
        let options = stored::options(arguments);
        let has_serial = options.iter().any(|stored::Argument { name, value, .. }| {
            *name == "serial" || (matches!(*name, "device" | "global") && value.contains("isa-serial"))
        });
        let has_monitor = host.iter().any(|(name, _)| MONITOR_OPTIONS.contains(&name.as_str()))
            || options.iter().any(|stored::Argument { name, value, .. }| {
                *name == "monitor" || (matches!(*name, "serial" | "parallel") && value.starts_with("mon:"))
            });
        // QEMU omits its default monitor because of Heddle's own, so a stand-in has to add it.
        let implies_monitor = has_defaults && !has_monitor && self.target.mode == PlanMode::StandIn;
        if implies_monitor && has_serial {
            host.push(("monitor".into(), "stdio".into()));
        }
        let mut survey = Survey::default();
        survey.add_host_options(host);
        if has_defaults && !has_serial {
            survey.add_implied_serial(if implies_monitor { "mon:stdio" } else { "stdio" });
        }
        survey.add_guests(&mut self.plan.arguments);
        survey
    }

    /// Rejects a character device that cannot be recorded. `stdio_user` is the option that has taken standard input.
    fn check(&self, chardev: &Chardev, stdio_user: &mut Option<String>) -> Result<(), Refused> {
        let Chardev { option, spec, guests, monitors, .. } = chardev;
        if spec.kind == "stdio"
            && let Some(other) = stdio_user.replace(option.clone())
        {
            let reason =
                format!("standard input and output are already used by {other}; choose a file or a socket");
            return refuse(option, reason);
        }
        if !spec.is_mux && guests.len() + monitors.len() > 1 {
            return refuse(option, "several devices use this character device; add mux=on");
        }
        let is_inert = !spec.is_mux && ["null", "testdev"].contains(&spec.kind.as_str());
        let is_serial = |guest: &Guest| matches!(guest, Guest::Port { option: "serial", .. });
        // Release 0.5.0 accepted a multiplexed `-chardev` with any backend. A stand-in can run plain QEMU instead.
        let may_be_mux = chardev.defined_at.is_some() && self.target.mode != PlanMode::StandIn;
        let may_use_any =
            (!spec.is_mux || may_be_mux) && spec.kind != "stdio" && guests.iter().all(is_serial);
        if spec.backend.is_none() && !guests.is_empty() && !is_inert && !may_use_any {
            return refuse(option, UNSUPPORTED);
        }
        // The process that relays a stand-in's devices does not have the stand-in's standard streams.
        if self.target.mode == PlanMode::StandIn
            && relayed_backend(chardev).is_some()
            && spec.names_other_stream()
        {
            return refuse(
                option,
                "a stand-in cannot open this standard stream by its path; use stdio or a file",
            );
        }
        let has_device = guests.iter().any(|guest| matches!(guest, Guest::Device { .. }));
        if self.target.mode == PlanMode::ExistingLog && !is_inert && (has_device || guests.len() > 1) {
            return refuse(
                option,
                "QEMU's log lacks this device's input and output; record the guest with heddle",
            );
        }
        Ok(())
    }

    /// Plans a character device that QEMU opens itself.
    fn leave_to_qemu(&mut self, chardev: &Chardev, host: &mut HostOptions) {
        let Chardev { label, option, spec, guests, .. } = chardev;
        let given = option.split_once(' ').map_or("", |(_, value)| value);
        let live = with_absolute_paths(given);
        let is_device = matches!(guests[..], [Guest::Device { .. }]);
        if let Some(at) = chardev.defined_at
            && (is_device || given == format!("null,id={label}"))
        {
            host[at] = None;
            let stored = match spec.kind.as_str() {
                kind @ ("null" | "testdev") => format!("{kind},id={label}"),
                _ => self.scratch_chardev(label),
            };
            self.push_live("chardev", stored, live.clone());
        }
        if spec.is_mux && !guests.is_empty() {
            self.plan.warnings.push(format!("{option}: {UNLOGGED_MUX}"));
        }
        for guest in guests {
            let &Guest::Port { at, option: name, number } = guest else { continue };
            let live = if chardev.defined_at.is_some() { format!("chardev:{label}") } else { live.clone() };
            self.set_port(at, format!("file:{{scratch}}/{name}{number}"), live);
            if !spec.is_mux && ["socket", "udp", "websocket", "tn3270", "pty"].contains(&spec.kind.as_str()) {
                let reason =
                    "QEMU reads this connection itself, so the guest can lose input that arrives in a burst";
                self.plan.notes.push(format!("{option}: {reason}"));
            }
        }
        if spec.kind == "stdio" {
            // The reader is a monitor, whose input is not logged.
            let ports = vec![Port { kind: PortKind::Qmp, pipe: None }];
            self.plan.channels.push(Channel { ports, ..Channel::stdio(&[]) });
        }
    }

    /// Plans a character device that the node opens. A replay puts it on standard output if `is_console` is set.
    fn relay(
        &mut self,
        chardev: &Chardev,
        backend: &Backend,
        is_console: bool,
        escape: u8,
        host: &mut HostOptions,
    ) {
        let Chardev { label, option, spec, guests, monitors, .. } = chardev;
        for at in monitors.iter().filter_map(|monitor| monitor.at).chain(chardev.defined_at) {
            host[at] = None;
        }
        if spec.is_mux && self.target.mode == PlanMode::ExistingLog {
            self.plan.warnings.push(format!("{option}: {UNLOGGED_MUX}"));
        }
        let is_stdio = *backend == Backend::Stdio;
        // `heddle record` has its own keys on the terminal.
        let has_keys = spec.is_mux && (!is_stdio || self.target.mode == PlanMode::StandIn);
        let first_pipe = self.plan.channels.iter().map(|channel| channel.ports.len()).sum::<usize>();
        // The tap uses the name's prefix to distinguish the pipes of monitors from those of the guest's ports.
        let pipe_name = |prefix: &str, ports: &[Port]| format!("{prefix}{}", first_pipe + ports.len());
        let mut ports = vec![];
        for monitor in monitors {
            if !has_keys {
                self.plan.notes.push(format!("{option}: the monitor is omitted, because {RESERVED}"));
                break;
            }
            let pipe = pipe_name("monitor", &ports);
            self.plan.live.push(HostArgument::Append(monitor.option.into(), format!("pipe:{pipe}")));
            let kind = if monitor.option == "monitor" { PortKind::Hmp } else { PortKind::Qmp };
            ports.push(Port { kind, pipe: Some(pipe) });
        }
        // QEMU gives the focus to the user that it connects last.
        let main = guests.iter().rposition(Guest::has_input).unwrap_or(guests.len() - 1);
        let focus = ports.len() + main;
        let mut ids = (0..).map(|n| if n == 0 { label.clone() } else { format!("heddle-{label}-{n}") });
        for (index, guest) in guests.iter().enumerate() {
            let kind = match guest {
                Guest::Device { at, .. } if stored::is_virtio_port(&self.plan.arguments[*at]) => {
                    PortKind::Virtio
                }
                Guest::Device { .. } => PortKind::Device,
                _ => PortKind::Board,
            };
            let pipe = (!is_stdio || index != main).then(|| pipe_name("port", &ports));
            let output = match (is_console, index == main) {
                (true, true) => Output::Stdio,
                (true, false) => Output::Console,
                (false, _) => Output::File,
            };
            let mut port = Port { kind, pipe };
            self.connect(guest, label, &mut ids, output, &mut port);
            ports.push(port);
        }
        self.plan.channels.push(Channel {
            label: label.clone(),
            option: option.clone(),
            backend: backend.clone(),
            log: spec.log.clone(),
            escape: has_keys.then_some(escape),
            ports,
            focus,
        });
    }

    /// Connects a port of the guest to `output` in a replay, and to its pipe or standard output while recording. If the
    /// port needs a `-chardev`, the next of `ids` replaces `label` as its id.
    fn connect(
        &mut self,
        guest: &Guest,
        label: &str,
        ids: &mut impl Iterator<Item = String>,
        output: Output,
        port: &mut Port,
    ) {
        let id = match *guest {
            Guest::Implied => return,
            Guest::Port { at, option, .. } if output == Output::Console => {
                // The device that `-debugcon` creates always uses this id.
                let id = if option == "debugcon" { option.into() } else { ids.next().unwrap_or_default() };
                self.plan.arguments[at] = format!("chardev:{id}");
                id
            }
            Guest::Port { at, option, number } => {
                let file = format!("file:{{scratch}}/{option}{number}");
                let stored = if output == Output::Stdio { "stdio".into() } else { file };
                let live = port.pipe.as_ref().map_or("stdio".into(), |pipe| format!("pipe:{pipe}"));
                return self.set_port(at, stored, live);
            }
            Guest::Device { at, ref key, .. } => {
                let id = ids.next().unwrap_or_default();
                let value = format!(",{},", self.plan.arguments[at]);
                let value = value.replacen(&format!(",{key}={label},"), &format!(",{key}={id},"), 1);
                self.plan.arguments[at] = value[1..value.len() - 1].into();
                id
            }
        };
        let stored = match output {
            Output::Stdio => format!("stdio,id={id}"),
            Output::Console => format!("file,id={id},path={{scratch}}/{CONSOLE_FILE},append=on"),
            Output::File => self.scratch_chardev(&id),
        };
        // The name of a virtio port's pipe tells the tap to which character device it belongs.
        if port.kind == PortKind::Virtio && port.pipe.is_some() {
            port.pipe = Some(format!("virtio-{id}"));
        }
        match &port.pipe {
            Some(pipe) => self.push_live("chardev", stored, format!("pipe,id={id},path={pipe}")),
            None => self.push("chardev", stored),
        }
    }

    fn set_port(&mut self, at: usize, stored: String, live: String) {
        if live != stored {
            self.plan.live.push(HostArgument::Replace(at, live));
        }
        self.plan.arguments[at] = stored;
    }

    /// Returns a `-chardev` value that writes to a new file in the scratch directory. Unlike `null`, a file counts as
    /// connected, which a guest can see through virtio-serial.
    fn scratch_chardev(&self, id: &str) -> String {
        let number = self.plan.arguments.iter().filter(|argument| *argument == "-chardev").count();
        format!("file,id={id},path={{scratch}}/chardev{number}")
    }
}

/// The place to which a port writes in a replay.
#[derive(Clone, Copy, PartialEq)]
enum Output {
    /// Standard output. In a rerun, the port also reads standard input.
    Stdio,
    /// Standard output, by way of [`CONSOLE_FILE`].
    Console,
    /// A file in the scratch directory.
    File,
}

/// Returns the backend that the node opens for this character device, or `None` if QEMU opens it.
fn relayed_backend(chardev: &Chardev) -> Option<&Backend> {
    let backend = chardev.spec.backend.as_ref().filter(|_| !chardev.guests.is_empty())?;
    (chardev.spec.is_mux || has_input(backend)).then_some(backend)
}

fn has_input(backend: &Backend) -> bool {
    !matches!(backend, Backend::Null | Backend::File(_, None))
}

/// Returns whether the user of `heddle record` can send commands to a monitor on this character device.
fn takes_commands(chardev: &Chardev) -> bool {
    !chardev.monitors.is_empty()
        && !["stdio", "vc", "none"].contains(&chardev.spec.kind.as_str())
        && chardev.spec.backend.as_ref().is_none_or(has_input)
}

/// Returns the index of the character device that a replay shows, and to which a rerun sends its input.
///
/// That is the one on standard output. Otherwise it is that of the first serial port, or else the first one with
/// input. A first serial port without input needs no special form, because a replay shows its file.
fn console_index(chardevs: &[Chardev]) -> Option<usize> {
    let is_interactive = |chardev: &Chardev| relayed_backend(chardev).is_some_and(has_input);
    let is_first_serial = |guest: &Guest| matches!(guest, Guest::Port { option: "serial", number: 0, .. });
    let find = |wanted: &dyn Fn(&Chardev) -> bool| chardevs.iter().position(wanted);
    find(&|chardev| relayed_backend(chardev) == Some(&Backend::Stdio))
        .or_else(|| find(&|chardev| chardev.guests.iter().any(is_first_serial)))
        .or_else(|| find(&|chardev| is_interactive(chardev) && chardev.guests.iter().any(Guest::has_input)))
        .filter(|index| is_interactive(&chardevs[*index]))
}

/// Parses the value of `-echr`, which is a decimal, octal or hexadecimal number.
fn escape_key(value: &str) -> Option<u8> {
    match value.strip_prefix("0x").or(value.strip_prefix("0X")) {
        Some(digits) => u8::from_str_radix(digits, 16).ok(),
        None => u8::from_str_radix(value, if value.starts_with('0') { 8 } else { 10 }).ok(),
    }
}

const RESERVED: &str = "the terminal is reserved for the guest's console; use -monitor unix:FILE,server,nowait to get a monitor while recording";
const UNLOGGED_MUX: &str = "the log replays only if nothing was typed on this multiplexed character device";
const UNSUPPORTED: &str = "heddle can record this backend or its properties only on a -serial port that is not multiplexed; use stdio, file, pipe, pty, or a plain Unix or TCP socket";

#[cfg(test)]
mod tests;
