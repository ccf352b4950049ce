//! `heddle hunt`: finds the first instruction at which a replay diverges, and prints a divergence report.

use crate::args::{Format, Hunt};
use crate::cluster::{Cluster, user_work};
use crate::exit::{DIVERGED, OK, USAGE, coded};
use crate::output::divergence::report_text;
use crate::recordings::{self, Recording};
use crate::{batch, output};
use anyhow::Result;
use heddle_coordinator_client::JobSpec;
use heddle_node::blocks::put_image;
use heddle_node::input_file;
use heddle_proto::Event;
use heddle_proto::report::{DivergenceReport, EventLine, Interval, Judgement, WithJudgement};
use heddle_proto::verdict::Overrides;
use heddle_proto::wire::JobOutcome;
use heddle_store::log;
use std::time::Instant;

/// Runs `heddle hunt`. Returns exit code 0 if nothing diverges and 3 otherwise.
pub async fn run(cluster: &Cluster, command: Hunt, format: Format) -> Result<u8> {
    let work = |overrides| user_work(JobSpec::Hunt { overrides }, &command.batch.scheduling);
    let against = command.against.as_deref();
    if let Some(selector) = &command.batch.selector {
        let plan = work(Overrides::default()).batch_plan(selector.to_string());
        let selected = (selector, command.batch.dry_run);
        return batch::run_selected(cluster, plan, selected, against, command.timeout, format).await;
    }
    let recording = recordings::find(&cluster.store, &command.recording).await?;
    if command.batch.dry_run {
        return recordings::print_dry_run(&[recording], "hunted", format);
    }
    let request =
        work(store_overrides(cluster, &recording, &command).await?).for_recording(&recording, against);
    let started = Instant::now();
    let job = cluster.run_job(request, command.timeout, format).await;
    let job = job.map_err(|error| super::report_error(error, &command.recording, started, format))?;
    let judgement = Judgement::from_job(&job);
    let mut card = DivergenceReport::new(&job, started.elapsed().as_secs_f64())?;
    // Add to the report the events between the last state check that matched and the first that failed.
    if let Some(Interval { from, to, .. }) = &card.hunted.interval {
        let events = log::read_all(&cluster.store, recording.id()).await?;
        let inside = events.iter().zip(0..).skip(from.event as usize);
        let inside = inside.take((to.event + 1).saturating_sub(from.event) as usize);
        let line = |(event, index): (&Event, u64)| EventLine {
            event: index,
            icount: event.icount,
            role: event.role,
            what: event.body.to_string(),
        };
        card.events = Some(inside.map(line).collect());
    }
    match format {
        Format::Json | Format::Yaml => {
            output::value(format, &WithJudgement { report: &card, judgement: judgement.as_ref() })?
        }
        _ => output::line(report_text(&card, &command.recording, &override_options(&command)))?,
    }
    if let Some(judgement) = judgement.filter(|judgement| judgement.reason.is_some()) {
        output::eprint_line(format_args!(
            "heddle: {}: {}",
            command.recording,
            output::plain(&judgement.to_string())
        ));
    }
    Ok(if card.outcome == JobOutcome::Match { OK } else { DIVERGED })
}

/// Uploads the files of `--with`, looks up the recording of `--log`, and returns them as overrides for the
/// hunt.
async fn store_overrides(cluster: &Cluster, recording: &Recording, command: &Hunt) -> Result<Overrides> {
    let mut overrides = Overrides::default();
    for argument in &command.with {
        let spec = recording.manifest.qemu();
        let spec = spec.ok_or_else(|| coded(USAGE, "--with applies only to QEMU recordings"))?;
        let (name, path) = argument
            .split_once('=')
            .ok_or_else(|| coded(USAGE, format!("--with {argument}: expected NAME=FILE")))?;
        let bytes = input_file::read(path.as_ref())?;
        let image = put_image(&cluster.store, recording.manifest.id, name, &bytes.into()).await?;
        if let Some(number) = spec.files.iter().position(|file| file.name == name) {
            overrides.files.push((number, image));
        } else if let Some(number) = spec.disks.iter().position(|disk| disk.image.name == name) {
            overrides.disks.push((number, image));
        } else {
            let names = spec.files.iter().chain(spec.disks.iter().map(|disk| &disk.image));
            let names: Vec<&str> = names.map(|image| image.name.as_str()).collect();
            return Err(coded(
                USAGE,
                format!(
                    "--with {argument}: the recording has no such file; its files are {}",
                    names.join(", ")
                ),
            ));
        }
    }
    if let Some(log) = &command.log {
        if recording.manifest.qemu().is_none() {
            let text = "--log applies only to QEMU recordings; compare other logs with `heddle diff`";
            return Err(coded(USAGE, text));
        }
        overrides.log = Some(recordings::find(&cluster.store, log).await?.id());
    }
    Ok(overrides)
}

/// Formats the `--with` and `--log` options for the command line that repeats the hunt.
fn override_options(command: &Hunt) -> String {
    let with = command.with.iter().map(|argument| format!(" --with {argument}"));
    with.chain(command.log.iter().map(|log| format!(" --log {log}"))).collect()
}
