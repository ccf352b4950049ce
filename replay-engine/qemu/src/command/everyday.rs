//! Converts the options that test harnesses commonly pass, and that have a replayable equivalent or do not affect the
//! guest.

use super::console::with_absolute_paths;
use super::tables::parts;
use super::{HostArgument, Planner, Refused, TCG, UNKNOWN, absolute, join, pairs, refuse, take};

/// Flags that only tune the host's side of QEMU, and are omitted without a note.
const IGNORED_FLAGS: [&str; 3] = ["mem-prealloc", "full-screen", "enable-sync-profile"];

/// The forms of `-gdb` on which the tap can notice a debugger. The port exists only while recording.
const GDB_PORTS: [&str; 4] = ["tcp:", "unix:", "chardev:", "none"];

/// The options that [`Planner::everyday_option`] handles.
pub(super) const OPTIONS: [&str; 7] =
    ["semihosting-config", "smbios", "acpitable", "trace", "overcommit", "mem-path", "gdb"];

impl Planner<'_> {
    /// Handles the flag `name`. Returns false if this module does not know it.
    pub(super) fn everyday_flag(&mut self, name: &str) -> bool {
        match name {
            "semihosting" => self.enable_semihosting(),
            "s" => self.plan.live.push(HostArgument::Append("gdb".into(), "tcp::1234".into())),
            _ => return IGNORED_FLAGS.contains(&name),
        }
        true
    }

    /// Handles one of [`OPTIONS`], and rejects any other option.
    pub(super) fn everyday_option(&mut self, name: &str, value: &str) -> Result<(), Refused> {
        match name {
            "semihosting-config" => self.configure_semihosting(value)?,
            "smbios" | "acpitable" => self.firmware_table(name, value),
            "trace" => self.append_with_paths(name, value, &["events", "file"]),
            "gdb" if GDB_PORTS.iter().any(|kind| value.starts_with(kind)) => {
                self.plan.live.push(HostArgument::Append(name.into(), with_absolute_paths(value)));
            }
            "gdb" => {
                return refuse(
                    format!("-gdb {value}"),
                    "use a socket, as in -gdb tcp::1234, or debug a replay with heddle debug",
                );
            }
            // These options decide only how the host backs the guest's memory.
            "overcommit" | "mem-path" => {}
            _ => return refuse(format!("-{name} {value}"), UNKNOWN),
        }
        Ok(())
    }

    /// Adds a host-only option, and makes the paths in the properties `keys` absolute.
    pub(super) fn append_with_paths(&mut self, name: &str, value: &str, keys: &[&str]) {
        let convert = |part: &str| match part.split_once('=') {
            Some((key, path)) if keys.contains(&key) => {
                format!("{key}={}", absolute(&path.replace(",,", ",")).replace(',', ",,"))
            }
            _ => part.into(),
        };
        let parts: Vec<String> = parts(value).into_iter().map(convert).collect();
        self.plan.live.push(HostArgument::Append(name.into(), parts.join(",")));
    }

    /// Handles `-accel`. TCG's properties, such as `thread` and `tb-size`, make no difference, because one thread runs all CPUs.
    pub(super) fn accelerator(&mut self, value: &str) -> Result<(), Refused> {
        let mut properties = pairs(value);
        let name = take(&mut properties, "accel").unwrap_or_else(|| properties[0].0.clone());
        // QEMU uses the first accelerator that works, so it never gets past TCG.
        self.prefers_tcg |= name == "tcg";
        if self.prefers_tcg { Ok(()) } else { self.report_changed(format!("-accel {value}"), TCG) }
    }

    /// Handles `-action`.
    pub(super) fn action(&mut self, value: &str) -> Result<(), Refused> {
        let mut properties = pairs(value);
        let shutdown = take(&mut properties, "shutdown").filter(|action| action != "poweroff");
        if shutdown.as_deref() == Some("pause") && self.target.mode == super::PlanMode::StandIn {
            self.plan.lifecycle.outlives_guest = true;
        } else if shutdown.is_some() {
            return refuse(
                format!("-action {value}"),
                "heddle sets QEMU's shutdown action itself; remove shutdown=, or use -no-shutdown",
            );
        }
        if !properties.is_empty() {
            self.push("action", join(&properties));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
