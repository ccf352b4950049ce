//! `heddle doctor`: tests which features work with each QEMU build on this machine, and whether the JIT is
//! available.

use crate::args::{Doctor, Format};
use crate::exit::{INCOMPATIBLE, NOTHING, OK, coded};
use crate::local::serve::find_qemu_builds;
use crate::output;
use anyhow::Result;
use heddle_node::builtin::execution::is_jit_disabled;
use heddle_node::qemu::doctor::results::save_results;
use heddle_node::qemu::doctor::{has_guest, run_checks};
use heddle_node::qemu::install::builds::QemuBuild;
use heddle_node::qemu::process::sandbox;
use heddle_proto::qemu::build_of_package;
use heddle_qemu::capabilities::SANDBOX;
use heddle_replay_engine::Build;
use heddle_replay_engine::machine::Execution;
use serde::Serialize;

/// The result of one check of one emulator build.
#[derive(Serialize)]
struct CheckView {
    build: String,
    /// The name of the check, or `all` if the build could not be tested.
    check: String,
    state: State,
    /// The duration of a check that passed, or the reason why it did not pass and a remedy.
    text: String,
}

#[derive(Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
enum State {
    Ok,
    /// The check failed, so the feature is disabled for this build.
    Off,
    Untested,
    /// An optional feature is unavailable, which does not count as a failure.
    Missing,
}

/// Tests every QEMU build. Exits with code 6 if any check fails, or if a named program cannot be used.
pub async fn run(command: Doctor, format: Format) -> Result<u8> {
    let jit = command.qemu.is_empty().then(check_jit);
    if let Some(jit) = &jit
        && !output::is_machine_readable(format)
    {
        output::line(jit.build.clone())?;
        print_check(jit)?;
    }
    let mut builds = find_qemu_builds(&command.qemu).await;
    // A named program is listed a second time, as a candidate.
    builds.retain(|build| build_of_package(&build.name).is_none());
    if builds.is_empty() {
        if let Some(jit) = jit
            && output::is_machine_readable(format)
        {
            output::value(format, &[jit])?;
        }
        return Err(coded(NOTHING, "no QEMU was found; on Debian: apt install qemu-system"));
    }
    let has_unusable_program = builds.len() < command.qemu.len();
    let sandbox_gaps = sandbox::missing_features().join("; ");
    let mut all = vec![];
    for build in builds {
        let checks = check(&build).await?;
        if !output::is_machine_readable(format) {
            print_build(&build, &checks, &sandbox_gaps)?;
        }
        all.extend(checks);
    }
    all.extend(jit);
    if output::is_machine_readable(format) {
        output::value(format, &all)?;
    }
    Ok(if has_unusable_program || all.iter().any(|check| check.state == State::Off) {
        INCOMPATIBLE
    } else {
        OK
    })
}

/// Checks whether the built-in machine uses its JIT on this host.
fn check_jit() -> CheckView {
    let (state, text) = match Execution::check_jit() {
        Err(error) => (State::Missing, format!("{error}; guests run on the slower interpreter")),
        Ok(()) if is_jit_disabled() => (State::Missing, "disabled by --interpret or HEDDLE_INTERPRET".into()),
        Ok(()) => (State::Ok, "guest code is compiled to native code".into()),
    };
    CheckView { build: Build::default().to_string(), check: "jit".into(), state, text }
}

/// Runs the self-tests of `build`, and saves the results for later commands.
async fn check(build: &QemuBuild) -> Result<Vec<CheckView>> {
    let view = |check, state, text| CheckView { build: build.name.clone(), check, state, text };
    if !has_guest(&build.arch) {
        save_results(&build.name, &[])?;
        let text = format!("there is no self-test guest for {}", build.arch);
        return Ok(vec![view("all".into(), State::Untested, text)]);
    }
    let tested = build.clone();
    let checks = tokio::task::spawn_blocking(move || run_checks(&tested)).await?;
    save_results(&build.name, &checks)?;
    let views = checks.iter().map(|check| match &check.result {
        Ok(time) => view(check.name.to_string(), State::Ok, format!("{:.2} s", time.as_secs_f64())),
        Err(reason) if check.is_inconclusive => {
            view(check.name.to_string(), State::Untested, reason.to_string())
        }
        Err(reason) => {
            let state = if check.is_optional { State::Missing } else { State::Off };
            let has_remedy = reason.contains("--enable-");
            let text = if has_remedy { reason.clone() } else { format!("{reason}; {}", check.remedy) };
            view(check.name.to_string(), state, text.replace('\n', " "))
        }
    });
    Ok(views.collect())
}

fn print_check(CheckView { check, state, text, .. }: &CheckView) -> Result<()> {
    output::line(match state {
        State::Ok => format!("  {check:<9} ok   {text}"),
        State::Off => format!("  {check:<9} off  {text}"),
        State::Untested => format!("  untested       {text}"),
        State::Missing => format!("  {check:<9} missing {text}"),
    })
}

/// Prints the checks of one build. `sandbox_gaps` lists the sandbox features that the kernel lacks.
fn print_build(build: &QemuBuild, checks: &[CheckView], sandbox_gaps: &str) -> Result<()> {
    output::line(format!("{}  {}", build.name, build.binary.display()))?;
    checks.iter().try_for_each(print_check)?;
    // A missing sandbox does not count as a failed check, because replays also run without it.
    output::line(match sandbox_gaps {
        "" if !build.capabilities().has_option(SANDBOX) => {
            "  sandbox   ok   replays cannot access this machine's files or network; QEMU adds its own filter if it is \
             configured with --enable-seccomp".into()
        }
        "" => "  sandbox   ok   replays cannot access this machine's files or network".into(),
        gaps => format!("  sandbox   missing this kernel cannot isolate replays: {gaps}"),
    })
}
