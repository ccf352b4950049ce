//! Runs a [`Probe`] at the stops of QEMU's plugin, and reads the stopped guest through that plugin.

pub(super) mod link;

use super::stopped::{Stopped, Target};
use anyhow::{Context, Result};
use heddle_inspect::probe::Probe;
use heddle_observe::probe_messages::{Arrival, Command, Departure, Reason, Reply, Stop};
use heddle_proto::Manifest;
use heddle_symbols::ReturnPoint;
use link::Link;
use std::collections::VecDeque;

/// The maximum number of hits that wait for their icount. They all belong to one translated block.
const EARLY_HITS_MAX: usize = 1 << 16;

/// Serves the plugin until the link is closed. This call blocks.
pub(super) fn serve(link: &Link, mut probe: Probe, manifest: &Manifest) -> Result<Probe> {
    let target = Target::of(manifest).context("cannot read the registers of this CPU")?;
    let isolated = probe.symbols().isolated_address();
    let mut early = VecDeque::new();
    while let Some(message) = link.receive() {
        let stop = Stop::decode(&message)
            .filter(|_| early.len() < EARLY_HITS_MAX)
            .context("the plugin sent an invalid message")?;
        let Stop { reason, hit, .. } = stop;
        let guest = &mut Stopped::new(Box::new(|command| ask(link, command)), target, hit.cpu, isolated);
        guest.register_bytes = stop.register_bytes;
        guest.registers = stop.registers;
        let mut awaited = vec![];
        match reason {
            Reason::Start => awaited.extend(probe.awaited()),
            Reason::EarlyHit => early.push_back((hit, probe.capture(&hit, guest))),
            Reason::Hit => {
                // The plugin drops the hits that turn out to lie before the window.
                let mut earlier = std::iter::from_fn(|| early.pop_front());
                let captured = earlier.find(|(other, _)| other.icount >= hit.icount && other.pc == hit.pc);
                let capture = captured.map_or_else(|| probe.capture(&hit, guest), |(_, capture)| capture);
                awaited.extend(probe.add(hit, capture));
            }
            Reason::Return => awaited.extend(probe.arrive(hit.pc, Arrival::from_hit(&hit), guest)),
            Reason::Call | Reason::ResumedCall => {
                match probe.architecture_at(hit.pc).and_then(|code| ReturnPoint::of_call(guest, code)) {
                    Some(point) if reason == Reason::Call => probe.abandon(point, guest),
                    Some(point) => probe.resume_call(point, guest),
                    None => {}
                }
            }
            Reason::Interruption => probe.interrupt(Departure::from_hit(&hit), hit.icount),
        }
        let switch = probe.take_switch().map(Command::Switch);
        let watch = |ReturnPoint { pc, sp }| {
            let code = probe.architecture_at(pc)?;
            Some(Command::Watch { pc, sp, register: target.gdb_number(code, code.stack_pointer())? })
        };
        link.send(
            awaited
                .into_iter()
                .filter_map(watch)
                .chain(switch)
                .chain([Command::Resume { wants_hits: probe.wants_hits() }]),
        );
    }
    Ok(probe)
}

fn ask(link: &Link, command: Command) -> Result<Vec<u8>, Reply> {
    link.send([command]);
    match link.receive().unwrap_or_default().split_first() {
        Some((first, bytes)) if *first == Reply::Found as u8 => Ok(bytes.to_vec()),
        Some((first, _)) if *first == Reply::Untranslated as u8 => Err(Reply::Untranslated),
        _ => Err(Reply::Absent),
    }
}
