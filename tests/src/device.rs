//! A disk for tests of full disks and power loss: an ext4 or btrfs image, mounted through a loop device.
//! Requires root.

use crate::{Child, leave_out, run, skip};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

/// Returns whether tests may mount file systems. If not, reports the test as skipped.
pub fn may_mount() -> bool {
    if std::env::var_os("HEDDLE_NO_MOUNT").is_some() {
        leave_out("HEDDLE_NO_MOUNT is set");
        return false;
    }
    let is_root = rustix::process::geteuid().is_root();
    if !is_root {
        skip("mounting a file system needs root");
    }
    is_root
}

/// A mounted disk image. Dropping it unmounts and deletes the image, even during a panic. Declare it before
/// the processes that use it, so that those processes are dropped before the image.
pub struct Device {
    image: PathBuf,
    path: PathBuf,
}

impl Device {
    /// Creates an empty btrfs file system of the given size and mounts it at `dir/name`.
    pub fn btrfs(dir: &Path, name: &str, bytes: u64) -> Device {
        let image = dir.join(format!("{name}.img"));
        File::create(&image).unwrap().set_len(bytes).unwrap();
        run(Command::new("mkfs.btrfs").arg("-q").arg(&image), b"").expect(0);
        Device::mount(image, &dir.join(name))
    }

    /// Creates an empty ext4 file system of the given size and mounts it at `dir/name`.
    pub fn new(dir: &Path, name: &str, bytes: u64) -> Device {
        let image = dir.join(format!("{name}.img"));
        File::create(&image).unwrap().set_len(bytes).unwrap();
        let mut command = Command::new("mkfs.ext4");
        // Create few inodes, and reserve no blocks for root.
        command.args(["-q", "-F", "-T", "largefile", "-m", "0"]);
        // Disable lazy initialization, so that the kernel does not write in the background while the image is
        // copied.
        command.args(["-E", "lazy_itable_init=0,lazy_journal_init=0"]);
        run(command.arg(&image), b"").expect(0);
        Device::mount(image, &dir.join(name))
    }

    fn mount(image: PathBuf, path: &Path) -> Device {
        std::fs::create_dir_all(path).unwrap();
        let mut command = Command::new("mount");
        command.args(["-o", "loop,noatime"]).arg(&image).arg(path);
        let output = run(&mut command, b"");
        assert!(
            output.code == 0,
            "cannot mount {}: {}\nThis test needs root and loop devices; HEDDLE_NO_MOUNT=1 skips it.",
            image.display(),
            output.err.trim()
        );
        Device { image, path: path.canonicalize().unwrap() }
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Simulates a power loss by copying the image and mounting the copy. The copy lacks all data that is
    /// only in the page cache. The caller must first stop the processes that write to the device.
    pub fn copy(&self, dir: &Path, name: &str) -> Device {
        let image = dir.join(format!("{name}.img"));
        let deadline = Instant::now() + Duration::from_secs(120);
        loop {
            let before = self.writes();
            if before.in_flight == 0 {
                let mut command = Command::new("cp");
                run(command.arg("--sparse=always").arg(&self.image).arg(&image), b"").expect(0);
                // The copy is consistent only if the kernel wrote nothing while it was made.
                if self.writes() == before {
                    return Device::mount(image, &dir.join(name));
                }
            }
            assert!(
                Instant::now() < deadline,
                "timed out waiting for writes to {} to stop",
                self.image.display()
            );
            sleep(Duration::from_millis(2));
        }
    }

    /// Reduces the free space by allocating a file of the given size.
    pub fn fill(&self, bytes: u64) {
        let file = File::create(self.path.join("ballast")).unwrap();
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes).unwrap();
    }

    /// Frees the space that [`Device::fill`] allocated.
    pub fn release(&self) {
        std::fs::remove_file(self.path.join("ballast")).unwrap();
    }

    /// Returns the free space in bytes.
    pub fn free_bytes(&self) -> u64 {
        let stat = rustix::fs::statvfs(&self.path).unwrap();
        stat.f_bavail * stat.f_frsize
    }

    fn writes(&self) -> Writes {
        let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap();
        let path = self.path.to_str().unwrap();
        let mut sources = mounts.lines().filter(|line| line.split(' ').nth(1) == Some(path));
        let source = sources.next_back().and_then(|line| line.split(' ').next()).unwrap_or_default();
        let name = source.strip_prefix("/dev/").unwrap_or_else(|| panic!("{path} is on {source:?}"));
        let stat = std::fs::read_to_string(format!("/sys/block/{name}/stat")).unwrap();
        let numbers: Vec<u64> = stat.split_whitespace().map(|number| number.parse().unwrap()).collect();
        Writes { done: numbers[4], flushed: numbers.get(15).copied(), in_flight: numbers[8] }
    }
}

/// The I/O counters of a loop device. Linux's `Documentation/block/stat.rst` describes the columns.
#[derive(PartialEq, Eq)]
struct Writes {
    done: u64,
    flushed: Option<u64>,
    in_flight: u64,
}

impl Drop for Device {
    fn drop(&mut self) {
        let unmount = |lazily: &[&str]| {
            let mut command = Command::new("umount");
            let done = Child::try_spawn(command.args(lazily).arg(&self.path).stderr(Stdio::null()));
            done.is_ok_and(|mut child| child.wait().success())
        };
        // Killed processes may keep the file system busy until they have exited.
        let deadline = Instant::now() + Duration::from_secs(5);
        while !unmount(&[]) {
            if Instant::now() > deadline {
                unmount(&["--lazy"]);
                break;
            }
            sleep(Duration::from_millis(20));
        }
        let _ = std::fs::remove_file(&self.image);
    }
}
