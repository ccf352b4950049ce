//! Converts the options that pass tables and modules to the firmware. The files that they name are stored with the
//! recording.

use super::{Plan, Planner};

/// Splits an option's value at single commas. Unlike [`pairs`](super::pairs), this keeps each part as it was written,
/// so `serial=` stays different from `serial`.
pub(super) fn parts(value: &str) -> Vec<&str> {
    let mut parts = vec![];
    let mut start = 0;
    let mut commas = value.match_indices(',').map(|(at, _)| at).peekable();
    while let Some(at) = commas.next() {
        if commas.next_if_eq(&(at + 1)).is_none() {
            parts.push(&value[start..at]);
            start = at + 1;
        }
    }
    parts.push(&value[start..]);
    parts
}

impl Planner<'_> {
    /// Handles `-smbios` and `-acpitable`.
    pub(super) fn firmware_table(&mut self, name: &str, value: &str) {
        let convert = |part: &str| match (name, part.split_once('=')) {
            ("smbios", Some((key @ ("file" | "path"), path))) => {
                format!("{key}={}", self.file(&path.replace(",,", ",")))
            }
            ("acpitable", Some((key @ ("file" | "data"), paths))) => {
                let files: Vec<String> =
                    paths.replace(",,", ",").split(':').map(|path| self.file(path)).collect();
                format!("{key}={}", files.join(":"))
            }
            _ => part.into(),
        };
        let parts: Vec<String> = parts(value).into_iter().map(convert).collect();
        self.push(name, parts.join(","));
    }
}

impl Plan {
    /// Returns the index in [`Plan::files`] of the file that `placeholder` stands for.
    pub(super) fn file_index(&self, placeholder: &str) -> Option<usize> {
        let index = placeholder.strip_prefix("{file:")?.strip_suffix('}')?.parse().ok()?;
        (index < self.files.len()).then_some(index)
    }

    /// Treats each `-initrd` for which `is_file` returns false as a list of multiboot modules, such as
    /// `FILE ARGUMENTS,FILE`. The text alone does not tell, because a path can contain spaces and commas.
    pub fn split_modules(&mut self, is_file: impl Fn(&std::path::Path) -> bool) {
        for at in 1..self.arguments.len() {
            let Some(first) = self.file_index(&self.arguments[at]) else { continue };
            if self.arguments[at - 1] != "-initrd" || is_file(&self.files[first]) {
                continue;
            }
            let list = self.files[first].display().to_string();
            let mut modules = vec![];
            for module in parts(&list).into_iter().filter(|module| !module.is_empty()) {
                let (path, arguments) = module.split_at(module.find(' ').unwrap_or(module.len()));
                let path = path.replace(",,", ",").into();
                let index = if modules.is_empty() { first } else { self.files.len() };
                match self.files.get_mut(index) {
                    Some(file) => *file = path,
                    None => self.files.push(path),
                }
                modules.push(format!("{{file:{index}}}{arguments}"));
            }
            if !modules.is_empty() {
                self.arguments[at] = modules.join(",");
            }
        }
    }
}
