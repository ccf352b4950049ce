//! `heddle record --repeat`: one guest again and again, until it fails or has run so often. Each run is a process of
//! its own, as the same command without the repetition would be.

use super::recordings::{self, Recording};
use crate::args::{Format, Repeat};
use crate::cluster::Cluster;
use crate::exit::{DIVERGED, OK, UNEXPECTED, coded};
use crate::output;
use crate::progress::Progress;
use anyhow::{Context, Result};
use heddle_coordinator_client::new_job_id;
use heddle_proto::run::failure_in;
use heddle_proto::v1;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use std::ffi::OsString;
use std::io::{IsTerminal, Read};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::Command;
use tokio::task::JoinSet;

/// The label that the recordings of one command have.
const SERIES: &str = "series";
/// Options that are the repetition's own; those with `true` have a value.
const OWN: [(&str, bool); 8] = [
    ("--repeat", true),
    ("--until-fail", false),
    ("--jobs", true),
    ("--fail-on", true),
    ("--stall", true),
    ("--keep", true),
    ("--name", true),
    ("--output", true),
];
/// Without `--stall`.
const FOREVER: Duration = Duration::from_secs(u32::MAX as u64);
/// A guest that has failed and prints nothing for so long has no more to say.
const LAST_WORDS: Duration = Duration::from_secs(3);
/// Who is told to end has so long to seal its recording.
const SEALS: Duration = Duration::from_secs(20);
/// The end of what a guest has printed, for people.
const SHOWN_BYTES: usize = 4 << 10;

/// How one run ended.
struct Run {
    number: u32,
    /// What it said beside the guest's console.
    said: String,
    /// Why it counts as a failure, if it does.
    failure: Option<String>,
    console: Vec<u8>,
}

/// Records the guest again and again. Exit 3 if it has failed.
pub async fn run(cluster: &Cluster, repeat: &Repeat, name: &str, format: Format) -> Result<u8> {
    let mut typed = vec![];
    if !std::io::stdin().is_terminal() {
        std::io::stdin().read_to_end(&mut typed).context("read what is to be typed")?;
    }
    let typed: Arc<[u8]> = typed.into();
    let count = repeat.repeat.unwrap_or(1);
    let at_once =
        repeat.jobs.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, |n| n.get() as u32));
    let series = new_job_id("series");
    let (began, mut progress) = (Instant::now(), Progress::new("recording", u64::from(count)));
    let (mut running, mut next, mut done) = (JoinSet::new(), 0, 0u32);
    let (mut failed, mut kept, mut good) = (vec![], vec![], 0);
    loop {
        while running.len() < at_once as usize && next < count && (failed.is_empty() || !repeat.until_fail) {
            next += 1;
            let arguments = arguments(std::env::args_os().skip(1), name, next, &series);
            running.spawn(one(next, arguments, typed.clone(), repeat.clone()));
        }
        let Some(ended) = running.join_next().await else { break };
        let ended = ended??;
        done += 1;
        let called = format!("{name}-{}", ended.number);
        let recorded = of_run(cluster, &series, &called).await?;
        let failure =
            ended.failure.or_else(|| recorded.is_none().then(|| "it made no recording".to_string()));
        if recorded.is_none() && done == 1 {
            // The others would end alike.
            return Err(coded(UNEXPECTED, format!("{called}: {}", ended.said.trim())));
        }
        let is_kept = match (&failure, repeat.keep.as_str()) {
            (Some(_), _) | (None, "all") => true,
            // As many good ones as bad ones, and one in any case, to compare.
            (None, "fail") => good < failed.len().max(1),
            (None, _) => good == 0,
        };
        if let Some(why) = &failure {
            if !output::is_for_programs(format) {
                eprintln!("{called}: {why}");
            }
            let console = String::from_utf8_lossy(&ended.console);
            failed.push(
                json!({ "recording": called, "why": why, "console": console, "said": ended.said.trim() }),
            );
        }
        match recorded {
            Some(_) if is_kept => {
                good += usize::from(failure.is_none());
                kept.push(called);
            }
            Some(recorded) => {
                cluster.store.delete(recorded.id()).await.context("delete a recording that went well")?;
            }
            None => {}
        }
        progress.at(u64::from(done), &format!("{done} of {count}, {} failed", failed.len()));
    }
    drop(progress);
    let code = if failed.is_empty() { OK } else { DIVERGED };
    let seconds = began.elapsed().as_secs_f64();
    if output::is_for_programs(format) {
        let value = json!({ "runs": done, "failed": failed.len(), "failures": failed, "kept": kept, "seconds": seconds });
        output::value(format, &value)?;
    } else {
        let rate = failed.len() as f64 / f64::from(done.max(1)) * 100.0;
        let text = format!("{} of {done} runs failed ({rate:.2} %), {seconds:.1} s", failed.len());
        output::line(text)?;
        if let Some(first) = failed.first().and_then(|failure| failure["recording"].as_str()) {
            output::line(format!("next: heddle replay {first} --console; kept: {}", kept.join(" ")))?;
        }
    }
    Ok(code)
}

/// The arguments of one run: this command's, without what repeats it. Each has a seed of its own, if there is one.
fn arguments(given: impl Iterator<Item = OsString>, name: &str, number: u32, series: &str) -> Vec<OsString> {
    let mut out: Vec<OsString> = vec!["--output".into(), "table".into()];
    let mut given = given;
    let mut guest = vec![];
    while let Some(argument) = given.next() {
        let text = argument.to_str().unwrap_or_default();
        if text == "--" {
            guest.push(argument);
            guest.extend(given.by_ref());
            break;
        }
        let (flag, value) = text.split_once('=').map_or((text, None), |(flag, value)| (flag, Some(value)));
        let own = OWN.iter().find(|(own, _)| *own == flag || (*own == "--output" && flag == "-o"));
        if flag == "--seed" {
            let seed = value.map(OsString::from).or_else(|| given.next()).unwrap_or_default();
            let own = seed.to_str().and_then(|seed| seed.parse::<u64>().ok());
            let own = own.map(|seed| seed.wrapping_add(u64::from(number) - 1).to_string());
            out.extend(["--seed".into(), own.map_or(seed, OsString::from)]);
        } else if own.is_none() {
            out.push(argument);
        } else if own.is_some_and(|(_, has_value)| *has_value) && value.is_none() {
            given.next();
        }
    }
    out.extend(["--name".into(), format!("{name}-{number}").into()]);
    out.extend(["--label".into(), format!("{SERIES}={series}").into()]);
    out.extend(guest);
    out
}

/// The recording that a run has made: others may have its name.
async fn of_run(cluster: &Cluster, series: &str, name: &str) -> Result<Option<Recording>> {
    let labels = [(SERIES.to_string(), series.to_string())].into();
    let wanted = v1::ListRequest { name: name.into(), labels, ..Default::default() };
    let found = recordings::all(&cluster.store, wanted).await?;
    Ok(found.into_iter().find(|one| one.manifest.labels.get(SERIES).is_some_and(|of| of == series)))
}

async fn one(number: u32, arguments: Vec<OsString>, typed: Arc<[u8]>, repeat: Repeat) -> Result<Run> {
    let mut command = Command::new("/proc/self/exe");
    command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.kill_on_drop(true).spawn().context("start a recording")?;
    let (mut input, mut said) = (child.stdin.take(), child.stderr.take());
    let mut console = child.stdout.take().context("its console")?;
    tokio::spawn(async move {
        if let Some(input) = &mut input {
            // A guest that has ended reads no more.
            let _gone = input.write_all(&typed).await;
        }
    });
    let said = tokio::spawn(async move {
        let mut text = vec![];
        if let Some(said) = &mut said {
            said.read_to_end(&mut text).await?;
        }
        Ok::<_, std::io::Error>(text)
    });
    let stall = repeat.stall.map_or(FOREVER, |seconds| Duration::from_secs(seconds.into()));
    let (mut printed, mut buffer, mut failure) = (vec![], vec![0; 16 << 10], None);
    // Once it has failed, it may say some more, is asked to end, and must have ended.
    let (mut limit, mut is_asked) = (stall, false);
    let status = loop {
        let read = match tokio::time::timeout(limit, console.read(&mut buffer)).await {
            Ok(read) => read?,
            Err(_) if is_asked => {
                child.kill().await.context("end a recording")?;
                break child.wait().await?;
            }
            Err(_) => {
                failure.get_or_insert_with(|| format!("it printed nothing for {} s", stall.as_secs()));
                end(&child);
                (limit, is_asked) = (SEALS, true);
                continue;
            }
        };
        if read == 0 {
            break tokio::time::timeout(SEALS, child.wait()).await.context("a recording does not end")??;
        }
        // What is looked for may have come in two parts.
        let from = printed.len().saturating_sub(256);
        printed.extend_from_slice(&buffer[..read]);
        let new = String::from_utf8_lossy(&printed[from..]);
        if failure.is_none()
            && let Some(text) = failure_in(&new, &repeat.fail_on)
        {
            failure = Some(format!("the console has {text:?}"));
            limit = LAST_WORDS;
        }
        let shown = printed.len().saturating_sub(SHOWN_BYTES);
        if shown > SHOWN_BYTES {
            printed.drain(..shown);
        }
    };
    let said = String::from_utf8_lossy(&said.await??).into_owned();
    if !status.success() && failure.is_none() {
        failure = Some(format!("the guest's exit code is {}", status.code().unwrap_or(-1)));
    }
    Ok(Run { number, said, failure, console: printed })
}

/// Asks a recording to end, as Ctrl-C does.
fn end(child: &tokio::process::Child) {
    if let Some(pid) = child.id().and_then(|pid| Pid::from_raw(pid as i32)) {
        let _ = kill_process(pid, Signal::INT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_has_the_arguments_of_its_guest_alone() {
        let given =
            "record qemu --repeat 9 --until-fail --jobs=2 --name boot -o table -l a=b -- qemu --repeat 3";
        let run = arguments(given.split(' ').map(OsString::from), "boot", 4, "s");
        let run: Vec<&str> = run.iter().filter_map(|argument| argument.to_str()).collect();
        assert_eq!(
            run.join(" "),
            "--output table record qemu -l a=b --name boot-4 --label series=s -- qemu --repeat 3"
        );
        let given = "record builtin --keep all --seed 3";
        let run = arguments(given.split(' ').map(OsString::from), "x", 2, "s");
        let run: Vec<&str> = run.iter().filter_map(|argument| argument.to_str()).collect();
        assert_eq!(run.join(" "), "--output table record builtin --seed 4 --name x-2 --label series=s");
    }
}
