//! Creates metric instruments. The module [`crate::telemetry`] exports their values.

use opentelemetry::global;
use opentelemetry::metrics::{Histogram, Meter};

/// The bucket boundaries of duration histograms, in seconds. They range from one fsync to a replay of several
/// hours.
pub const SECONDS: [f64; 19] = [
    0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 120.0, 600.0,
    3600.0, 14_400.0,
];

/// Returns the meter that creates metric instruments. Call this only after [`start`](crate::telemetry::start).
pub fn meter() -> Meter {
    global::meter("heddle")
}

/// Creates a histogram of durations in seconds.
pub fn seconds(name: &'static str, description: &'static str) -> Histogram<f64> {
    let meter = meter();
    let builder = meter.f64_histogram(name).with_unit("s").with_description(description);
    builder.with_boundaries(SECONDS.to_vec()).build()
}
