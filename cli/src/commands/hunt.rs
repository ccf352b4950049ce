//! `heddle hunt`: the first divergence, and the card that says all about it.

use super::batch;
use super::recordings::{self, Recording};
use crate::args::{Format, Hunt};
use crate::cluster::{Cluster, user_work};
use crate::exit::{DIVERGED, OK, USAGE, coded};
use crate::output::{self, grouped, quoted};
use anyhow::Result;
use heddle_coordinator_client::{JobSpec, log};
use heddle_node::blocks::put_image;
use heddle_node::given;
use heddle_proto::Event;
use heddle_proto::report::{Card, EventLine, Hunted, Interval, Repeated};
use heddle_proto::verdict::{Masked, SideB, on_hart};
use heddle_proto::wire::JobOutcome;
use std::collections::BTreeSet;
use std::time::Instant;

/// Most events that a card for people lists.
const LISTED: usize = 20;

/// Hunts; exit 0 if nothing diverges, 3 if something does.
pub async fn run(cluster: &Cluster, command: Hunt, format: Format) -> Result<u8> {
    let work = |overrides| user_work(JobSpec::Hunt { overrides }, &command.many.share);
    let against = command.against.as_deref();
    if let Some(selector) = &command.many.selector {
        let plan = work(SideB::default()).batch_plan(selector.to_string());
        let selected = (selector, command.many.dry_run);
        return batch::of_selected(cluster, plan, selected, against, command.timeout, format).await;
    }
    let recording = recordings::find(&cluster.store, &command.recording).await?;
    let request =
        work(store_overrides(cluster, &recording, &command).await?).for_recording(&recording, against);
    let began = Instant::now();
    let job = cluster.run_job(request, command.timeout, format).await?;
    let mut card = Card::new(&job, began.elapsed().as_secs_f64())?;
    // What happened between the last good check and the first bad one.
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
        Format::Json | Format::Yaml => output::value(format, &serde_json::to_value(&card)?)?,
        _ => output::line(text(&card, &command.recording, &other_side(&command)))?,
    }
    Ok(if card.outcome == JobOutcome::Match { OK } else { DIVERGED })
}

/// What the user puts in on the other side.
async fn store_overrides(cluster: &Cluster, recording: &Recording, command: &Hunt) -> Result<SideB> {
    let mut side = SideB::default();
    for given in &command.with {
        let spec = recording.manifest.qemu();
        let spec = spec.ok_or_else(|| coded(USAGE, "--with is for recordings of QEMU"))?;
        let (name, path) = given
            .split_once('=')
            .ok_or_else(|| coded(USAGE, format!("--with {given}: expected NAME=FILE")))?;
        let bytes = given::read(path.as_ref())?;
        let image = put_image(&cluster.store, recording.manifest.id, name, &bytes.into()).await?;
        if let Some(number) = spec.files.iter().position(|file| file.name == name) {
            side.files.push((number, image));
        } else if let Some(number) = spec.disks.iter().position(|disk| disk.image.name == name) {
            side.disks.push((number, image));
        } else {
            let names = spec.files.iter().chain(spec.disks.iter().map(|disk| &disk.image));
            let names: Vec<&str> = names.map(|image| image.name.as_str()).collect();
            return Err(coded(
                USAGE,
                format!("--with {given}: the recording's files are {}", names.join(", ")),
            ));
        }
    }
    if let Some(log) = &command.log {
        if recording.manifest.qemu().is_none() {
            let text = "--log is for recordings of QEMU; `heddle diff` compares the logs of others";
            return Err(coded(USAGE, text));
        }
        side.log = Some(recordings::find(&cluster.store, log).await?.id());
    }
    Ok(side)
}

/// The options that say what is put in on the other side.
fn other_side(command: &Hunt) -> String {
    let with = command.with.iter().map(|given| format!(" --with {given}"));
    with.chain(command.log.iter().map(|log| format!(" --log {log}"))).collect()
}

/// The card, for people; `others` are the hunt's options but for the build.
pub fn text(card: &Card, name: &str, others: &str) -> String {
    let marks: Vec<&str> = card
        .spans
        .iter()
        .map(|span| match span.verdict {
            Some(JobOutcome::Match) => "ok",
            Some(_) => "BAD",
            None => ".",
        })
        .collect();
    let nodes: BTreeSet<&str> =
        card.spans.iter().map(|span| span.node.as_str()).filter(|node| !node.is_empty()).collect();
    let Hunted { finding, interval, repeated, .. } = &card.hunted;
    let mut out = format!(
        " spans           {} on {} node{}   {}   {:.1} s in all, {} instructions replayed\n",
        card.spans.len(),
        nodes.len(),
        if nodes.len() == 1 { "" } else { "s" },
        marks.join(" "),
        card.seconds,
        grouped(card.hunted.replayed_instructions)
    );
    if let Some(Repeated { node, same, .. }) = repeated {
        out.push_str(&match same {
            true => format!(" repeated on     {node}: wrong in the same way, so a defect, not chance\n"),
            false => format!(" repeated on     {node}: different, so non-determinism or a bad host\n"),
        });
    }
    if card.outcome == JobOutcome::Match {
        out.push_str("\n no divergence");
        for line in card.hunted.inputs.iter().flatten() {
            out.push_str(&format!("\n   input     {line}"));
        }
        return out;
    }
    match (finding, interval) {
        (Some(finding), _) => out.push_str(&format!(
            "\n DIVERGED at icount {}, event {}\n",
            grouped(finding.icount),
            grouped(finding.event)
        )),
        (None, Some(Interval { from, to, .. })) => out.push_str(&format!(
            "\n DIVERGED between icount {}, event {} and icount {}, event {}\n",
            grouped(from.icount),
            grouped(from.event),
            grouped(to.icount),
            grouped(to.event)
        )),
        (None, None) => out.push_str("\n DIVERGED\n"),
    }
    if let Some(Interval { expected, found, .. }) = interval {
        out.push_str(&format!("   expected  {expected}\n   found     {found}\n"));
    }
    let Some(finding) = finding else {
        for event in card.events.iter().flatten().take(LISTED) {
            out.push_str(&format!(
                "   event     {} at icount {} on {}: {}\n",
                event.event,
                grouped(event.icount),
                event.role,
                event.what
            ));
        }
        return out.trim_end().to_string();
    };
    out.push_str(&format!(
        "   kind      {}\n   pc        {:#x}{}  {}\n   differs   {}\n",
        finding.kind,
        finding.pc,
        on_hart(finding.hart),
        finding.instruction,
        finding.differs.join(", ")
    ));
    for line in &finding.inputs {
        out.push_str(&format!("   input     {line}\n"));
    }
    if let Some(Masked { from, to }) = finding.masked {
        out.push_str(&format!(
            "   masked    equal again from icount {} on ({} instructions)\n",
            grouped(to),
            to.saturating_sub(from)
        ));
    }
    if let Some(snapshot) = card.hunted.last_good_snapshot {
        out.push_str(&format!("   last good snapshot at {}\n", grouped(snapshot)));
    }
    out.push_str(&format!("   again     heddle hunt {} --against {}{others}", quoted(name), card.against));
    out
}
