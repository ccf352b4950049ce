//! The fixture of the archive's operations tests.

use heddle_tests::{CommandOutput, Embedded, run};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::io::BufRead;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// An embedded cluster, and a directory for its archive and backups.
pub struct Site {
    pub cluster: Embedded,
    pub dir: TempDir,
    pub environment: Vec<(String, String)>,
}

impl Site {
    pub fn new(recordings: &[&str]) -> Site {
        let site = Site { cluster: Embedded::default(), dir: TempDir::new().unwrap(), environment: vec![] };
        recordings.iter().for_each(|name| site.record(name));
        site
    }

    /// Creates a site whose recordings are in the archive `DIR/archive` only.
    pub fn archived(recordings: &[&str]) -> Site {
        let site = Site::new(recordings);
        site.heddle("archive set file:DIR/archive").expect(0);
        site.heddle("archive push -l name").expect(0);
        site
    }

    pub fn record(&self, name: &str) {
        self.cluster.heddle(&["record", "builtin", "--name", name, "--until", "round 0"]).expect(0);
    }

    /// Runs a command line in which `DIR` stands for the site's directory.
    pub fn heddle(&self, line: &str) -> CommandOutput {
        self.heddle_in(&self.cluster, line)
    }

    pub fn heddle_in(&self, cluster: &Embedded, line: &str) -> CommandOutput {
        let line = line.replace("DIR", self.dir.path().to_str().unwrap());
        run(cluster.command().args(line.split(' ')).envs(self.environment.iter().cloned()), b"")
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn state(&self) -> Value {
        self.heddle("get archives -o json").expect(0).json()[0]["state"].take()
    }

    /// Returns the file that holds a recording's log in an archive or a backup.
    pub fn log_object(&self, folder: &str, name: &str) -> PathBuf {
        let id = self.heddle(&format!("describe recording {name} -o json")).expect(0).json()["id"].take();
        let entries = files(&self.path(folder).join("recordings").join(id.as_str().unwrap()));
        let line = entries.values().last().unwrap().lines().next().unwrap().unwrap();
        let entry: Value = serde_json::from_str(&line).unwrap();
        self.path(folder).join("data").join(entry["log"][0]["object"].as_str().unwrap())
    }
}

/// Returns the contents of all files below a directory.
pub fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut all = BTreeMap::new();
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        match path.is_dir() {
            true => all.extend(files(&path)),
            false => drop(all.insert(path.clone(), fs::read(path).unwrap())),
        }
    }
    all
}

#[track_caller]
pub fn assert_prints(output: CommandOutput, code: i32, text: &str) {
    let output = output.expect(code);
    assert!(
        output.out.contains(text) || output.err.contains(text),
        "expected {text:?}: {} {}",
        output.out,
        output.err
    );
}
