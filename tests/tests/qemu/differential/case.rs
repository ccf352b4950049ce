//! Generates a case: the images, the drives, the guest's requests, the monitor commands and the ending.

use rand::rngs::ChaCha8Rng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

const MIB: u32 = 2048;
/// The sectors of a 64 KiB cluster, which is also the size of the flash.
const CLUSTER: u32 = 128;

/// The guest's number for a kind of device.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Bus {
    Virtio,
    Ide,
    Sd,
    Flash,
    Nvme,
    Folder,
    Port,
}

/// An image's format and state.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Image {
    Raw,
    /// A raw image that ends in a partial sector.
    OddRaw,
    /// A qcow2 image with these options of `qemu-img convert`.
    Qcow2(&'static str),
    /// A qcow2 image with lazy reference counts, whose last writer was killed.
    Dirty,
    WithSnapshot,
    WithBitmap,
    /// A qcow2 image on a backing file of this format.
    OnBase(&'static str),
    /// An image that runs on plain QEMU, with its format and the options of `qemu-img convert`.
    Unsupported(&'static str, &'static str),
}

const VERSION_2: Image = Image::Qcow2("-o compat=0.10");
const LARGE_CLUSTERS: Image = Image::Qcow2("-o cluster_size=1M");
const IMAGES: [(Image, u32); 15] = [
    (Image::Raw, 6),
    (Image::OddRaw, 1),
    (Image::Qcow2(""), 1),
    (Image::Qcow2("-c"), 1),
    (Image::Qcow2("-o cluster_size=4k,refcount_bits=8"), 1),
    (Image::Qcow2("-o preallocation=metadata,lazy_refcounts=on"), 1),
    (VERSION_2, 1),
    (LARGE_CLUSTERS, 1),
    (Image::Dirty, 5),
    (Image::WithSnapshot, 1),
    (Image::WithBitmap, 1),
    (Image::OnBase("raw"), 3),
    (Image::OnBase("qcow2"), 3),
    (Image::Unsupported("qcow2", "-o extended_l2=on"), 1),
    (Image::Unsupported("vmdk", ""), 1),
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mode {
    Writable,
    ReadOnly,
    Snapshot,
}

#[derive(Debug)]
struct Disk {
    /// The name of the drive and of its file. Heddle uses the same names for its own files.
    name: &'static str,
    bus: Bus,
    image: Image,
    mode: Mode,
    is_blockdev: bool,
    has_discards: bool,
    sectors: u32,
}

#[derive(Debug)]
pub enum Step {
    /// A request that `guest.c` carries out.
    Guest {
        operation: char,
        bus: Bus,
        sector: u32,
        count: u32,
        pattern: u8,
    },
    Monitor(Value),
}

impl Step {
    /// Returns the bytes that ask the guest to carry out this step. A monitor command has none.
    pub fn request(&self) -> Vec<u8> {
        let Step::Guest { operation, bus, sector, count, pattern } = self else { return vec![] };
        [&[*operation as u8, *bus as u8], &sector.to_le_bytes()[..3], &count.to_le_bytes()[..2], &[*pattern]]
            .concat()
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Ending {
    /// The guest calls `exit` (X), powers off (P) or resets (R).
    Guest(char),
    Quit,
    Terminate,
    Kill,
}

#[derive(Debug)]
pub struct Case {
    /// The shell commands that create the images.
    pub setup: Vec<String>,
    /// The options of QEMU for the disks. `DIR` precedes the name of each image.
    pub options: Vec<String>,
    pub steps: Vec<Step>,
    pub ending: Ending,
    pub is_daemon: bool,
    /// Whether Heddle must record the guest, and not run it on plain QEMU.
    pub is_recorded: bool,
    /// Whether the recording must replay.
    pub replays: bool,
}

impl Case {
    pub fn generate(seed: u64) -> Case {
        let rng = &mut ChaCha8Rng::seed_from_u64(seed);
        let endings = ['X', 'P', 'R'].map(Ending::Guest);
        let ending = pick(
            rng,
            &[&endings[..], &[Ending::Quit, Ending::Terminate, Ending::Kill, Ending::Kill]].concat(),
        );
        let first = pick(rng, &[Bus::Virtio, Bus::Virtio, Bus::Ide, Bus::Nvme]);
        let second = pick(rng, &[Bus::Virtio, Bus::Ide, Bus::Sd, Bus::Flash]);
        let mut disks = vec![Disk::generate(rng, "disk0", first)];
        disks.extend((second != first).then(|| Disk::generate(rng, "disk1", second)));
        let has_flag = disks.iter().all(|disk| disk.mode == Mode::Snapshot);
        // QEMU does not close its images at these endings, so only flushed writes are certain to arrive.
        let is_abrupt = matches!(ending, Ending::Guest('X') | Ending::Kill);
        let mut options: Vec<_> = disks.iter().map(|disk| disk.options(rng, has_flag, is_abrupt)).collect();
        options.extend(has_flag.then(|| "-snapshot".into()));
        let mut case = Case {
            setup: disks.iter().map(Disk::setup).collect(),
            options,
            steps: vec![],
            ending,
            is_daemon: rng.random_bool(0.4),
            is_recorded: !disks.iter().any(|disk| matches!(disk.image, Image::Unsupported(..))),
            replays: true,
        };
        for _ in 0..rng.random_range(0..14) {
            let at = rng.random_range(0..disks.len());
            match rng.random_range(0..20) {
                0..3 => case.resize(rng, &mut disks[at]),
                3..6 => case.commit(&disks),
                6 => case.steps.extend(["stop", "cont"].map(|name| Step::Monitor(json!({"execute": name})))),
                7 if rng.random_bool(0.3) => case.write_from_monitor(&disks[at]),
                _ => case.steps.push(disks[at].request(rng)),
            }
        }
        if rng.random_bool(0.5) {
            case.share_folder(rng);
        }
        for disk in disks.iter().filter(|disk| is_abrupt && disk.has_cache()) {
            case.steps.push(Step::Guest { operation: 'f', bus: disk.bus, sector: 0, count: 0, pattern: 0 });
        }
        case
    }

    /// Returns whether the guest zeroes or discards a range. Heddle may note that in an image where QEMU finds it redundant.
    pub fn writes_zeros(&self) -> bool {
        self.steps.iter().any(|step| {
            matches!(
                step,
                Step::Guest { operation: 'd' | 'z', .. } | Step::Guest { operation: 'w', pattern: 0, .. }
            )
        })
    }

    /// Shares the directory of the images, and mixes requests for its files with the other steps.
    fn share_folder(&mut self, rng: &mut impl RngExt) {
        let model = pick(rng, &["none", "passthrough", "mapped-file", "none,readonly=on"]);
        let folder = format!("local,id=folder,path=DIR.,security_model={model}");
        self.options.push(match rng.random_bool(0.5) {
            true => format!("-virtfs {folder},mount_tag=folder"),
            false => format!("-fsdev {folder} -device virtio-9p-pci,fsdev=folder,mount_tag=folder"),
        });
        self.setup.push("seq 100000 > shared".into());
        for _ in 0..rng.random_range(1..10) {
            let operation = pick(rng, &['r', 'r', 'w', 'w', 'c', 'u']);
            let sector = rng.random_range(0..if matches!(operation, 'c' | 'u') { 2 } else { 1500 });
            let step = Step::Guest {
                operation,
                bus: Bus::Folder,
                sector,
                count: rng.random_range(1..=300),
                pattern: rng.random_range(1..=255),
            };
            // A paused guest would not answer.
            let is_paused = |at: &usize| matches!(self.steps.get(*at), Some(Step::Monitor(next)) if next["execute"] == "cont");
            let at = Some(rng.random_range(0..=self.steps.len())).filter(|at| !is_paused(at)).unwrap_or(0);
            self.steps.insert(at, step);
        }
    }

    fn resize(&mut self, rng: &mut impl RngExt, disk: &mut Disk) {
        // The monitor does not know the node names of `-blockdev` under Heddle, and QEMU cannot resize an NVMe disk.
        if !disk.has_cache() || disk.mode == Mode::ReadOnly || disk.is_blockdev || disk.bus == Bus::Nvme {
            return;
        }
        let old_sectors = std::mem::replace(&mut disk.sectors, rng.random_range(1..=6) * MIB);
        let arguments = json!({"device": disk.name, "size": disk.sectors * 512});
        self.steps.push(Step::Monitor(json!({"execute": "block_resize", "arguments": arguments})));
        self.replays = false;
        if disk.sectors > old_sectors && rng.random_bool(0.7) {
            let sector = rng.random_range(old_sectors..disk.sectors - 1);
            self.steps.push(Step::Guest { operation: 'w', bus: disk.bus, sector, count: 1, pattern: 7 });
        }
    }

    fn commit(&mut self, disks: &[Disk]) {
        // Heddle never commits to a backing file, and plain QEMU corrupts a dirty image that it has opened as one.
        let differs = |disk: &Disk| match disk.mode {
            Mode::Snapshot => disk.image == Image::Dirty,
            Mode::Writable | Mode::ReadOnly => matches!(disk.image, Image::OnBase(_)),
        };
        if !disks.iter().any(differs) {
            self.steps.push(human("commit all".into()));
        }
    }

    fn write_from_monitor(&mut self, disk: &Disk) {
        if disk.has_cache() && disk.mode != Mode::ReadOnly && !disk.is_blockdev {
            self.steps.push(human(format!("qemu-io {} \"write -q -P 9 60k 8k\"", disk.name)));
            self.replays = false;
        }
    }
}

impl Disk {
    fn generate(rng: &mut impl RngExt, name: &'static str, bus: Bus) -> Disk {
        let mut image = IMAGES.choose_weighted(rng, |(_, weight)| *weight).unwrap().0;
        // Flash and SD cards have fixed sizes.
        if image == Image::OddRaw && matches!(bus, Bus::Sd | Bus::Flash) {
            image = Image::Raw;
        }
        let mode = match rng.random_range(0..10) {
            0 if bus == Bus::Virtio => Mode::ReadOnly,
            1..4 => Mode::Snapshot,
            _ => Mode::Writable,
        };
        let is_blockdev = bus == Bus::Virtio && mode != Mode::Snapshot && rng.random_bool(0.2);
        let sectors = if bus == Bus::Flash { CLUSTER } else { 2 * MIB };
        Disk { name, bus, image, mode, is_blockdev, has_discards: rng.random_bool(0.5), sectors }
    }

    /// Returns whether the guest can flush the disk.
    fn has_cache(&self) -> bool {
        matches!(self.bus, Bus::Virtio | Bus::Ide | Bus::Nvme)
    }

    fn format(&self) -> &'static str {
        match self.image {
            Image::Raw | Image::OddRaw => "raw",
            Image::Unsupported(format, _) => format,
            _ => "qcow2",
        }
    }

    /// Returns the commands that create the image. It has data at its start, in its middle and at its end.
    fn setup(&self) -> String {
        let name = self.name;
        let bytes = self.sectors * 512;
        let write = |pattern: u8, at: u32| format!("-c 'write -q -P {pattern} {at} {}'", bytes / 8);
        let convert = |format: &str, options: &str| {
            format!("qemu-img convert -f raw -O {format} {options} data {name}")
        };
        let change = format!("qemu-io {}", write(4, bytes / 4));
        let make = match self.image {
            Image::Raw => format!("cp data {name}"),
            Image::OddRaw => format!("cp data {name}; truncate -s -100 {name}"),
            Image::Qcow2(options) | Image::Unsupported(_, options) => convert(self.format(), options),
            Image::Dirty => format!(
                "qemu-img create -q -f qcow2 -o lazy_refcounts=on {name} {bytes}; \
                 {change} {} -c flush -c 'sigraise 9' {name} || true",
                write(5, bytes / 2)
            ),
            Image::WithSnapshot => {
                format!("{}; qemu-img snapshot -c old {name}; {change} {name}", convert("qcow2", ""))
            }
            Image::WithBitmap => format!("{}; qemu-img bitmap --add {name} changes", convert("qcow2", "")),
            Image::OnBase(format) => format!(
                "{}.base; qemu-img create -q -f qcow2 -F {format} -b {name}.base {name}; {change} {name}",
                convert(format, "")
            ),
        };
        let writes = [write(1, 0), write(2, bytes / 2), write(3, bytes / 8 * 7)].join(" ");
        format!("truncate -s {bytes} data; qemu-io -f raw {writes} data; {make}; rm data")
    }

    /// Returns the options that attach the disk. `has_flag` states that the line has `-snapshot`.
    fn options(&self, rng: &mut impl RngExt, has_flag: bool, is_abrupt: bool) -> String {
        let name = self.name;
        let format = self.format();
        let discard = if self.has_discards { ",discard=unmap" } else { "" };
        let mode = match self.mode {
            Mode::ReadOnly => ",read-only=on",
            Mode::Snapshot if !has_flag => ",snapshot=on",
            _ => "",
        };
        if self.is_blockdev {
            return format!(
                "-blockdev driver={format},node-name={name},file.driver=file,file.filename=DIR{name}{mode}{discard} \
                 -device virtio-blk-pci,drive={name}"
            );
        }
        let format = if rng.random_bool(0.7) { format!(",format={format}") } else { String::new() };
        let tuning = match is_abrupt && !self.has_cache() {
            true => ",cache=writethrough",
            false => pick(
                rng,
                &["", "", ",cache=unsafe", ",cache=writethrough", ",detect-zeroes=on", ",file.locking=off"],
            ),
        };
        let drive = format!("-drive file=DIR{name},id={name}{format}{mode}{discard}{tuning}");
        match (self.bus, rng.random_bool(0.5)) {
            (Bus::Virtio, true) => format!("{drive},if=virtio"),
            (Bus::Virtio, false) => format!("{drive},if=none -device virtio-blk-pci,drive={name}"),
            (Bus::Ide, true) => drive,
            (Bus::Ide, false) => format!("{drive},if=none -device ide-hd,drive={name},bus=ide.0"),
            (Bus::Nvme, true) => format!("{drive},if=none -device nvme,serial=1,drive={name}"),
            (Bus::Nvme, false) => {
                format!("{drive},if=none -device nvme,serial=1 -device nvme-ns,drive={name}")
            }
            (Bus::Folder | Bus::Port, _) => unreachable!("not a disk"),
            (Bus::Sd, _) => format!("{drive},if=none -device sdhci-pci -device sd-card,drive={name}"),
            (Bus::Flash, _) => {
                format!(
                    "-drive if=pflash,format=raw,readonly=on,snapshot=off,file=../firmware {drive},if=pflash"
                )
            }
        }
    }

    /// Returns a random request, which is often at the start or at the end of the disk.
    fn request(&self, rng: &mut impl RngExt) -> Step {
        let is_virtio = self.bus == Bus::Virtio;
        let count = rng.random_range(1..=if is_virtio { 300 } else { 12 });
        let last = self.sectors - count;
        let anywhere = rng.random_range(0..=last);
        let sector = pick(rng, &[0, last, anywhere, anywhere, anywhere]);
        let operation = pick(rng, &['r', 'r', 'w', 'w', 'w', 'w', 'z', 'd']);
        // The contents of a discarded range are defined only if it covers whole clusters of an image that can free them.
        let can_discard = self.mode == Mode::Writable && ![VERSION_2, LARGE_CLUSTERS].contains(&self.image);
        let can_discard = can_discard && is_virtio && !matches!(self.image, Image::Unsupported(..));
        let pattern = if rng.random_bool(0.1) { 0 } else { rng.random_range(1..=255) };
        match operation {
            'd' if can_discard => {
                let sector = sector.min(self.sectors - 2 * CLUSTER) / CLUSTER * CLUSTER;
                Step::Guest { operation, bus: self.bus, sector, count: CLUSTER, pattern }
            }
            'r' | 'z' if is_virtio || operation == 'r' => {
                Step::Guest { operation, bus: self.bus, sector, count, pattern }
            }
            _ => Step::Guest { operation: 'w', bus: self.bus, sector, count, pattern },
        }
    }
}

fn pick<T: Copy>(rng: &mut impl RngExt, choices: &[T]) -> T {
    *choices.choose(rng).unwrap()
}

fn human(line: String) -> Step {
    Step::Monitor(json!({"execute": "human-monitor-command", "arguments": {"command-line": line}}))
}
