//! The scrubber, which verifies the checksums of all live journal data at a limited rate and repairs damage.

use crate::error::Error;
use crate::repair::reader::Reader;
use crate::state::schema::journal_locations;
use heddle_proto::v1::ScrubReply;
use std::time::Duration;
use tokio::sync::mpsc::Sender;
use tokio::time::Instant;
use tonic::Status;

/// The number of rows that are read from the catalog at a time.
const SCAN_ROWS: usize = 256;
/// The interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// Scrubs this replica. Sends periodic progress reports and a final result to `reports`.
pub async fn scrub(reader: &Reader, bytes_per_second: u64, reports: &Sender<Result<ScrubReply, Status>>) {
    let mut report = ScrubReply::default();
    let last = match run(reader, bytes_per_second, reports, &mut report).await {
        Ok(()) => Ok(report),
        Err(error) => Err(Status::data_loss(error.to_string())),
    };
    let _ = reports.send(last).await;
}

async fn run(
    reader: &Reader,
    bytes_per_second: u64,
    reports: &Sender<Result<ScrubReply, Status>>,
    report: &mut ScrubReply,
) -> Result<(), Error> {
    let started = Instant::now();
    let mut reported = started;
    let mut next = Some(vec![]);
    while let Some(from) = next {
        let (rows, resume_at) = reader.catalog.stored_range(&from, &[0xff; 8], SCAN_ROWS)?;
        for (key, value) in rows {
            report.rows += 1;
            for at in journal_locations(&key, &value)? {
                report.parts += 1;
                report.bytes += u64::from(at.bytes);
                if reader.segments.read(at).is_err() {
                    // It is not corruption if the row has changed and no longer points at this location.
                    let is_still = reader.catalog.raw(&key)?.is_some_and(|now| {
                        journal_locations(&key, &now).is_ok_and(|places| places.contains(&at))
                    });
                    if is_still {
                        report.damaged += 1;
                        report.mended += u64::from(reader.read(&key, at).await.is_ok());
                    }
                }
            }
            if bytes_per_second > 0 {
                let due = started + Duration::from_secs_f64(report.bytes as f64 / bytes_per_second as f64);
                tokio::time::sleep_until(due).await;
            }
            if reported.elapsed() >= REPORT_INTERVAL {
                reported = Instant::now();
                if reports.send(Ok(*report)).await.is_err() {
                    return Ok(());
                }
            }
        }
        next = resume_at;
    }
    Ok(())
}
