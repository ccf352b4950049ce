//! `heddle plot`: draws a recording as an SVG or PNG image.
//!
//! The upper chart plots the icount against host time, so a period in which the guest sleeps appears as a
//! plateau. Below it is one row of events for each event kind, coloured by emulator thread. If the log has
//! too few host clock readings, the horizontal axis is the icount instead.

use crate::args::Plot;
use crate::catalog::import::find_or_import;
use crate::cluster::Cluster;
use crate::exit::{NOTHING, OK, USAGE, coded};
use crate::output::counted;
use crate::output::file::write_output_file;
use crate::output::picture::{Anchor, Picture, Point};
use anyhow::Result;
use heddle_proto::event::KIND_NAMES;
use heddle_proto::{Body, ClockKind, Event, Role};
use heddle_store::log;
use std::collections::BTreeMap;

const WIDTH: f64 = 1100.0;
const LEFT: f64 = 190.0;
const RIGHT: f64 = 30.0;
const TOP: f64 = 60.0;
const CURVE_HEIGHT: f64 = 300.0;
const ROW_HEIGHT: f64 = 18.0;
/// The number of columns in a row of events. Each column is one pixel wide.
const COLUMNS: usize = 880;
const COLOURS: [(&str, &str); 2] = [("vcpu", "#1f6feb"), ("iothread", "#d1602a")];

/// Runs `heddle plot`. The extension of the output file selects the image format.
pub async fn run(cluster: &Cluster, command: Plot) -> Result<u8> {
    let extension = command.out.extension().and_then(|e| e.to_str()).unwrap_or_default();
    if !["svg", "png"].contains(&extension) {
        return Err(coded(
            USAGE,
            format!("cannot write {}: the file name must end in .svg or .png", command.out.display()),
        ));
    }
    let recording = find_or_import(cluster, &command.recording, false).await?;
    let events = log::read_all(&cluster.store, recording.id()).await?;
    if events.is_empty() {
        return Err(coded(NOTHING, "the recording has no events"));
    }
    let snapshots: Vec<u64> = recording.row.snapshots.iter().map(|snapshot| snapshot.icount).collect();
    let picture = draw(&recording.manifest.name, &events, &snapshots);
    let bytes = if extension == "png" { picture.png()? } else { picture.svg().into_bytes() };
    write_output_file(&command.out, bytes)?;
    eprintln!("plotted {} in {}", counted(events.len(), "event"), command.out.display());
    Ok(OK)
}

/// Returns the host time of each event, in nanoseconds since the first reading of the host clock. Times
/// between two readings are interpolated by icount.
///
/// Returns `None` if the readings cover less than half of the instructions, as for a guest that reads the
/// clock only while it boots.
fn times(events: &[Event]) -> Option<Vec<f64>> {
    let mut known: Vec<(usize, f64)> = vec![];
    for (at, event) in events.iter().enumerate() {
        if let Body::Clock { clock: ClockKind::Host, value } = event.body
            && known.last().is_none_or(|(_, last)| value as f64 >= *last)
        {
            known.push((at, value as f64));
        }
    }
    let (start, first) = *known.first()?;
    let (end, _) = *known.last()?;
    if (events[end].icount - events[start].icount) * 2 < events.last()?.icount {
        return None;
    }
    let mut out = vec![0.0; events.len()];
    for pair in known.windows(2) {
        let (from, start) = pair[0];
        let (to, end) = pair[1];
        let span = (events[to].icount - events[from].icount).max(1) as f64;
        for at in from..to {
            let part = (events[at].icount - events[from].icount) as f64 / span;
            out[at] = start - first + part * (end - start);
        }
    }
    if let Some((from, last)) = known.last() {
        out[*from..].fill(last - first);
    }
    Some(out)
}

fn draw(name: &str, events: &[Event], snapshots: &[u64]) -> Picture {
    let known = times(events);
    let has_times = known.is_some();
    let times = known.unwrap_or_else(|| events.iter().map(|event| event.icount as f64).collect());
    let span = times.last().copied().unwrap_or(0.0).max(1.0);
    let max_icount = events.last().map_or(0, |event| event.icount).max(1) as f64;
    let x = |time: f64| LEFT + time / span * (WIDTH - LEFT - RIGHT);
    let y = |icount: u64| TOP + CURVE_HEIGHT - icount as f64 / max_icount * CURVE_HEIGHT;
    let mut rows: BTreeMap<u8, [Vec<u32>; 2]> = BTreeMap::new();
    for (event, time) in events.iter().zip(&times) {
        let column = ((time / span * COLUMNS as f64) as usize).min(COLUMNS - 1);
        let row = rows.entry(event.body.code()).or_insert_with(|| [vec![0; COLUMNS], vec![0; COLUMNS]]);
        row[usize::from(event.role == Role::Iothread)][column] += 1;
    }
    let mut picture = Picture::new(WIDTH, TOP + CURVE_HEIGHT + 60.0 + rows.len() as f64 * ROW_HEIGHT + 20.0);
    let title = if has_times { "instructions against host time" } else { "events by instruction count" };
    picture.text((LEFT, 24.0), Anchor::Start, format!("{name}: {title}"));
    for (at, (role, colour)) in COLOURS.iter().enumerate() {
        let left = WIDTH - RIGHT - 180.0 + at as f64 * 90.0;
        picture.fill((left, 14.0), (12.0, 12.0), colour);
        picture.text((left + 17.0, 24.0), Anchor::Start, *role);
    }
    for part in 0..=4 {
        let at = f64::from(part) / 4.0;
        let level = TOP + CURVE_HEIGHT * (1.0 - f64::from(part) / 4.0);
        let end = WIDTH - RIGHT;
        let down = TOP + CURVE_HEIGHT;
        let across = x(at * span);
        let grid = vec![vec![(LEFT, level), (end, level)], vec![(across, TOP), (across, down)]];
        picture.lines(grid, "#d8dee4", 1.0);
        picture.text((LEFT - 8.0, level + 4.0), Anchor::End, format!("{:.1} M", at * max_icount / 1e6));
        let below = match has_times {
            true => format!("{:.2} s", at * span / 1e9),
            false => format!("{:.1} M", at * span / 1e6),
        };
        picture.text((across, down + 18.0), Anchor::Middle, below);
    }
    for icount in snapshots {
        let at = events.partition_point(|event| event.icount < *icount).min(events.len() - 1);
        picture.dot((x(times[at]), y(*icount)), 4.0, "#2da44e");
    }
    picture.lines(vec![curve(events, &times, x, y)], "#24292f", 1.6);
    let caption = if has_times {
        "events, by kind (a plateau above is a warp: every vCPU sleeps; green: snapshots)"
    } else {
        "events, by kind (green: snapshots; the log has too few host clock readings to show time)"
    };
    picture.text((LEFT, TOP + CURVE_HEIGHT + 42.0), Anchor::Start, caption);
    for (row, (code, roles)) in rows.iter().enumerate() {
        let level = TOP + CURVE_HEIGHT + 58.0 + row as f64 * ROW_HEIGHT;
        let count: u64 = roles.iter().flatten().map(|count| u64::from(*count)).sum();
        let name = KIND_NAMES.get(usize::from(*code)).unwrap_or(&"unknown");
        picture.text((LEFT - 8.0, level + 11.0), Anchor::End, format!("{name}  {count}"));
        for (role, columns) in roles.iter().enumerate() {
            let top = level + 1.0 + role as f64 * 7.0;
            let happened = columns.iter().enumerate().filter(|(_, count)| **count > 0);
            let marks = happened.map(|(column, _)| {
                let left = x(column as f64 / COLUMNS as f64 * span);
                vec![(left, top), (left, top + 6.0)]
            });
            picture.lines(marks.collect(), COLOURS[role].1, 1.2);
        }
    }
    picture
}

/// Returns the points of the icount curve. Skips events that fall on the same half pixel as the previous
/// point.
fn curve(events: &[Event], times: &[f64], x: impl Fn(f64) -> f64, y: impl Fn(u64) -> f64) -> Vec<Point> {
    let mut points = vec![];
    let mut last = (i64::MIN, i64::MIN);
    for (event, time) in events.iter().zip(times) {
        let point = (x(*time), y(event.icount));
        let rounded = ((point.0 * 2.0) as i64, (point.1 * 2.0) as i64);
        if rounded != last {
            points.push(point);
            last = rounded;
        }
    }
    points
}
