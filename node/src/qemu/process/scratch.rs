//! A run's own directory: what its command line names is put there, and nothing else.

use crate::qemu::snapshot::qcow2::{NewSnapshot, Qcow2};
use crate::qemu::snapshot::{Root, VM_STATE, restore, write_overlay, write_vm_state};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use heddle_link::temporary::Temporary;
use heddle_proto::qemu::QemuSpec;
use heddle_qemu::recorded;
use heddle_replay_engine::page_tree::BlockSource;
use std::fs::File;
use std::path::{Component, Path, PathBuf};

/// Where QEMU looks for firmware first.
const FIRMWARE: &str = "firmware";

/// A run's directory, removed with it.
pub struct Scratch {
    dir: Temporary,
    files: Vec<PathBuf>,
    bases: Vec<PathBuf>,
    /// The recording's own firmware is here.
    has_firmware: bool,
    /// Overlays of the disks, in the manifest's order.
    pub overlays: Vec<PathBuf>,
}

/// Contents of files and disks, in the manifest's order.
#[derive(Clone, Default)]
pub struct Contents {
    /// Files read as they are.
    pub files: Vec<Bytes>,
    /// Disks' contents at the start.
    pub disks: Vec<Bytes>,
    /// Firmware, by name.
    pub firmware: Vec<(String, Bytes)>,
    /// The state to begin in.
    pub state: Option<Bytes>,
}

/// A stored disk must not name another file: QEMU would open it on this host.
fn check_base(path: &Path, format: &str) -> Result<()> {
    match format {
        "raw" => Ok(()),
        "qcow2" => {
            let file = File::open(path).with_context(|| format!("open {}", path.display()))?;
            ensure!(!Qcow2::open(&file)?.has_backing, "a stored disk names a file of the host");
            Ok(())
        }
        other => bail!("a stored disk is {other}; raw and qcow2 are known"),
    }
}

impl Scratch {
    /// An empty directory, with places for the files that `spec` names.
    fn new(spec: &QemuSpec) -> Result<Scratch> {
        let dir = Temporary::new("heddle-run-").context("make a scratch directory")?;
        let path = |kind: &str, number: usize| dir.path().join(format!("{kind}{number}"));
        let disks = 0..spec.disks.len();
        Ok(Scratch {
            files: (0..spec.files.len()).map(|number| path("file", number)).collect(),
            bases: disks.clone().map(|number| path("base", number)).collect(),
            has_firmware: false,
            overlays: disks.map(|number| path("disk", number)).collect(),
            dir,
        })
    }

    /// For a recording: the user's own files are read where they are.
    pub fn of_user(
        spec: &QemuSpec,
        files: Vec<PathBuf>,
        bases: Vec<PathBuf>,
        state: Option<&[u8]>,
    ) -> Result<Scratch> {
        let scratch = Scratch::new(spec)?;
        for (link, original) in scratch.files.iter().zip(&files).chain(scratch.bases.iter().zip(&bases)) {
            std::os::unix::fs::symlink(original, link).with_context(|| format!("link {}", link.display()))?;
        }
        scratch.begin(spec, state)?;
        Ok(scratch)
    }

    /// For a replay: everything comes from the store.
    pub fn of_store(
        spec: &QemuSpec,
        contents: &Contents,
        root: Option<(&Root, &mut dyn BlockSource)>,
    ) -> Result<Scratch> {
        let mut scratch = Scratch::new(spec)?;
        let write = |path: &Path, bytes: &[u8]| {
            std::fs::write(path, bytes).with_context(|| format!("write {}", path.display()))
        };
        for (path, bytes) in scratch.files.iter().zip(&contents.files) {
            write(path, bytes)?;
        }
        for (path, bytes) in scratch.bases.iter().zip(&contents.disks) {
            write(path, bytes)?;
        }
        if !contents.firmware.is_empty() {
            scratch.put_firmware(&contents.firmware)?;
        }
        for (path, disk) in scratch.bases.iter().zip(&spec.disks) {
            check_base(path, &disk.format)?;
        }
        match root {
            None => scratch.begin(spec, contents.state.as_deref())?,
            Some((root, source)) => {
                restore(root, source, spec, &scratch.bases, &scratch.vm_state(), &scratch.overlays)?;
            }
        }
        Ok(scratch)
    }

    /// Gives QEMU firmware of its own, which it takes before any other; the directory.
    pub fn put_firmware(&mut self, files: &[(String, Bytes)]) -> Result<PathBuf> {
        let dir = self.path().join(FIRMWARE);
        std::fs::create_dir(&dir).with_context(|| format!("create {}", dir.display()))?;
        for (name, bytes) in files {
            let is_name = Path::new(name).components().all(|part| matches!(part, Component::Normal(_)));
            ensure!(is_name && !name.contains('/'), "a firmware file is called {name:?}");
            let path = dir.join(name);
            std::fs::write(&path, bytes).with_context(|| format!("write {}", path.display()))?;
        }
        self.has_firmware = true;
        Ok(dir)
    }

    /// At power-on, or in `state`, of which the disks have a snapshot, too.
    fn begin(&self, spec: &QemuSpec, state: Option<&[u8]>) -> Result<()> {
        // It has no place in the log: without an icount, QEMU does not go back to it for gdb.
        let snapshot =
            |vm_state| NewSnapshot { name: VM_STATE, icount: u64::MAX, clusters: vec![], vm_state };
        write_vm_state(&self.vm_state(), state.map(snapshot))?;
        for (number, disk) in spec.disks.iter().enumerate() {
            let (overlay, base) = (&self.overlays[number], &self.bases[number]);
            write_overlay(overlay, disk.guest_bytes, base, &disk.format, state.map(|_| snapshot(&[])))?;
        }
        Ok(())
    }

    /// The directory.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// The file for VM states.
    pub fn vm_state(&self) -> PathBuf {
        self.path().join("vm-state")
    }

    /// The recorded part of the command line, relative to this directory: a guest can see
    /// a file's name (multiboot passes it on), so it must be the same everywhere.
    pub fn arguments(&self, spec: &QemuSpec) -> Result<Vec<String>> {
        let name = |path: &PathBuf| PathBuf::from(path.file_name().unwrap_or_default());
        let files: Vec<PathBuf> = self.files.iter().map(name).collect();
        let overlays: Vec<PathBuf> = self.overlays.iter().map(name).collect();
        let mut arguments = recorded::arguments(spec, &files, &overlays, Path::new("."))?;
        if self.has_firmware {
            arguments.splice(0..0, ["-L".into(), FIRMWARE.into()]);
        }
        Ok(arguments)
    }
}
