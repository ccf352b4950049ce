//! Serial lines, monitors and character devices. Their host's end is there while the guest is recorded; a
//! replay has what came from it in the log.

use super::{Live, Planner, Refused, absolute, join, pairs, refuse};

/// Keys of a character device whose values are paths of the host's.
const PATHS: [&str; 3] = ["path", "logfile", "input-path"];

/// A character device's description with its paths as they are from anywhere.
pub(super) fn with_absolute_paths(value: &str) -> String {
    if let Some((kind @ ("unix" | "file" | "pipe"), path)) = value.split_once(':') {
        let (path, rest) =
            path.split_once(',').map_or((path, String::new()), |(path, rest)| (path, format!(",{rest}")));
        return format!("{kind}:{}{rest}", absolute(path));
    }
    if !value.contains('=') {
        return value.into();
    }
    let mut given = pairs(value);
    given
        .iter_mut()
        .filter(|(key, _)| PATHS.contains(&key.as_str()))
        .for_each(|(_, path)| *path = absolute(path));
    join(&given)
}

impl Planner<'_> {
    pub(super) fn serial(&mut self, value: &str) -> Result<(), Refused> {
        let serial = self.serials;
        self.serials += 1;
        // Where a replay's goes.
        let file = format!("file:{{scratch}}/serial{serial}");
        match value {
            "none" | "null" | "stdio" | "vc" => self.push("serial", value),
            "mon:stdio" => {
                self.push("serial", "stdio");
                let why = "-serial stdio, not mon:stdio: QEMU does not record what is typed at both";
                self.plan.notes.push(why.into());
            }
            _ if value.starts_with("mon:") => {
                return refuse(
                    format!("-serial {value}"),
                    "QEMU does not record what is typed at a monitor, too",
                );
            }
            _ => self.push_live("serial", file, with_absolute_paths(value)),
        }
        Ok(())
    }

    pub(super) fn monitor(&mut self, value: &str) -> Result<(), Refused> {
        if value == "stdio" || value == "vc" || value.starts_with("mon:") {
            let why = "the terminal is the guest's console; -monitor unix:FILE,server,nowait gives a monitor while it is recorded";
            self.leave_out(format!("-monitor {value}"), why)?;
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
                "QEMU does not record what is typed at a line that is shared; use -serial stdio",
            );
        }
        self.plan.live.push(Live::Beside("chardev".into(), with_absolute_paths(value)));
        Ok(())
    }
}
