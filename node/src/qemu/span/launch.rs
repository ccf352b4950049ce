//! Writes the files of a span to a scratch directory, and starts the QEMU that replays it.

use super::QemuSpan;
use super::holds::Holds;
use super::power_on::InitialPage;
use crate::qemu::install::builds::{QemuBuild, recorded_dialect};
use crate::qemu::process::device_log::logs_devices;
use crate::qemu::process::host_access::check_semihosting;
use crate::qemu::process::ring::TapMode;
use crate::qemu::process::sandbox::SandboxPolicy;
use crate::qemu::process::scratch::Scratch;
use crate::qemu::process::{Launch, Process};
use crate::qemu::shared_folder::join_next;
use crate::qemu::snapshot::{Restore, Root, VM_STATE};
use anyhow::{Context, Result, ensure};
use heddle_inspect::error::BrokenSnapshot;
use heddle_proto::qemu::RoleSource;
use heddle_qemu::adaptation::Adaptation;
use heddle_qemu::capabilities::SANDBOX;
use heddle_qemu::feed::{Feed, header, is_output, with_second_reset};
use heddle_qemu::log::{self, HEADER_BYTES};
use heddle_qemu::recorded;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Stdio;

/// The size of the log prefix that QEMU may read before it loads a snapshot. The prefix covers machine
/// startup and one event of read-ahead.
const PROLOGUE_BYTES: usize = 4096;
/// The name of the file of initial pages, and the size of a RAM block's name in it.
const INITIAL_RAM: &str = "initial-ram";
const BLOCK_NAME_BYTES: usize = 256;

/// The options for starting a replay.
#[derive(Clone, Copy, Default)]
pub struct RunOptions {
    /// Whether to pin QEMU to one core.
    pub is_pinned: bool,
    /// Whether QEMU starts with the guest paused.
    pub is_stopped: bool,
}

/// A running replay.
pub struct RunningReplay {
    /// The QEMU process.
    pub process: Process,
    /// QEMU's scratch directory.
    pub scratch: Scratch,
    /// The log that QEMU is replaying.
    pub feed: Feed,
    /// The file that receives the guest's console output.
    pub(crate) console: File,
    holds: Holds,
}

impl RunningReplay {
    /// Lists the holds and pins of the next part of a growing feed. Call this before QEMU gets that part's bytes.
    pub(crate) fn announce(&mut self, feed: &Feed) -> Result<()> {
        self.process.ring.add_pins(feed.pins());
        self.process.ring.set_holds_listed(self.holds.add(feed.vcpu_only())?)
    }
}

impl QemuSpan {
    /// Writes the span's files to a scratch directory and starts QEMU there. This call blocks, so it must not
    /// run on an async thread.
    pub fn start(&self, build: &QemuBuild, run: RunOptions) -> Result<RunningReplay> {
        self.launch(build, run, TapMode::Replay, self.feed(build)?)
    }

    /// Like [`QemuSpan::start`], but QEMU waits for the caller to feed it the log, starting with the header.
    pub(crate) fn start_following(&self, build: &QemuBuild) -> Result<RunningReplay> {
        ensure!(
            build.is_tapped,
            "{} does not load Heddle's tap library, so it cannot wait for its log",
            build.name
        );
        self.launch(
            build,
            RunOptions { is_pinned: true, is_stopped: false },
            TapMode::Follow,
            Feed::default(),
        )
    }

    fn launch(&self, build: &QemuBuild, run: RunOptions, mode: TapMode, feed: Feed) -> Result<RunningReplay> {
        let mut spec = self.spec()?.clone();
        let adaptation = self.adaptation(build);
        if let Some(adaptation) = adaptation {
            adaptation.check(&spec.arguments, &self.events)?;
            spec.arguments = Adaptation::arguments(&spec);
        }
        spec.arguments.splice(..0, build.borrowed_options(&self.manifest));
        let spec = &spec;
        check_semihosting(&spec.arguments, &build.arch, build.is_tapped)?;
        let mut source = self.blocks.clone();
        let reset = self.power_on.as_ref().map(|power_on| &power_on.states);
        let start = self.start.as_ref().map(|root| Restore { root, source: &mut source, adaptation, reset });
        let mut scratch = Scratch::for_replay(spec, &self.contents, start, build.is_tapped)?;
        if build.is_uploaded {
            scratch.copy_shared_images()?;
        }
        if build.is_wrapped() {
            scratch.link_firmware(&self.contents.firmware)?;
        }
        let log = scratch.path().join("log");
        self.write_log(build, &log, &feed)?;
        let holds_path = scratch.path().join("holds");
        let holds = Holds::create(&holds_path, feed.vcpu_only(), !run.is_stopped)?;
        if mode == TapMode::Follow {
            holds.reserve()?;
        }
        // The other ports of a multiplexed console open this file too.
        let console = File::options().create(true).append(true).open(scratch.path().join("console"));
        let console = console.context("cannot create the console's file")?;
        let plugin = self.plugin.as_ref().map(|plugin| plugin.install(scratch.path())).transpose()?;
        let mut environment = vec![];
        if adaptation.is_some_and(|adaptation| adaptation.has_surplus_checkpoints()) {
            environment.push(("HEDDLE_TAP_SKIPS_TIMERS", "1".into()));
        }
        if !self.initial_pages().is_empty() {
            write_initial_ram(&scratch.path().join(INITIAL_RAM), self.initial_pages())?;
            environment.push(("HEDDLE_TAP_INITIAL_RAM", INITIAL_RAM.into()));
        }
        let process = Process::start(Launch {
            program: &build.program,
            arguments: [recorded::isolated(scratch.arguments(spec)?), plugin.unwrap_or_default()].concat(),
            environment,
            icount: &spec.icount,
            mode,
            log,
            snapshot: self.start.as_ref().map(|_| VM_STATE),
            loads_vm_state: self.start.is_none() && spec.state.is_some(),
            vm_state: scratch.vm_state(),
            scratch: scratch.path(),
            ring: scratch.path().join("ring"),
            dialect: build.dialect()?,
            has_sandbox_option: build.capabilities().has_option(SANDBOX),
            is_wrapped: build.is_wrapped(),
            memory_bytes: spec.memory_bytes,
            stdin: Stdio::piped(),
            stdout: Stdio::from(console.try_clone().context("cannot open the console's file")?),
            stderr: None,
            is_pinned: run.is_pinned,
            is_stopped: run.is_stopped,
            holds: Some(holds_path),
            pins: if spec.roles == RoleSource::Tap { feed.pins() } else { &[] },
            sandbox: Some(SandboxPolicy {
                readable: build.readable.iter().cloned().chain(scratch.shared_images()).collect(),
                writable: vec![],
                scratch: scratch.path().to_path_buf(),
                has_own_files: build.is_uploaded,
            }),
            is_tapped: build.is_tapped,
            logs_devices: logs_devices(spec),
            is_monitor_on_stdin: false,
            running_cpu: self.first_cpu(),
            drops_packets_at: self.drops_packets_at(),
            disks: scratch.disk_server.as_ref(),
        })?;
        if self.start.as_ref().is_some_and(|root| !root.omitted.is_empty())
            && !process.ring.restores_omitted_parts()?
        {
            return Err(BrokenSnapshot("this QEMU cannot restore the RISC-V timer".into()).into());
        }
        if self.start.as_ref().is_some_and(Root::has_waiting_packets) && !process.ring.keeps_packets()? {
            return Err(BrokenSnapshot("this QEMU cannot restore the waiting network packets".into()).into());
        }
        Ok(RunningReplay { process, scratch, feed, console, holds })
    }

    fn write_log(&self, build: &QemuBuild, path: &Path, feed: &Feed) -> Result<()> {
        let context = || format!("cannot write {}", path.display());
        let file = File::create(path).with_context(context)?;
        let dialect =
            if self.adaptation(build).is_some() { build.dialect()? } else { recorded_dialect(self.spec()?)? };
        file.write_all_at(&header(dialect), 0).with_context(context)?;
        let prologue = self.prologue(build)?;
        let before = feed.offset().saturating_sub(HEADER_BYTES).min(prologue.len() as u64);
        file.write_all_at(&prologue[..before as usize], HEADER_BYTES).with_context(context)?;
        let mut pieces = feed.pieces().into();
        let mut offset = feed.offset();
        while offset < feed.next_offset() {
            let bytes = join_next(&mut pieces, &self.blocks)?;
            file.write_all_at(&bytes, offset).with_context(context)?;
            offset += bytes.len() as u64;
        }
        Ok(())
    }

    /// Encodes the first events of the recording as the log prefix that QEMU reads before it loads a snapshot.
    fn prologue(&self, build: &QemuBuild) -> Result<Vec<u8>> {
        let mut events =
            with_second_reset(&self.first_events[self.omitted_events(build, &self.first_events)..]);
        events.retain(|event| !is_output(event));
        let mut bytes = vec![];
        log::encode(&mut bytes, &mut 0, &events)?;
        bytes.truncate(PROLOGUE_BYTES);
        Ok(bytes)
    }
}

/// Writes the file that `tap/initial_ram.rs` reads.
fn write_initial_ram(path: &Path, pages: &[InitialPage]) -> Result<()> {
    let mut records = vec![];
    for page in pages {
        let end = records.len() + BLOCK_NAME_BYTES;
        records.extend(page.block.bytes().take(BLOCK_NAME_BYTES - 1));
        records.resize(end, 0);
        records.extend(page.offset.to_ne_bytes());
        records.extend(&page.bytes);
    }
    std::fs::write(path, records).with_context(|| format!("cannot write {}", path.display()))
}
