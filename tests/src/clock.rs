//! Changes the wall clock of a process with libfaketime. Its monotonic clock stays right.

use std::path::{Path, PathBuf};

/// A wall clock that can jump while the processes that use it run.
pub struct FakeClock {
    library: String,
    file: PathBuf,
}

impl FakeClock {
    /// Creates a clock with the right time, whose file is in `dir`. Returns `None` if libfaketime is not installed.
    pub fn new(dir: &Path) -> Option<FakeClock> {
        let library = crate::packaged(format!(
            "/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1",
            std::env::consts::ARCH
        ));
        let clock = Path::new(&library).exists().then(|| FakeClock { library, file: dir.join("clock") })?;
        clock.set("+0");
        Some(clock)
    }

    /// Sets the clock's offset, such as `-40d`.
    pub fn set(&self, offset: &str) {
        let new = self.file.with_extension("new");
        std::fs::write(&new, offset).unwrap();
        std::fs::rename(&new, &self.file).unwrap();
    }

    /// Returns the variables that make a process use this clock.
    pub fn environment(&self) -> Vec<(String, String)> {
        let variables = [
            ("LD_PRELOAD", self.library.as_str()),
            ("FAKETIME_TIMESTAMP_FILE", self.file.to_str().unwrap()),
            ("FAKETIME_NO_CACHE", "1"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ];
        variables.map(|(key, value)| (key.into(), value.into())).into()
    }
}
