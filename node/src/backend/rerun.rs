//! Builds the request to record a stored guest again, with the changes that a [`GuestPlan`] specifies.

use crate::builtin::network::Netdev;
use crate::builtin::record::{NamedFile, RecordRequest};
use crate::control::chaos;
use crate::control::input_script::SharedScript;
use crate::files::blocks::BlockCache;
use crate::files::disk_image::DiskImage;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::record::{Caller, EarlySockets, NO_SHARED_FOLDERS, Planned, QemuRequest, SourceLocks};
use anyhow::{Context, Result, ensure};
use heddle_proto::Manifest;
use heddle_proto::manifest::{Device, HOLD, Image};
use heddle_proto::qemu::{QemuSpec, is_other_release};
use heddle_proto::query::SymbolFile;
use heddle_proto::run::{
    CHANGED_FROM, CONSOLE_CHANGE, GuestPlan, JOB, RunFailure, RunOptions, RunOutcome, TEMPLATE, slot_of,
};
use heddle_qemu::adaptation::Adaptation;
use heddle_qemu::command::{
    CONSOLE_FILE, Disk, HostArgument, Plan, StateSource, has_shared_folders, is_console_on_stdio,
};
use heddle_qemu::{allowlist, semihosting};
use heddle_replay_engine::Build;
use heddle_replay_engine::io::RecordControls;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The maximum outbox size for a recording made by a worker node.
const OUTBOX_BYTES: u64 = 1 << 30;

/// One run of a stored guest, and how it differs from the recorded run.
pub struct Rerun<'a> {
    /// The changes to the guest, its name and its labels.
    pub plan: &'a GuestPlan,
    /// The options that the new recording keeps.
    pub options: &'a RunOptions,
    /// The number of instructions after which the built-in machine ends the guest.
    pub max_instructions: Option<u64>,
    /// The console input that the built-in machine sends.
    pub script: Option<SharedScript>,
    /// The QEMU build that runs the guest instead of the recording's own.
    pub against: Option<&'a str>,
    /// Whether this is a control run, which uses the original files and emulator, and is deleted afterwards.
    pub is_control: bool,
    /// The zero-based index of this run in its batch.
    pub number: u32,
    /// The id of the job that requested the run.
    pub job: &'a str,
    /// An empty temporary directory for the guest's files and the outbox.
    pub dir: &'a Path,
}

impl Rerun<'_> {
    fn name(&self, manifest: &Manifest) -> Option<String> {
        let name = self.plan.name.as_deref().unwrap_or(&manifest.name);
        Some(match () {
            () if self.is_control => format!("{name}-control"),
            () if self.plan.is_repeated => format!("{name}-{}", self.number + 1),
            () => name.into(),
        })
    }

    fn labels(&self, manifest: &Manifest) -> BTreeMap<String, String> {
        let mut labels = BTreeMap::new();
        // A control run has no labels, so that no selector picks it up while it exists.
        if !self.is_control {
            labels = inherited(manifest.labels.clone());
            labels.extend(self.plan.labels.clone());
            self.options.write_to(&mut labels);
        }
        labels.insert(JOB.into(), self.job.into());
        // The new recording gets this label only once it owns the files.
        labels.remove(SymbolFile::LABEL);
        labels.remove(TEMPLATE);
        labels.remove(CHANGED_FROM);
        labels.remove(CONSOLE_CHANGE);
        labels.remove(RunFailure::LABEL);
        labels.remove(RunOutcome::LABEL);
        labels
    }

    /// Returns the seed that varies the guest's speed. A rerun has none, because it keeps the recorded speed.
    fn speed_seed(&self) -> Option<u64> {
        self.options.chaos_seed.filter(|_| self.plan.is_template)
    }

    /// Returns the guest file in `slot`: the plan's replacement if there is one, otherwise `image`.
    fn image<'i>(&'i self, manifest: &Manifest, slot: &str, image: &'i Image) -> &'i Image {
        let matches_slot = |(name, _): &&(String, Image)| slot_of(manifest, name).as_deref() == Some(slot);
        let replacement = self.plan.with.iter().rfind(matches_slot).filter(|_| !self.is_control);
        replacement.map_or(image, |(_, image)| image)
    }
}

/// Returns the labels that a new recording inherits from the recording whose guest it runs again.
///
/// A legal hold is inherited only from a guest template, which is a stored guest without events. The user
/// chose a template's labels for the recordings that are made from it.
fn inherited(mut labels: BTreeMap<String, String>) -> BTreeMap<String, String> {
    labels.remove(heddle_proto::recovery::INCOMPLETE);
    if !labels.contains_key(TEMPLATE) {
        labels.remove(HOLD);
    }
    labels
}

/// Returns whether a rerun connects the guest's first serial port to its console, although the user had connected that
/// port to a file or a socket. The end conditions then see the same output as a replay does.
pub fn shows_serial_file(spec: &QemuSpec) -> bool {
    !is_console_on_stdio(&spec.arguments) && !semihosting::is_enabled(&spec.arguments)
}

/// Builds the request to record a guest on the built-in machine.
pub(super) async fn builtin(
    blocks: &BlockCache,
    manifest: &Manifest,
    rerun: &Rerun<'_>,
) -> Result<RecordRequest> {
    let (spec, positions) =
        manifest.builtin().context("the guest was stored for QEMU, not for the built-in machine")?;
    let build: Build = manifest.build.parse()?;
    ensure!(build.fault.is_none(), "cannot record with an emulator version that has an injected fault");
    let blocks = &blocks.reading(manifest.id);
    let file = async |slot: &str, image: &Option<Image>| -> Result<Option<NamedFile>> {
        let Some(image) = image else { return Ok(None) };
        Ok(Some((image.name.clone(), blocks.image(rerun.image(manifest, slot, image)).await?)))
    };
    let mut drives = vec![];
    for (number, drive) in spec.drives.iter().enumerate() {
        let image = rerun.image(manifest, &format!("drive{number}"), drive);
        drives.push((drive.name.clone(), blocks.disk(image).await?));
    }
    let mut positions = positions.clone();
    if let Some(every) = rerun.plan.snapshot_every {
        positions.snapshot_every = every;
        positions.snapshots_at.clear();
    }
    // A machine without chaos scheduling varies its speed instead.
    let speed_seed = rerun.speed_seed().filter(|_| !build.machine.has_chaos());
    let has = |device| spec.devices.contains(&device);
    Ok(RecordRequest {
        name: rerun.name(manifest),
        labels: rerun.labels(manifest),
        harts: spec.harts,
        memory_bytes: spec.memory_bytes,
        shift: speed_seed.map_or(spec.shift, |seed| chaos::vary_shift(spec.shift, seed)),
        sleep: spec.sleep,
        bios: file("bios", &spec.bios).await?,
        kernel: file("kernel", &spec.kernel).await?,
        initrd: file("initrd", &spec.initrd).await?,
        dtb: file("dtb", &spec.dtb).await?,
        seed: spec
            .seed
            .map(|seed| seed.wrapping_add(if rerun.plan.is_repeated { rerun.number.into() } else { 0 })),
        append: spec.append.clone(),
        drives,
        machine: build.machine,
        // The network device has no peer, so the frames that the guest sends are dropped.
        netdev: has(Device::Net).then(|| Netdev { path: rerun.dir.join("net"), peer: None }),
        has_rng: has(Device::Rng),
        has_virtio_console: has(Device::Console),
        positions,
        controls: RecordControls {
            chaos_seed: rerun.options.chaos_seed.filter(|_| build.machine.has_chaos()),
            max_instructions: rerun.max_instructions,
            script: rerun.script.clone().map(|script| Box::new(script) as _),
        },
        is_preallocated: false,
        keep_last: None,
        outbox_dir: rerun.dir.into(),
        outbox_bytes: OUTBOX_BYTES,
    })
}

/// Builds the request to record a guest on QEMU, and writes the guest's files to the run's directory. Also
/// returns the disk images that the request links to, which the caller must keep until the run has ended.
pub(super) async fn qemu(
    blocks: &BlockCache,
    manifest: &Manifest,
    spec: &QemuSpec,
    build: &QemuBuild,
    rerun: &Rerun<'_>,
) -> Result<(QemuRequest, Vec<DiskImage>)> {
    // The manifest is untrusted input, so check its QEMU arguments against the allowlist.
    allowlist::check(&spec.arguments)?;
    allowlist::check_icount(&spec.icount)?;
    ensure!(!has_shared_folders(&spec.arguments), NO_SHARED_FOLDERS);
    let blocks = &blocks.reading(manifest.id);
    let path_for = |slot: &str, image: &Image| -> Result<PathBuf> {
        let dir = rerun.dir.join(slot);
        std::fs::create_dir(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        // The image name is an untrusted display name, so use only its last path component.
        let name = Path::new(&image.name).file_name().unwrap_or("file".as_ref());
        Ok(dir.join(name))
    };
    let write_file = async |slot: String, image: &Image| -> Result<PathBuf> {
        let path = path_for(&slot, image)?;
        let bytes = blocks.image(rerun.image(manifest, &slot, image)).await?;
        std::fs::write(&path, bytes).with_context(|| format!("cannot write {}", path.display()))?;
        Ok(path)
    };
    let mut plan = Plan {
        arguments: match is_other_release(&manifest.build, &build.name) {
            true => Adaptation::arguments(spec),
            false => spec.arguments.clone(),
        },
        icount: spec.icount.clone(),
        chaos_seed: rerun.options.chaos_seed,
        machine: spec.machine_type.clone(),
        memory_bytes: spec.memory_bytes,
        ..Plan::default()
    };
    for (number, file) in spec.files.iter().enumerate() {
        plan.files.push(write_file(format!("file{number}"), file).await?);
    }
    if let Some(state) = &spec.state {
        plan.start_state = Some(StateSource::File(write_file("state".into(), state).await?));
    }
    let mut build = build.clone();
    let mut images = vec![];
    for (number, disk) in spec.disks.iter().enumerate() {
        let slot = format!("drive{number}");
        let image = blocks.disk_file(rerun.image(manifest, &slot, &disk.image)).await?;
        let path = path_for(&slot, &disk.image)?;
        image.link_at(&path)?;
        // Other tasks share the image, so QEMU's sandbox may only read it.
        build.readable.extend(image.path().map(Path::to_path_buf));
        images.push(image);
        plan.disks.push(Disk { path, format: Some(disk.format.clone()) });
    }
    // The guest runs with its recorded firmware, which may have come from a directory given with `-L`.
    let firmware_dir = std::path::absolute(rerun.dir.join("firmware"))?;
    std::fs::create_dir(&firmware_dir)
        .with_context(|| format!("cannot create {}", firmware_dir.display()))?;
    for image in &spec.firmware {
        let path = firmware_dir.join(Path::new(&image.name).file_name().unwrap_or("file".as_ref()));
        std::fs::write(&path, blocks.image(image).await?)
            .with_context(|| format!("cannot write {}", path.display()))?;
    }
    plan.live.push(HostArgument::Append("L".into(), firmware_dir.display().to_string()));
    let serial_file = plan.arguments.iter().position(|argument| argument == "file:{scratch}/serial0");
    if let Some(at) = serial_file.filter(|_| shows_serial_file(spec) && !rerun.plan.is_template) {
        plan.live.push(HostArgument::Replace(at, format!("file:{{scratch}}/{CONSOLE_FILE}")));
    }
    if let Some(seed) = rerun.speed_seed() {
        chaos::vary_qemu_speed(&mut plan, seed, build.capabilities(), build.is_tapped);
    }
    let snapshot_every = rerun.plan.snapshot_every.filter(|_| build.is_tapped).unwrap_or(0);
    let request = QemuRequest {
        name: rerun.name(manifest),
        labels: rerun.labels(manifest),
        planned: Planned {
            build,
            plan,
            temp_dir: None,
            locks: SourceLocks::default(),
            early_sockets: EarlySockets::default(),
        },
        snapshot_every,
        last_snapshot: true,
        keep_last: None,
        outbox_dir: rerun.dir.into(),
        outbox_bytes: OUTBOX_BYTES,
        is_foreign: true,
        writes_back: false,
        caller: Caller::default(),
    };
    Ok((request, images))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rerun_does_not_inherit_a_legal_hold() {
        let labels = |keys: &[&str]| keys.iter().map(|key| (key.to_string(), "true".to_string())).collect();
        assert_eq!(inherited(labels(&["suite", HOLD])), labels(&["suite"]));
        assert_eq!(inherited(labels(&[TEMPLATE, HOLD])), labels(&[TEMPLATE, HOLD]));
    }
}
