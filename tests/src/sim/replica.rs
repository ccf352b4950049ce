//! A simulated replica: the real Raft core, writer, maintenance jobs and recovery on a simulated disk.

use super::disk::SimDisk;
use heddle_storage::error::Error;
use heddle_storage::journal::JournalConfig;
use heddle_storage::raft::recover;
use heddle_storage::raft::writer::{Waiter, Writer};
use heddle_storage::raft::{Core, CoreConfig, Input, Output};
use heddle_storage::state::apply::InjectedFault;
use heddle_storage::state::levels::LEVEL;
use heddle_storage::state::maintenance::{self, Job};
use heddle_storage::state::rows::MemRows;
use rand::RngExt;
use rand::rngs::ChaCha8Rng;
use std::collections::VecDeque;
use std::sync::Arc;

/// The size of a simulated journal segment.
pub const SEGMENT_BYTES: u64 = 128 << 10;

/// The in-memory state of a running replica, which a crash discards.
pub struct Running {
    /// The real state machine.
    pub core: Core,
    /// The real journal writer.
    pub writer: Writer<()>,
    /// The pending maintenance jobs.
    pub jobs: VecDeque<Job>,
    /// Whether a step of the writer is scheduled.
    pub is_write_due: bool,
    /// Whether a maintenance step is scheduled.
    pub is_maintenance_due: bool,
}

/// A simulated replica, running or stopped.
pub struct SimReplica {
    /// The replica id, starting at 1.
    pub id: u64,
    /// The disk that holds the journal.
    pub disk: SimDisk,
    /// The rows of the catalog.
    pub rows: Arc<MemRows>,
    old_rows: Option<Arc<MemRows>>,
    /// The in-memory state, or `None` while the replica is stopped.
    pub running: Option<Running>,
    /// The number of times that the replica has started. Messages that were sent to it before its latest
    /// start are dropped.
    pub run_number: u64,
    /// The feature level that the replica supports.
    pub level: u32,
    voters: Vec<u64>,
}

impl SimReplica {
    /// Creates a stopped replica. `voters` lists the initial members, and is empty if the replica joins an
    /// existing cluster.
    pub fn new(id: u64, voters: Vec<u64>) -> SimReplica {
        SimReplica {
            id,
            disk: SimDisk::default(),
            rows: Arc::default(),
            old_rows: None,
            running: None,
            run_number: 0,
            level: LEVEL,
            voters,
        }
    }

    /// Makes the replica act as an older release until it first restarts. The restart simulates an upgrade.
    pub fn with_old_release(mut self) -> SimReplica {
        self.level = 0;
        self
    }

    /// Starts the replica and recovers its state from its disk.
    pub fn start(&mut self, rng: &mut ChaCha8Rng, groups: u32, fault: InjectedFault) -> Result<(), Error> {
        self.run_number += 1;
        // Sometimes lose the catalog, or replace it with an older copy.
        match rng.random_range(0..12) {
            0 => self.rows = Arc::default(),
            1 => {
                if let Some(old) = self.old_rows.take() {
                    self.rows = old;
                }
            }
            2 => self.old_rows = Some(Arc::new(self.rows.copy())),
            _ => {}
        }
        if self.run_number > 1 {
            self.level = LEVEL;
        }
        let config = CoreConfig {
            level: self.level,
            flush_rows: 40,
            flush_ticks: 10,
            checkpoint_bytes: 96 << 10,
            retain_bytes: 48 << 10,
            cache_bytes: 24 << 10,
            message_bytes: 600,
            injected_fault: fault,
            ..CoreConfig::new(self.id, rng.random())
        };
        let journal = JournalConfig { segment_bytes: SEGMENT_BYTES, reserve_bytes: 0, in_background: false };
        let disk = Arc::new(self.disk.clone());
        let (core, journal) = recover::open(disk, journal, self.rows.clone(), config, groups, &self.voters)?;
        self.running = Some(Running {
            core,
            writer: Writer::new(journal),
            jobs: VecDeque::new(),
            is_write_due: false,
            is_maintenance_due: false,
        });
        Ok(())
    }

    /// Simulates a power loss.
    pub fn power_loss(&mut self, rng: &mut ChaCha8Rng) {
        self.running = None;
        self.disk.power_loss(rng);
        if rng.random_bool(0.5) {
            self.rows.simulate_power_loss();
        }
    }

    /// Performs one group commit. Returns whether more writes are pending.
    pub fn write(&mut self) -> Result<bool, Error> {
        let Some(running) = &mut self.running else { return Ok(false) };
        running.is_write_due = false;
        let is_full = running.writer.journal.is_full();
        if running.writer.is_idle() {
            running.writer.journal.write_sync_marker()?;
            running.core.take(Input::Full(is_full))?;
            return Ok(false);
        }
        match running.writer.commit() {
            Ok(durable) => running.core.take(Input::Written(durable.tokens))?,
            Err(Error::Full { .. }) => {
                running.core.take(Input::Full(true))?;
                return Ok(true);
            }
            Err(error) => return Err(error),
        }
        running.core.take(Input::Full(is_full))?;
        Ok(!running.writer.is_idle())
    }

    /// Performs one group commit, unless the replica has restarted since the write was scheduled.
    pub fn write_if(&mut self, life: u64) -> Result<bool, Error> {
        if self.run_number == life { self.write() } else { Ok(false) }
    }

    /// Runs one maintenance job, unless the replica has restarted since the job was scheduled.
    pub fn maintain_if(&mut self, life: u64) -> Result<bool, Error> {
        if self.run_number == life { self.maintain() } else { Ok(false) }
    }

    /// Runs one maintenance job. Returns `true` if the disk is full and the job must be retried.
    pub fn maintain(&mut self) -> Result<bool, Error> {
        let Some(running) = &mut self.running else { return Ok(false) };
        running.is_maintenance_due = false;
        let Some(job) = running.jobs.front() else { return Ok(false) };
        let catalog = running.core.catalog().clone();
        let segments = running.writer.journal.segments();
        match maintenance::run(job, &catalog, &segments, &mut running.writer.journal) {
            Ok(kept) => {
                running.jobs.pop_front();
                running.core.take(Input::MaintenanceDone(Box::new(kept)))?;
                Ok(false)
            }
            Err(Error::Full { .. }) => {
                running.core.take(Input::Full(true))?;
                Ok(true)
            }
            Err(error) => Err(error),
        }
    }

    /// Collects the core's outputs. Queues the writes and maintenance jobs, and returns the other outputs.
    pub fn work(&mut self) -> Result<Vec<Output>, Error> {
        let Some(running) = &mut self.running else { return Ok(vec![]) };
        let mut others = vec![];
        for output in running.core.work()? {
            match output {
                Output::Write(frames, marks) => running.writer.push(frames, Waiter::Core(marks)),
                Output::Maintain(job) => running.jobs.push_back(job),
                other => others.push(other),
            }
        }
        Ok(others)
    }
}
