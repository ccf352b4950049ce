//! Checks a QEMU command line and the files that it names, before the guest runs or anything is stored.

use crate::control::chaos;
use crate::error::Unsupported;
use crate::files::input_file;
use crate::qemu::doctor::SEVERAL_CPUS;
use crate::qemu::doctor::first_use::{admit, ensure_works};
use crate::qemu::doctor::results::ensure_supported;
use crate::qemu::install::builds::QemuBuild;
use crate::qemu::install::firmware::{SearchPath, is_multiboot};
use crate::qemu::install::topology;
use crate::qemu::process::device_log::{NO_FUNCTIONS, cannot_drive, driven_devices};
use crate::qemu::process::host_access::check_semihosting;
use crate::qemu::record::chardev::EarlySockets;
use crate::qemu::record::flatten::flatten;
use crate::qemu::record::image_format::ensure_raw_or_qcow2;
use crate::qemu::record::initial_state;
use crate::qemu::record::source_locks::SourceLocks;
use crate::qemu::self_test::SelfTest;
use anyhow::{Context, Result, bail, ensure};
use heddle_link::clock::unix_ms;
use heddle_link::temporary::Temporary;
use heddle_proto::manifest::{HARTS_MAX, Sleep};
use heddle_proto::qemu::cpu_count;
use heddle_qemu::command::{
    self, Cpus, HostArgument, Plan, PlanMode, Refusals, Refused, SKIPS_IDLE_TIME, StateSource, Target,
    has_network, skips_idle_time, validity,
};
use std::io::ErrorKind;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

/// A parsed and validated command line, together with the QEMU build that it runs.
pub struct Planned {
    /// The QEMU build.
    pub build: QemuBuild,
    /// The parsed command line.
    pub plan: Plan,
    /// The temporary directory that holds any flattened disks and the extracted initial state.
    pub temp_dir: Option<Temporary>,
    /// The locks on the images and backing files from which disks were flattened.
    pub locks: SourceLocks,
    /// The sockets on which a stand-in listens if the preparation of the recording takes long.
    pub early_sockets: EarlySockets,
}

impl Planned {
    /// Turns on chaos scheduling, which also varies the guest's speed.
    pub fn add_chaos(&mut self, seed: u64) {
        self.plan.chaos_seed = Some(seed);
        chaos::vary_qemu_speed(&mut self.plan, seed, self.build.capabilities(), self.build.is_tapped);
    }
}

/// The error for a file, disk image or shared folder on the command line that does not exist.
#[derive(Debug, thiserror::Error)]
#[error("cannot read {}: {reason}", path.display())]
pub struct MissingFile {
    /// The path as the command line gives it.
    pub path: PathBuf,
    reason: std::io::Error,
}

/// Marks the error for a command line that plain QEMU is certain to reject too.
#[derive(Debug, thiserror::Error)]
#[error("QEMU rejects this command line")]
pub struct RejectedByQemu;

/// The user's choices for a recording that are not on QEMU's command line.
#[derive(Clone, Copy, Debug, Default)]
pub struct PlanOptions {
    /// Whether to allow a QEMU that does not load the tap, whose thread roles must be inferred from the log.
    pub infers_roles: bool,
    /// How to handle options that cannot be recorded as given.
    pub mode: PlanMode,
    /// The number of CPUs with which to record.
    pub cpus: Cpus,
    /// The treatment of idle time, or `None` to follow `-icount sleep=`.
    pub sleep: Option<Sleep>,
}

/// Parses and validates a QEMU command line, before the guest runs or anything is stored.
pub fn plan(command: &[String], options: PlanOptions) -> Result<Planned> {
    let plan_mode = options.mode;
    let (program, arguments) = command.split_first().context("the command line is empty")?;
    let build = QemuBuild::probe(Path::new(program))?;
    ensure_supported(&build, "record")?;
    ensure!(
        build.is_tapped || options.infers_roles,
        "{} does not load Heddle's tap library, so its thread roles cannot be observed; for a static, \
         musl or set-uid QEMU, pass --roles infer to infer them from the log",
        build.program.display()
    );
    admit(&build)?;
    let planned = plan_for_build(&build, arguments, options);
    // If QEMU rejects the number of CPUs too, a harness must get QEMU's own message.
    if planned.is_err()
        && plan_mode == PlanMode::StandIn
        && let Ok(reduced) =
            plan_for_build(&build, arguments, PlanOptions { cpus: Cpus::AtMost(1), ..options })
    {
        check_omitted_options(&build, &reduced, arguments)?;
    }
    let mut plan = planned?;
    plan.choose_identifiers(rand::random);
    check_semihosting(&plan.arguments, &build.arch, build.is_tapped)?;
    for device in driven_devices(&plan.arguments) {
        ensure!(build.has_symbols, cannot_drive(device));
        ensure_works(&build, device)?;
    }
    warn_about_failed_checks(&build, &mut plan);
    if !build.wrapper_options.is_empty() {
        plan.warnings.push(format!(
            "{} adds `{}`, but Heddle does not store or protect the files that these options name, and a replay or an \
             --against candidate may lack some of them; put them on the command line instead",
            build.program.display(),
            build.wrapper_options.join(" ")
        ));
    }
    for dir in plan.shared_directories() {
        if let Err(reason) = std::fs::read_dir(&dir) {
            return Err(MissingFile { path: dir.into(), reason }.into());
        }
    }
    let is_x86 = matches!(build.arch.as_str(), "x86_64" | "i386");
    if is_x86 {
        plan.split_modules(Path::exists);
    }
    resolve_files(&build, &mut plan)?;
    for (number, path) in plan.files.iter().enumerate() {
        let placeholder = format!("{{file:{number}}}");
        input_file::validate(path)?;
        if plan
            .arguments
            .windows(2)
            .any(|pair| pair == ["-kernel", &placeholder] || pair == ["-bios", &placeholder])
        {
            input_file::validate_program(path)?;
            if is_x86 && plan.arguments.contains(&"-initrd".into()) && is_multiboot(path) {
                plan.notes
                    .push("-initrd: the guest sees names such as file1 instead of its modules' paths".into());
            }
        }
    }
    plan.disks.iter().try_for_each(ensure_raw_or_qcow2)?;
    plan.shared_image = find_shared_image(&plan);
    if let Some(path) = plan.shared_image.as_ref().filter(|_| plan_mode != PlanMode::StandIn) {
        plan.warnings.push(format!("two drives use {}, but neither sees the other's writes", path.display()));
    }
    if plan_mode == PlanMode::StandIn {
        check_omitted_options(&build, &plan, arguments)?;
    }
    let early_sockets =
        EarlySockets::start(if plan_mode == PlanMode::StandIn { &plan.channels } else { &[] });
    let state = initial_state::load(&plan, plan_mode)?;
    let snapshot = plan.start_state.as_ref().and_then(|begin| match begin {
        StateSource::Snapshot(name) => Some(name.clone()),
        StateSource::File(_) | StateSource::Command(_) => None,
    });
    let (mut made, locks) = flatten(&mut plan, snapshot.as_deref())?;
    if let Some(state) = state {
        let dir = match &mut made {
            Some(dir) => dir,
            None => made.insert(
                Temporary::new("heddle-state-")
                    .context("cannot create a directory for the initial VM state")?,
            ),
        };
        let path = dir.path().join("state");
        std::fs::write(&path, state).with_context(|| format!("cannot write {}", path.display()))?;
        plan.start_state = Some(StateSource::File(path));
    }
    Ok(Planned { build, plan, temp_dir: made, locks, early_sockets })
}

/// Warns if the guest needs a feature that has failed in `heddle doctor`, or fails on a release with which Heddle has not been
/// tried. The recorder has its own warnings for a QEMU whose functions the tap cannot call.
fn warn_about_failed_checks(build: &QemuBuild, plan: &mut Plan) {
    let must_try = build.has_symbols && !build.capabilities().is_tested();
    let needed =
        [("input", true), ("disk", !plan.disks.is_empty()), ("network", has_network(&plan.arguments))];
    for (check, _) in needed.into_iter().filter(|(_, is_needed)| *is_needed) {
        let result = if must_try { ensure_works(build, check) } else { ensure_supported(build, check) };
        if let Err(reason) = result {
            plan.warnings.push(format!("the recording may not replay, because {reason}"));
        }
    }
}

/// Plans a command line. Falls back to real idle time if the build cannot skip it.
fn plan_for_build(build: &QemuBuild, arguments: &[String], options: PlanOptions) -> Result<Plan> {
    let PlanOptions { mode, cpus, sleep, .. } = options;
    let target = Target { mode, cpus, sleep, unix_seconds: (unix_ms() / 1000) as i64, ..build.target() };
    let mut plan = command::plan(arguments, target)?;
    if mode != PlanMode::ExistingLog && !plan.arguments.iter().any(|argument| argument == "-smp") {
        add_cpus_of_board(build, &mut plan, cpus)?;
    }
    let count = cpu_count(&plan.arguments);
    if count > 1
        && let Err(reason) = ensure_several_cpus(build)
    {
        let reason = format!("{reason}; pass --smp=1 to record one CPU");
        bail!(Refusals::from(Refused { option: format!("-smp {count}"), reason }));
    }
    if skips_idle_time(&plan.icount) && !build.has_symbols {
        if mode == PlanMode::Strict {
            bail!(Refusals::from(Refused { option: "sleep=off".into(), reason: NO_FUNCTIONS.into() }));
        }
        plan.icount = plan.icount.replace(SKIPS_IDLE_TIME, "");
        plan.warnings.push(format!("idle time passes in real time, because {NO_FUNCTIONS}"));
    }
    Ok(plan)
}

/// Adds `-smp` to a plan without one, if its board has several CPUs by default. The tap learns their number from that option.
fn add_cpus_of_board(build: &QemuBuild, plan: &mut Plan, cpus: Cpus) -> Result<()> {
    let Some(wanted @ 2..) = topology::default_cpus(build, plan) else { return Ok(()) };
    let count = cpus.count(wanted);
    ensure!(count <= HARTS_MAX, "this board has {count} CPUs, but heddle records at most {HARTS_MAX}");
    if let Some(choice) = cpus.option().filter(|_| count < wanted) {
        plan.notes.push(format!("the board has {count} of its {wanted} CPUs, because of {choice}"));
    }
    plan.arguments.extend(["-smp".into(), count.to_string()]);
    Ok(())
}

/// Returns a writable image that another drive uses too, under any name.
fn find_shared_image(plan: &Plan) -> Option<PathBuf> {
    let identity = |path: &Path| {
        // Any number of drives can use `/dev/null`.
        let file = path.metadata().ok().filter(|file| !file.file_type().is_char_device())?;
        Some((file.dev(), file.ino()))
    };
    let all = Vec::from_iter(plan.disks.iter().filter_map(|disk| identity(&disk.path)));
    let is_shared = |own| all.iter().filter(|other| **other == own).count() > 1;
    plan.writable_images
        .iter()
        .map(|image| &image.path)
        .find(|path| identity(path).is_some_and(is_shared))
        .cloned()
}

fn ensure_several_cpus(build: &QemuBuild) -> Result<(), Unsupported> {
    if SelfTest::with_two_cpus(&build.arch).is_none() {
        return Err(Unsupported("heddle records several CPUs only for x86_64, Arm and RISC-V".into()));
    }
    if !build.has_symbols {
        return Err(Unsupported(NO_FUNCTIONS.into()));
    }
    ensure_works(build, SEVERAL_CPUS)
}

/// Fails if plain QEMU would reject an option that the recording QEMU does not get. The planner has already checked
/// everything that needs no I/O.
fn check_omitted_options(build: &QemuBuild, plan: &Plan, arguments: &[String]) -> Result<()> {
    for path in validity::omitted_paths(arguments) {
        ensure!(path.exists(), RejectedByQemu);
    }
    initial_state::ensure_snapshot_in_writable_images(plan).context(RejectedByQemu)?;
    ensure!(
        topology::is_allowed(build, &plan.machine, &validity::omitted_topology(arguments))?,
        RejectedByQemu
    );
    Ok(())
}

/// Finds the files of `plan` where QEMU would find them. Fails with [`MissingFile`] if one does not exist.
fn resolve_files(build: &QemuBuild, plan: &mut Plan) -> Result<()> {
    // QEMU looks for firmware in its working directory first, but Heddle runs it in a scratch directory.
    if let Some(dir) = std::env::current_dir().ok().and_then(|dir| dir.into_os_string().into_string().ok()) {
        plan.live.insert(0, HostArgument::Append("L".into(), dir));
    }
    for number in 0..plan.files.len() {
        let path = &plan.files[number];
        if !path.exists()
            && is_firmware(&plan.arguments, number)
            && let Some(found) = SearchPath::new(build, plan)?.find(path)
        {
            plan.files[number] = found;
        }
    }
    // The path of a `fat:` disk names a directory, in a syntax of its own.
    let disks =
        plan.disks.iter().map(|disk| &disk.path).filter(|path| !path.to_string_lossy().starts_with("fat:"));
    for path in plan.files.iter().chain(disks) {
        if let Err(reason) = path.metadata()
            && reason.kind() == ErrorKind::NotFound
        {
            return Err(MissingFile { path: path.clone(), reason }.into());
        }
    }
    Ok(())
}

/// Returns whether QEMU searches its firmware directories for the file with this number.
fn is_firmware(arguments: &[String], number: usize) -> bool {
    let placeholder = format!("{{file:{number}}}");
    arguments.windows(2).any(|pair| match pair[0].as_str() {
        "-bios" | "-dtb" | "-option-rom" => pair[1].contains(&placeholder),
        _ => ["romfile", "firmware", "dtb", "splash"]
            .iter()
            .any(|key| pair[1].contains(&format!("{key}={placeholder}"))),
    })
}
