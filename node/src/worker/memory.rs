//! Limits the total memory that a node's tasks use.
//!
//! A task loads all files of its recording, except the disks, into memory, so it waits until enough memory is free. A
//! task whose files alone exceed the limit is rejected. If it ran, the kernel's OOM killer would end this
//! node, and then each node that retries the task.

use anyhow::{Result, ensure};
use heddle_proto::EmulatorSpec;
use heddle_proto::manifest::{Image, Manifest};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

const MIB: u64 = 1 << 20;

/// The memory that a task needs while it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MemoryDemand {
    /// The total size of the guest's files in bytes, without its disks. They are always fully loaded.
    files: u64,
    /// The size of the guest's RAM in bytes. The guest may touch only a small fraction of it.
    ram: u64,
}

impl MemoryDemand {
    /// Returns the memory needed to replay the recording that `manifest` describes.
    pub(crate) fn for_replay(manifest: &Manifest) -> MemoryDemand {
        let sum = |images: &mut dyn Iterator<Item = &Image>| {
            images.fold(0u64, |sum, image| sum.saturating_add(image.bytes))
        };
        match &manifest.emulator {
            EmulatorSpec::Builtin { machine, .. } => {
                let files = [&machine.bios, &machine.kernel, &machine.initrd, &machine.dtb];
                let files = sum(&mut files.into_iter().flatten());
                MemoryDemand { files, ram: machine.memory_bytes }
            }
            EmulatorSpec::Qemu(spec) => {
                let files = sum(&mut spec.files.iter().chain(&spec.firmware).chain(spec.state.as_deref()));
                MemoryDemand { files, ram: spec.memory_bytes }
            }
        }
    }

    /// Returns the memory needed for two replays that run one after the other.
    pub(crate) fn or(self, other: MemoryDemand) -> MemoryDemand {
        MemoryDemand { files: self.files.max(other.files), ram: self.ram.max(other.ram) }
    }
}

/// The memory budget that a node's tasks share. Clones refer to the same budget.
#[derive(Clone)]
pub(crate) struct MemoryBudget {
    total_mib: u32,
    free: Arc<Semaphore>,
    /// Locked while a task is waiting for memory.
    waiting: Arc<tokio::sync::Mutex<()>>,
}

impl MemoryBudget {
    /// Creates a budget of `mib` MiB. The default is the host's memory or the cgroup limit, whichever is
    /// smaller.
    pub(crate) fn new(mib: Option<u32>) -> MemoryBudget {
        let total_mib = mib.unwrap_or_else(|| u32::try_from(available() / MIB).unwrap_or(u32::MAX)).max(1);
        // Clamp to Tokio's maximum number of semaphore permits. No real host has enough memory to reach that
        // maximum.
        let permits = (total_mib as usize).min(Semaphore::MAX_PERMITS);
        MemoryBudget { total_mib, free: Arc::new(Semaphore::new(permits)), waiting: Arc::default() }
    }

    /// Waits until the task's memory is free, and reserves it. A task that may need more than the whole
    /// budget reserves all of it, and so runs alone.
    pub(crate) async fn reserve(&self, need: MemoryDemand) -> Result<OwnedSemaphorePermit> {
        let total = u64::from(self.total_mib) * MIB;
        ensure!(
            need.files <= total,
            "the recording's files need {} MiB, but this node has only {} MiB of memory for its tasks (--memory)",
            need.files / MIB,
            self.total_mib
        );
        let _others_wait = self.waiting.lock().await;
        Ok(self.free.clone().acquire_many_owned(self.permits(need)).await?)
    }

    /// Reserves the task's memory if it is free now, and if the task does not need the whole budget.
    pub(crate) fn try_reserve(&self, need: MemoryDemand) -> Option<OwnedSemaphorePermit> {
        let permits = Some(self.permits(need)).filter(|permits| *permits < self.total_mib)?;
        self.free.clone().try_acquire_many_owned(permits).ok()
    }

    fn permits(&self, need: MemoryDemand) -> u32 {
        need.files.saturating_add(need.ram).div_ceil(MIB).clamp(1, u64::from(self.total_mib)) as u32
    }

    /// Returns whether a task is waiting for memory.
    pub(crate) fn is_contended(&self) -> bool {
        self.waiting.try_lock().is_err()
    }

    /// Waits until no task is waiting for memory. The node leases no new tasks in the meantime, so that other
    /// nodes can take them.
    pub(crate) async fn wait_until_uncontended(&self) {
        drop(self.waiting.lock().await);
    }
}

/// Returns the host's total memory or the cgroup limit, whichever is smaller, in bytes.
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
    async fn tasks_share_the_memory_budget() {
        let memory = MemoryBudget::new(Some(1000));
        let need = |files, ram| MemoryDemand { files: files * MIB, ram: ram * MIB };
        let first = memory.reserve(need(300, 300)).await.unwrap();
        let mut second = std::pin::pin!(memory.reserve(need(300, 200)));
        let soon = std::time::Duration::from_millis(20);
        assert!(
            tokio::time::timeout(soon, &mut second).await.is_err(),
            "the second task must wait for the first"
        );
        drop(first);
        drop(second.await.unwrap());
        // A guest whose RAM exceeds the budget still runs, but alone, because most guests touch little of
        // their RAM.
        let alone = memory.reserve(need(10, 64_000)).await.unwrap();
        assert_eq!((alone.num_permits(), memory.free.available_permits()), (1000, 0));
        let error = memory.reserve(need(2000, 1)).await.unwrap_err().to_string();
        assert!(error.contains("2000 MiB") && error.contains("--memory"), "{error}");
    }

    #[test]
    fn detects_host_memory() {
        assert!(available() > 64 * MIB && available() < u64::MAX);
    }
}
