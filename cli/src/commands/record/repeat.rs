//! `heddle record --repeat` on this machine: records one guest many times to catch a rare failure.
//!
//! Each run is a child process with the same command line, minus the options that control the repetition. The runs do
//! not use a [`GuestPlan`](heddle_proto::run::GuestPlan) as they do on a cluster, because a plan cannot express options
//! that refer to this machine, such as `--prompt`, `--netdev`, `--outbox`, or QEMU's monitors and forwarded ports.

use crate::args::{Format, Repeat};
use crate::cluster::Cluster;
use crate::console::read_piped_input;
use crate::exit::{DIVERGED, OK, UNEXPECTED, coded};
use crate::output::{self, counted};
use crate::progress::Progress;
use crate::recordings;
use anyhow::{Context, Result};
use heddle_coordinator_client::{Recording, new_job_id};
use heddle_proto::run::{Keep, failure_in};
use heddle_proto::v1;
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use std::ffi::OsString;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};
use tokio::task::JoinSet;

/// The key of the label that all recordings of one `--repeat` command share.
const SERIES: &str = "series";
/// The options that are removed from the command line of each run's child process, and whether each option
/// takes a value.
const REMOVED_OPTIONS: [(&str, bool); 9] = [
    ("--repeat", true),
    ("--until-fail", false),
    ("--jobs", true),
    ("--fail-on", true),
    ("--stall", true),
    ("--keep", true),
    ("--name", true),
    ("--output", true),
    ("-o", true),
];
/// The timeout for a silent guest when `--stall` is not given. It is long enough never to expire.
const NO_TIMEOUT: Duration = Duration::from_secs(u32::MAX as u64);
/// A guest that has printed a failure message is stopped once its console has been quiet for this long.
const QUIET_AFTER_FAILURE: Duration = Duration::from_secs(3);
/// How long a run may take to finish storing its recording after it was asked to stop.
const SEAL_TIMEOUT: Duration = Duration::from_secs(20);
/// The report of a failed run includes at least this many bytes from the end of the guest's console output.
const CONSOLE_TAIL_BYTES: usize = 4 << 10;
/// The number of old console bytes that are searched again, because a failure message can span two reads.
const SEARCH_OVERLAP_BYTES: usize = 256;

/// The outcome of one child process.
struct Run {
    /// The number of the run, counted from 1.
    number: u32,
    stderr: String,
    /// The reason why the run failed, or `None` if it passed.
    failure: Option<String>,
    /// The end of the guest's console output.
    console: Vec<u8>,
}

/// The outcome of all runs, as printed by `-o json`.
#[derive(Default, Serialize)]
struct Summary {
    runs: u32,
    failed: u32,
    failures: Vec<Failure>,
    /// The names of the recordings that were kept.
    kept: Vec<String>,
    seconds: f64,
}

/// A failed run, as printed by `-o json`.
#[derive(Serialize)]
struct Failure {
    recording: String,
    #[serde(rename = "why")]
    reason: String,
    console: String,
    #[serde(rename = "said")]
    stderr: String,
}

/// Records the guest repeatedly. Returns exit code 3 if any run failed.
pub async fn run(cluster: &Cluster, repeat: &Repeat, name: &str, format: Format) -> Result<u8> {
    let input: Arc<[u8]> = read_piped_input()?.into();
    let count = repeat.repeat.unwrap_or(1);
    let cpus = || std::thread::available_parallelism().map_or(1, usize::from);
    let concurrency = repeat.jobs.map_or_else(cpus, |jobs| jobs as usize);
    let keep = Keep::from_name(&repeat.keep).unwrap_or_default();
    let series = new_job_id("series");
    let (started, mut progress) = (Instant::now(), Progress::new("recording", u64::from(count)));
    let (mut running, mut spawned) = (JoinSet::new(), 0);
    let (mut summary, mut passing_kept) = (Summary::default(), 0);
    loop {
        while running.len() < concurrency && spawned < count && (summary.failed == 0 || !repeat.until_fail) {
            spawned += 1;
            let arguments = run_arguments(std::env::args_os().skip(1), name, spawned, &series);
            running.spawn(run_child(spawned, arguments, input.clone(), repeat.clone()));
        }
        let Some(run) = running.join_next().await else { break };
        let run = run??;
        summary.runs += 1;
        let name = format!("{name}-{}", run.number);
        let recording = find_recording(cluster, &series, &name).await?;
        if recording.is_none() && summary.runs == 1 {
            // The first run made no recording, so the command line is probably wrong and all other runs would
            // fail too.
            return Err(coded(UNEXPECTED, format!("{name}: {}", run.stderr.trim())));
        }
        match (run.failure, recording) {
            (None, Some(_)) if keep.keeps_passing_run(summary.failed, passing_kept) => {
                passing_kept += 1;
                summary.kept.push(name);
            }
            (None, Some(recording)) => {
                let context = || format!("cannot delete the passing run {name}");
                cluster.store.delete(recording.id()).await.with_context(context)?;
            }
            (failure, recording) => {
                let reason = failure.unwrap_or_else(|| "the run made no recording".into());
                if !output::is_machine_readable(format) {
                    eprintln!("{name}: {reason}");
                }
                summary.failed += 1;
                summary.kept.extend(recording.map(|_| name.clone()));
                let console = String::from_utf8_lossy(&run.console).into_owned();
                summary.failures.push(Failure {
                    recording: name,
                    reason,
                    console,
                    stderr: run.stderr.trim().into(),
                });
            }
        }
        progress
            .update(summary.runs.into(), &format!("{} of {count}, {} failed", summary.runs, summary.failed));
    }
    drop(progress);
    summary.seconds = started.elapsed().as_secs_f64();
    print(&summary, format)?;
    Ok(if summary.failed == 0 { OK } else { DIVERGED })
}

fn print(summary: &Summary, format: Format) -> Result<()> {
    if output::is_machine_readable(format) {
        return output::value(format, summary);
    }
    let Summary { runs, failed, failures, kept, seconds } = summary;
    let percent = f64::from(*failed) / f64::from((*runs).max(1)) * 100.0;
    output::line(format!("{failed} of {} failed ({percent:.2} %), {seconds:.1} s", counted(runs, "run")))?;
    if let Some(first) = failures.first() {
        output::line(format!("next: heddle replay {} --console; kept: {}", first.recording, kept.join(" ")))?;
    }
    Ok(())
}

/// Returns the arguments for run `number`: the arguments of this command without [`REMOVED_OPTIONS`], plus the run's
/// name and series label. If `--seed` is given, each run gets the next seed.
fn run_arguments(
    mut original: impl Iterator<Item = OsString>,
    name: &str,
    number: u32,
    series: &str,
) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = vec!["--output".into(), "table".into()];
    let mut qemu_command = vec![];
    while let Some(argument) = original.next() {
        let text = argument.to_str().unwrap_or_default();
        if text == "--" {
            qemu_command.push(argument);
            qemu_command.extend(original.by_ref());
            break;
        }
        let (flag, value) = split_option(text);
        if flag == "--seed" {
            let seed = value.map(OsString::from).or_else(|| original.next()).unwrap_or_default();
            let run_seed = seed.to_str().and_then(|seed| seed.parse::<u64>().ok());
            let run_seed = run_seed.map(|seed| seed.wrapping_add(u64::from(number) - 1).to_string());
            arguments.extend(["--seed".into(), run_seed.map_or(seed, OsString::from)]);
            continue;
        }
        match REMOVED_OPTIONS.iter().find(|(removed, _)| *removed == flag) {
            Some((_, true)) if value.is_none() => drop(original.next()),
            Some(_) => {}
            None => arguments.push(argument),
        }
    }
    arguments.extend(["--name".into(), format!("{name}-{number}").into()]);
    arguments.extend(["--label".into(), format!("{SERIES}={series}").into()]);
    arguments.extend(qemu_command);
    arguments
}

/// Splits an argument into a flag and its attached value, if any: `--output=json`, `-o=json` or `-ojson`.
fn split_option(argument: &str) -> (&str, Option<&str>) {
    if argument.starts_with("--") {
        return argument.split_once('=').map_or((argument, None), |(flag, value)| (flag, Some(value)));
    }
    match argument.split_at_checked(2) {
        Some((flag, value)) if !value.is_empty() && flag.starts_with('-') => {
            (flag, Some(value.strip_prefix('=').unwrap_or(value)))
        }
        _ => (argument, None),
    }
}

/// Returns the recording that a run made. The series label distinguishes it from other recordings with the same name.
async fn find_recording(cluster: &Cluster, series: &str, name: &str) -> Result<Option<Recording>> {
    let labels = [(SERIES.to_string(), series.to_string())].into();
    let request = v1::ListRequest { name: name.into(), labels, ..Default::default() };
    let is_in_series =
        |recording: &Recording| recording.manifest.labels.get(SERIES).is_some_and(|value| value == series);
    Ok(recordings::all(&cluster.store, request).await?.into_iter().find(is_in_series))
}

/// Records one run in a child process, and watches its console for failure messages and stalls.
async fn run_child(number: u32, arguments: Vec<OsString>, input: Arc<[u8]>, repeat: Repeat) -> Result<Run> {
    let mut command = Command::new("/proc/self/exe");
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child =
        command.kill_on_drop(true).spawn().with_context(|| format!("cannot start run {number}"))?;
    let mut stdin = child.stdin.take().expect("stdin is piped");
    let mut stdout = child.stdout.take().expect("stdout is piped");
    let mut stderr = child.stderr.take().expect("stderr is piped");
    // The write fails if the guest exits without reading all of its input, which is not an error.
    tokio::spawn(async move { stdin.write_all(&input).await });
    let stderr = tokio::spawn(async move {
        let mut text = vec![];
        stderr.read_to_end(&mut text).await.map(|_| text)
    });
    let stall = repeat.stall.map_or(NO_TIMEOUT, |seconds| Duration::from_secs(seconds.into()));
    let (mut console, mut buffer, mut failure) = (vec![], vec![0; 16 << 10], None);
    // When the console stays silent until the timeout, interrupt the child so that it finishes its recording.
    // If the timeout expires again, kill the child.
    let (mut timeout, mut is_interrupted) = (stall, false);
    let status = loop {
        let read = match tokio::time::timeout(timeout, stdout.read(&mut buffer)).await {
            Ok(read) => read?,
            Err(_) if is_interrupted => {
                child.kill().await.with_context(|| format!("cannot kill run {number}"))?;
                break child.wait().await?;
            }
            Err(_) => {
                failure.get_or_insert_with(|| format!("the guest printed nothing for {} s", stall.as_secs()));
                interrupt(&child);
                (timeout, is_interrupted) = (SEAL_TIMEOUT, true);
                continue;
            }
        };
        if read == 0 {
            let exit = tokio::time::timeout(SEAL_TIMEOUT, child.wait()).await;
            break exit.with_context(|| format!("run {number} closed its console but did not exit"))??;
        }
        let search_from = console.len().saturating_sub(SEARCH_OVERLAP_BYTES);
        console.extend_from_slice(&buffer[..read]);
        if failure.is_none()
            && let Some(text) = failure_in(&String::from_utf8_lossy(&console[search_from..]), &repeat.fail_on)
        {
            failure = Some(format!("the guest printed {text:?}"));
            timeout = QUIET_AFTER_FAILURE;
        }
        let excess = console.len().saturating_sub(CONSOLE_TAIL_BYTES);
        if excess > CONSOLE_TAIL_BYTES {
            console.drain(..excess);
        }
    };
    let stderr = String::from_utf8_lossy(&stderr.await??).into_owned();
    if !status.success() && failure.is_none() {
        failure = Some(format!("the guest's exit code is {}", status.code().unwrap_or(-1)));
    }
    Ok(Run { number, stderr, failure, console })
}

/// Sends SIGINT to a run, which then stops its guest and seals its recording.
fn interrupt(child: &Child) {
    if let Some(pid) = child.id().and_then(|pid| Pid::from_raw(pid as i32)) {
        let _ = kill_process(pid, Signal::INT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_arguments_omit_every_spelling_that_the_parser_accepts() {
        let mut root = <crate::args::Args as clap::CommandFactory>::command();
        root.build();
        let record = root.find_subcommand("record").unwrap();
        let is_removed = |long| REMOVED_OPTIONS.iter().any(|(flag, _)| flag.strip_prefix("--") == Some(long));
        let arguments = |line: &str| run_arguments(line.split(' ').map(OsString::from), "x", 1, "s");
        let options = record.get_subcommands().flat_map(|command| command.get_arguments());
        for option in options.filter(|option| option.get_long().is_some_and(is_removed)) {
            let longs = option.get_long().into_iter().chain(option.get_all_aliases().unwrap_or_default());
            let shorts =
                option.get_short().into_iter().chain(option.get_all_short_aliases().unwrap_or_default());
            for flag in longs.map(|long| format!("--{long}")).chain(shorts.map(|short| format!("-{short}"))) {
                let suffixes: &[&str] = match (option.get_action().takes_values(), flag.starts_with("--")) {
                    (false, _) => &[""],
                    (true, true) => &[" v", "=v", "=a=b"],
                    (true, false) => &[" v", "=v", "v"],
                };
                for suffix in suffixes {
                    let line = format!("record {flag}{suffix} builtin");
                    assert_eq!(arguments(&line), arguments("record builtin"), "{line}");
                }
            }
        }
    }

    #[test]
    fn run_arguments_omit_the_repeat_options() {
        let line =
            "record qemu --repeat 9 --until-fail --jobs=2 --name boot -o table -l a=b -- qemu --repeat 3";
        let run = run_arguments(line.split(' ').map(OsString::from), "boot", 4, "s");
        let run: Vec<&str> = run.iter().filter_map(|argument| argument.to_str()).collect();
        assert_eq!(
            run.join(" "),
            "--output table record qemu -l a=b --name boot-4 --label series=s -- qemu --repeat 3"
        );
        let line = "record builtin --keep all --seed 3";
        let run = run_arguments(line.split(' ').map(OsString::from), "x", 2, "s");
        let run: Vec<&str> = run.iter().filter_map(|argument| argument.to_str()).collect();
        assert_eq!(run.join(" "), "--output table record builtin --seed 4 --name x-2 --label series=s");
    }
}
