//! Converts the options for serial ports, monitors and character devices into a recordable form.
//!
//! These devices are connected to the host only while recording. A replay takes their input from the log.

use super::{HostArgument, Planner, Refused, absolute, join, pairs, refuse};

/// The character device properties whose values are host paths.
const PATHS: [&str; 3] = ["path", "logfile", "input-path"];

/// Returns the character device specification `value` with all its paths made absolute.
pub(super) fn with_absolute_paths(value: &str) -> String {
    if let Some((kind @ ("unix" | "file" | "pipe"), path)) = value.split_once(':') {
        let (path, rest) =
            path.split_once(',').map_or((path, String::new()), |(path, rest)| (path, format!(",{rest}")));
        return format!("{kind}:{}{rest}", absolute(path));
    }
    if !value.contains('=') {
        return value.into();
    }
    let mut properties = pairs(value);
    properties
        .iter_mut()
        .filter(|(key, _)| PATHS.contains(&key.as_str()))
        .for_each(|(_, path)| *path = absolute(path));
    join(&properties)
}

/// Returns whether QEMU connects the guest's console to its standard input and output, given its arguments.
pub fn is_console_on_stdio(arguments: &[String]) -> bool {
    let has = |part: &str| arguments.iter().any(|argument| argument.contains(part));
    has("stdio") || (has("-nographic") && !has("-serial"))
}

impl Planner<'_> {
    pub(super) fn serial(&mut self, value: &str) -> Result<(), Refused> {
        let serial = self.serials;
        self.serials += 1;
        // A replay writes this port's output to a scratch file.
        let file = format!("file:{{scratch}}/serial{serial}");
        match value {
            "none" | "null" | "stdio" | "vc" => self.push("serial", value),
            "mon:stdio" => {
                self.push("serial", "stdio");
                let reason = "using -serial stdio instead of mon:stdio, because QEMU does not record input on a port shared with the monitor";
                self.plan.notes.push(reason.into());
            }
            _ if value.starts_with("mon:") => {
                return refuse(
                    format!("-serial {value}"),
                    "QEMU does not record input on a port shared with the monitor; remove the mon: prefix",
                );
            }
            _ => self.push_live("serial", file, with_absolute_paths(value)),
        }
        Ok(())
    }

    pub(super) fn monitor(&mut self, value: &str) -> Result<(), Refused> {
        if value == "stdio" || value == "vc" || value.starts_with("mon:") {
            let reason = "the terminal is reserved for the guest's console; use -monitor unix:FILE,server,nowait to get a monitor while recording";
            self.report_dropped(format!("-monitor {value}"), reason)?;
            self.push("monitor", "none");
            return Ok(());
        }
        self.push_live("monitor", "none", with_absolute_paths(value));
        Ok(())
    }

    pub(super) fn chardev(&mut self, value: &str) -> Result<(), Refused> {
        if value == "null" || value.starts_with("null,") {
            self.push("chardev", value);
            return Ok(());
        }
        if value.starts_with("stdio,") && pairs(value).iter().any(|(key, set)| key == "mux" && set != "off") {
            return refuse(
                format!("-chardev {value}"),
                "QEMU does not record input on a multiplexed character device; use -serial stdio",
            );
        }
        self.plan.live.push(HostArgument::Append("chardev".into(), with_absolute_paths(value)));
        Ok(())
    }
}
