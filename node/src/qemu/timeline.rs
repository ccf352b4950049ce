//! Maps guest time and console output to icounts, using only the event log of a QEMU recording.

use anyhow::{Result, bail};
use heddle_inspect::error::QueryError;
use heddle_proto::clock::GuestClock;
use heddle_proto::{Body, ClockKind, Event, QemuEvent, QemuSpec};
use heddle_qemu::command::has_several_ports;
use heddle_qemu::semihosting::HostCall;
use heddle_store::log::LogReader;
use std::time::Duration;

/// Returns whether the guest takes an interrupt or an exception at `event`.
pub(crate) fn is_trap(event: &Event) -> bool {
    matches!(event.body, Body::Qemu(QemuEvent::Interrupt | QemuEvent::Exception))
}

/// Returns the first icount at which the guest's clock has reached `time`, or `None` if it never does.
pub(crate) async fn icount_at_time(
    mut log: LogReader,
    mut clock: GuestClock,
    time: Duration,
) -> Result<Option<u64>> {
    if clock.has_fixed_shift() && !clock.starts_at_power_on() {
        let message = "cannot find a time in this recording: with a fixed -icount shift, the guest's clock is counted \
                       from power-on, but the recording starts later; give an icount or text:TEXT instead";
        bail!(QueryError::NotFound(message.into()));
    }
    let time_ns = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
    let mut reaches = |event: &Event| {
        // With `shift=auto`, QEMU keeps the guest's clock close to VirtualRt.
        if !clock.starts_at_power_on() {
            let Body::Clock { clock: ClockKind::VirtualRt, value } = event.body else { return None };
            return (value.max(0) as u64 >= time_ns).then_some(event.icount);
        }
        let [start, end] = clock.advance(event);
        let step_ns = (end.ns - start.ns).checked_div(end.icount - start.icount).unwrap_or(0).max(1);
        let instructions = time_ns.saturating_sub(start.ns).div_ceil(step_ns);
        (end.ns >= time_ns).then(|| end.icount.min(start.icount.saturating_add(instructions)))
    };
    while let Some((_, events)) = log.next().await? {
        if let Some(icount) = events.iter().find_map(&mut reaches) {
            return Ok(Some(icount));
        }
    }
    Ok(None)
}

/// Returns the icount at which each of the console's `console_bytes` bytes was printed.
pub(crate) async fn console_icounts(
    mut log: LogReader,
    spec: &QemuSpec,
    console_bytes: usize,
) -> Result<Vec<u64>> {
    let mut icounts = vec![];
    while let Some((_, events)) = log.next().await? {
        add_console_icounts(&mut icounts, &events, spec, console_bytes)?;
    }
    Ok(icounts)
}

/// Appends the icount of each byte that `events` print, until there are `console_bytes` icounts.
pub(crate) fn add_console_icounts(
    icounts: &mut Vec<u64>,
    events: &[Event],
    spec: &QemuSpec,
    console_bytes: usize,
) -> Result<()> {
    let is_ambiguous = has_several_ports(&spec.arguments);
    for event in events {
        let remaining = console_bytes.saturating_sub(icounts.len());
        let printed = printed_bytes(event);
        if is_ambiguous
            && printed > remaining
            && matches!(event.body, Body::Qemu(QemuEvent::CharWrite { .. }))
        {
            let message = "cannot map console output to icounts: the guest wrote to several serial ports, and \
                           QEMU's log does not record which port each write went to; use icounts instead";
            bail!(QueryError::NotFound(message.into()));
        }
        icounts.extend(std::iter::repeat_n(event.icount, remaining.min(printed)));
    }
    Ok(())
}

/// Returns the number of bytes that `event` writes to a port, or prints through semihosting.
pub(crate) fn printed_bytes(event: &Event) -> usize {
    match (&event.body, HostCall::from_event(&event.body)) {
        (Body::Qemu(QemuEvent::CharWrite { written, .. }), _) => *written as usize,
        (_, Some(HostCall::Print(bytes))) => bytes as usize,
        _ => 0,
    }
}
