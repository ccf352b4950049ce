//! The background task that keeps a server's credentials current even while no client connects. It reloads
//! the files, fetches the keys of token issuers, and reports when the certificates expire.

use super::Credentials;
use crate::metrics;
use crate::pem::Period;
use opentelemetry::KeyValue;
use parking_lot::Mutex;
use std::sync::{Arc, Once};
use std::time::Duration;

const TICK: Duration = Duration::from_secs(1);

/// Starts the task, unless this process has no credentials or the task is already running.
pub(crate) fn start_upkeep() {
    static STARTED: Once = Once::new();
    let Some(credentials) = Credentials::ours() else { return };
    STARTED.call_once(|| {
        // The gauges read a copy. Locking the credentials in a callback could deadlock, because a reload
        // holds that lock while it records a metric.
        let periods = Arc::new(Mutex::new(credentials.now().files.periods()));
        let export = |name: &'static str, description: &'static str, time: fn(&Period) -> i64| {
            let observed = periods.clone();
            metrics::meter()
                .i64_observable_gauge(name)
                .with_unit("s")
                .with_description(description)
                .with_callback(move |gauge| {
                    for (file, period) in observed.lock().iter() {
                        gauge.observe(time(period), &[KeyValue::new("file", *file)]);
                    }
                })
                .build();
        };
        export(
            "heddle.certificate.expiry.timestamp",
            "The earliest end of validity in a file of the --tls directory, as a Unix time",
            |period| period.end_unix_secs,
        );
        export(
            "heddle.certificate.start.timestamp",
            "The start of the validity period that ends first in a file of the --tls directory, as a Unix time",
            |period| period.start_unix_secs,
        );
        tokio::spawn(async move {
            loop {
                let (current, tokens) = {
                    let loaded = credentials.now();
                    (loaded.files.periods(), loaded.tokens.clone())
                };
                *periods.lock() = current;
                tokens.fetch_due_keys();
                tokio::time::sleep(TICK).await;
            }
        });
    });
}
