//! Recognizes the fields of a saved state that only one of two QEMU builds has, because they were added, removed or renamed.
//!
//! A missing field does not show that by itself: QEMU saves many fields only while a device is in a certain state. The names
//! of all fields are strings in QEMU's executable, so a field counts as unshared only if the other build lacks its name.

use crate::qemu::install::builds::QemuBuild;
use crate::qemu::snapshot::difference::{ABSENT, Difference};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};

/// The most remembered answers. At this limit all of them are forgotten.
const ANSWERS_MAX: usize = 10_000;

/// Whether the executable of a build has a name, by the names of both.
static ANSWERS: Mutex<BTreeMap<(String, String), bool>> = Mutex::new(BTreeMap::new());

/// Removes the fields that only one build knows from `found`, and returns their paths up to the unknown name. `first`
/// returns the build of the first state, and is called only if a state lacks a field.
pub(crate) fn take_unshared_fields(
    found: &mut Difference,
    first: impl FnOnce() -> Option<QemuBuild>,
    second: &QemuBuild,
) -> BTreeSet<String> {
    let mut taken = BTreeSet::new();
    let lacks_field = found.fields.iter().any(|(_, a, b)| a == ABSENT || b == ABSENT);
    let Some(first) = lacks_field.then(first).flatten() else { return taken };
    let mut executables = [&first, second].map(|build| Executable { build, bytes: None });
    found.fields.retain(|(path, a, b)| {
        let Some(lacking) = [a, b].iter().position(|value| *value == ABSENT) else { return true };
        // The name may be in a module instead of either executable.
        let is_unshared = |name: &str| {
            executables[lacking].has(name) == Some(false) && executables[1 - lacking].has(name) == Some(true)
        };
        let unshared = unshared_part(path, is_unshared);
        taken.extend(unshared.map(|part| part.replace('#', " ")));
        unshared.is_none()
    });
    taken
}

/// Returns the start of a path such as `serial.0#state/fifo[2]`, up to the first name that `is_unshared` accepts.
fn unshared_part(path: &str, mut is_unshared: impl FnMut(&str) -> bool) -> Option<&str> {
    let mut start = path.find('#')? + 1;
    path[start..].split('/').find_map(|component| {
        let name = component.split('[').next()?;
        let end = start + name.len();
        start += component.len() + 1;
        (!name.is_empty() && is_unshared(name)).then(|| &path[..end])
    })
}

struct Executable<'a> {
    build: &'a QemuBuild,
    bytes: Option<Vec<u8>>,
}

impl Executable<'_> {
    /// Returns whether a string of the executable ends in `name`, or `None` if the file cannot be read.
    fn has(&mut self, name: &str) -> Option<bool> {
        let key = (self.build.name.clone(), name.to_string());
        if let Some(known) = ANSWERS.lock().get(&key) {
            return Some(*known);
        }
        if self.bytes.is_none() {
            self.bytes = Some(std::fs::read(self.build.executable()).ok()?);
        }
        let bytes = self.bytes.as_ref()?;
        let ends = |at: usize| matches!(bytes.get(at + name.len()), Some(0 | b'['));
        let has_name = memchr::memmem::find_iter(bytes, name).any(ends);
        let mut answers = ANSWERS.lock();
        if answers.len() >= ANSWERS_MAX {
            answers.clear();
        }
        answers.insert(key, has_name);
        Some(has_name)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_path_ends_at_its_first_unshared_name() {
        let part = |path| super::unshared_part(path, |name| name == "new");
        assert_eq!(part("serial.0#state[1]/new[2]/count"), Some("serial.0#state[1]/new"));
        assert_eq!(part("serial.0#new"), Some("serial.0#new"));
        assert_eq!(part("serial.0#state/count"), None);
        assert_eq!(part("ram#newer"), None);
    }
}
