//! Tests what a QEMU build can do, with small guests that take a few seconds. Some builds hang where others work.
//!
//! `heddle doctor` runs all checks. A single check also runs when a build first needs it (`doctor/first_use.rs`).

pub mod first_use;
mod recording;
pub mod results;

use crate::error::Inconclusive;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::observe::observe;
use crate::qemu::self_test::SelfTest;
use anyhow::{Context, Result, anyhow, ensure};
use heddle_inspect::SYMBOLS_REMEDY;
use heddle_observe::hits::{AccessFilter, RawHit, Window};
use heddle_observe::job::{Goal, Job};
use heddle_qemu::tap_record::TapRecord;
use recording::{CannotStart, TestRecording, control, record, verify};
use std::io::Read;
use std::time::{Duration, Instant};

/// The name of the check of a guest with two CPUs.
pub const SEVERAL_CPUS: &str = "smp";

const NOT_STARTED: &str = "if QEMU needs options such as -L, check a wrapper script that adds them";
const ANOTHER_BUILD: &str = "use another build of QEMU";

/// The name of each check, whether every build must pass it, and the remedy for a failure.
const CHECKS: [(&str, bool, &str); 12] = [
    ("record", true, ANOTHER_BUILD),
    ("replay", true, ANOTHER_BUILD),
    ("restore", true, "replays start at power-on; for parallel replays, use another build of QEMU"),
    (SEVERAL_CPUS, false, SYMBOLS_REMEDY),
    ("9p", false, "QEMU needs --enable-virtfs, and symbols or --enable-modules"),
    ("nvme", false, "QEMU needs the device nvme, and symbols or --enable-modules"),
    ("input", true, ANOTHER_BUILD),
    ("disk", true, ANOTHER_BUILD),
    ("network", false, "QEMU needs --enable-slirp, and symbols or --enable-modules"),
    ("reset", false, SYMBOLS_REMEDY),
    ("roles", false, SYMBOLS_REMEDY),
    ("queries", false, "QEMU needs --enable-plugins, and symbols or --enable-modules"),
];

/// The result of one check.
#[derive(Clone, Debug)]
pub struct Check {
    /// The name of the check. `record` includes saving snapshots.
    pub name: &'static str,
    /// The duration of the check, or the reason why it failed.
    pub result: Result<Duration, String>,
    /// Whether a failure only means that the build lacks a feature.
    pub is_optional: bool,
    /// What a user can do about a failure.
    pub remedy: &'static str,
    /// Whether the check failed only because of the host, for example under load. It then says nothing about the
    /// build.
    pub is_inconclusive: bool,
    /// Whether QEMU has refused the simplest guest. It may still run the user's, with another board or other firmware.
    pub has_no_guest: bool,
}

/// Returns whether there is a self-test guest for `arch`. Builds for other architectures cannot be tested.
pub fn has_guest(arch: &str) -> bool {
    SelfTest::for_arch(arch).is_some()
}

/// Runs the checks that exist for the build's architecture, and returns their results. Stops if the build cannot record or
/// replay.
pub fn run_checks(build: &QemuBuild) -> Vec<Check> {
    let mut examination = Examination::new(build);
    let mut checks = vec![];
    for (name, is_required, remedy) in CHECKS {
        let start_time = Instant::now();
        let Some(result) = examination.run(name) else { continue };
        let is_fundamental = ["record", "replay"].contains(&name);
        let is_refused = result.as_ref().is_err_and(|error| error.is::<CannotStart>());
        let lacks_device = !is_fundamental && is_refused;
        let has_no_guest = is_fundamental && is_refused;
        let is_last = is_fundamental && result.is_err();
        checks.push(Check {
            name,
            is_optional: !is_required || lacks_device,
            remedy: if has_no_guest { NOT_STARTED } else { remedy },
            has_no_guest,
            is_inconclusive: result.as_ref().is_err_and(|error| error.is::<Inconclusive>()),
            result: result.map(|()| start_time.elapsed()).map_err(|error| format!("{error:#}")),
        });
        if is_last {
            break;
        }
    }
    checks
}

/// Runs checks on one build. Several of them share a recording.
struct Examination<'a> {
    build: &'a QemuBuild,
    basic: Option<TestRecording>,
    /// Whether the check `restore` has passed.
    restores: bool,
}

impl<'a> Examination<'a> {
    fn new(build: &'a QemuBuild) -> Examination<'a> {
        Examination { build, basic: None, restores: false }
    }

    /// Runs the check `name`. Returns `None` if there is no guest for it on this architecture.
    fn run(&mut self, name: &str) -> Option<Result<()>> {
        let build = self.build;
        let guest = match name {
            "record" | "replay" | "restore" | "roles" => SelfTest::for_arch(&build.arch),
            SEVERAL_CPUS => SelfTest::with_two_cpus(&build.arch),
            _ => SelfTest::for_feature(&build.arch, name, &std::env::temp_dir()),
        };
        Some(self.check(name, guest?))
    }

    fn check(&mut self, name: &str, guest: SelfTest) -> Result<()> {
        let build = self.build;
        match name {
            "record" => self.basic(guest).map(drop),
            "replay" => verify(&self.basic(guest)?.span, build).map(drop),
            "restore" => {
                restore(self.basic(guest)?, build)?;
                self.restores = true;
                Ok(())
            }
            "roles" => {
                let verdict = verify(&self.basic(guest)?.span, build)?;
                ensure!(!verdict.are_roles_only_checked(), "thread roles are only checked, not enforced");
                Ok(())
            }
            "queries" => find_store(guest, build),
            _ => {
                let recorded = record(build, guest)?;
                verify(&recorded.span, build)?;
                let is_reset = |body| matches!(TapRecord::from_event(body), Some((TapRecord::Reset, _)));
                match name {
                    SEVERAL_CPUS if self.restores => restore(&recorded, build)?,
                    "network" => ensure!(recorded.keeps_packets, "each pause drops the waiting packets"),
                    "reset" => ensure!(
                        recorded.span.events.iter().any(|event| is_reset(&event.body)),
                        "the log does not say when the machine is reset, so a guest that resets may not replay"
                    ),
                    _ => {}
                }
                Ok(())
            }
        }
    }

    fn basic(&mut self, guest: SelfTest) -> Result<&TestRecording> {
        let recorded = self.basic.take().map_or_else(|| record(self.build, guest), Ok)?;
        Ok(self.basic.insert(recorded))
    }
}

fn restore(recorded: &TestRecording, build: &QemuBuild) -> Result<()> {
    let span =
        recorded.from_snapshot.as_ref().map_err(|reason| anyhow!("QEMU cannot save snapshots: {reason}"))?;
    verify(span, build).map(drop)
}

/// Searches a recording of `guest` for its one store to a known address.
fn find_store(guest: SelfTest, build: &QemuBuild) -> Result<()> {
    let (address, value) = guest.store.context("the self-test guest has no known store")?;
    let filter =
        AccessFilter { address, bytes: 4, clips: false, is_write: true, is_physical: true, value: None };
    let job = Job::new(Goal::Accesses(filter), Window::ALL);
    let (observed, _) = observe(record(build, guest)?.span, build, &job, None, &control())?;
    let mut bytes = vec![];
    observed.hits.context("the replay with Heddle's plugin has diverged")?.read_to_end(&mut bytes)?;
    let values = Vec::from_iter(bytes.as_chunks().0.iter().map(|hit| RawHit::decode(hit)?.value));
    ensure!(values == [Some(value)], "a search for the store of {value} found the values {values:?}");
    Ok(())
}
