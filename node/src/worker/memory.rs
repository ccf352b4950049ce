//! A node's memory. Files and disks of a recording are loaded whole, so tasks wait for each other's, and one whose
//! files alone are more than there is is refused: the kernel would end the node, and the next one after it.

use anyhow::{Result, ensure};
use heddle_proto::EmulatorSpec;
use heddle_proto::manifest::{Image, Manifest};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const MIB: u64 = 1 << 20;

/// What a task takes while it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Need {
    /// Its files, which are in memory from the first moment.
    files: u64,
    /// The guest's RAM, of which it may touch little.
    ram: u64,
}

impl Need {
    /// Of a replay of this recording.
    pub(crate) fn of(manifest: &Manifest) -> Need {
        let sum = |images: &mut dyn Iterator<Item = &Image>| {
            images.fold(0u64, |sum, image| sum.saturating_add(image.bytes))
        };
        match &manifest.emulator {
            EmulatorSpec::Builtin { machine, .. } => {
                let files = [&machine.bios, &machine.kernel, &machine.initrd, &machine.dtb];
                let files = sum(&mut files.into_iter().flatten().chain(&machine.drives));
                Need { files, ram: machine.memory_bytes }
            }
            EmulatorSpec::Qemu(spec) => Need { files: sum(&mut spec.images()), ram: spec.memory_bytes },
        }
    }
}

/// The memory that a node's tasks share. Clones are the same.
#[derive(Clone)]
pub(crate) struct Memory {
    all_mib: u32,
    free: Arc<Semaphore>,
    /// Held by a task that waits for room.
    waiting: Arc<tokio::sync::Mutex<()>>,
}

impl Memory {
    /// So many MiB, or what this host or its control group has.
    pub(crate) fn new(mib: Option<u32>) -> Memory {
        let all_mib = mib.unwrap_or_else(|| u32::try_from(available() / MIB).unwrap_or(u32::MAX)).max(1);
        // A semaphore has a limit, too, of more than any host.
        let permits = (all_mib as usize).min(Semaphore::MAX_PERMITS);
        Memory { all_mib, free: Arc::new(Semaphore::new(permits)), waiting: Arc::default() }
    }

    /// Waits until there is room for a task. One that could need more than there is runs alone.
    pub(crate) async fn take(&self, need: Need) -> Result<OwnedSemaphorePermit> {
        let all = u64::from(self.all_mib) * MIB;
        ensure!(
            need.files <= all,
            "the recording's files have {} MiB, and this node has {} MiB of memory for its tasks (--memory)",
            need.files / MIB,
            self.all_mib
        );
        let mib = need.files.saturating_add(need.ram).div_ceil(MIB).clamp(1, u64::from(self.all_mib));
        let _others_wait = self.waiting.lock().await;
        Ok(self.free.clone().acquire_many_owned(mib as u32).await?)
    }

    /// Waits while a task waits for room: what this node can't do yet, another may.
    pub(crate) async fn has_room(&self) {
        drop(self.waiting.lock().await);
    }
}

/// What this host has, or its control group may take, in bytes.
fn available() -> u64 {
    let read = |path: &str| std::fs::read_to_string(path).unwrap_or_default();
    let host = read("/proc/meminfo");
    let host = host.lines().find_map(|line| line.strip_prefix("MemTotal:")?.split_whitespace().next());
    let host = host.and_then(|kib| kib.parse::<u64>().ok()).map_or(u64::MAX, |kib| kib * 1024);
    let groups = ["/sys/fs/cgroup/memory.max", "/sys/fs/cgroup/memory/memory.limit_in_bytes"];
    let group = groups.iter().filter_map(|path| read(path).trim().parse::<u64>().ok()).min();
    host.min(group.unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tasks_share_what_there_is() {
        let memory = Memory::new(Some(1000));
        let need = |files, ram| Need { files: files * MIB, ram: ram * MIB };
        let first = memory.take(need(300, 300)).await.unwrap();
        let mut second = std::pin::pin!(memory.take(need(300, 200)));
        let soon = std::time::Duration::from_millis(20);
        assert!(tokio::time::timeout(soon, &mut second).await.is_err(), "it waits for the first");
        drop(first);
        drop(second.await.unwrap());
        // Guests touch little of their RAM as a rule: such a one runs, alone.
        let alone = memory.take(need(10, 64_000)).await.unwrap();
        assert_eq!((alone.num_permits(), memory.free.available_permits()), (1000, 0));
        let error = memory.take(need(2000, 1)).await.unwrap_err().to_string();
        assert!(error.contains("2000 MiB") && error.contains("--memory"), "{error}");
    }

    #[test]
    fn this_host_has_some() {
        assert!(available() > 64 * MIB && available() < u64::MAX);
    }
}
