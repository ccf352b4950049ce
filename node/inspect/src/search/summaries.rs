//! Keeps the [`Summary`] of each searched span in the cache, and answers searches from the summaries.

use crate::cache::Group;
use crate::cached;
use crate::execution::Execution;
use heddle_observe::hits::{RawHit, Window};
use heddle_observe::job::Goal;
use heddle_observe::summary::Summary;
use heddle_proto::v1;
use std::ops::Range;
use tokio::task::spawn_blocking;

/// The summaries that concern one span. Each is named after its range of icounts.
#[derive(Clone)]
pub(super) struct Summaries {
    group: Group,
    span: Range<u64>,
    /// The ranges of the stored summaries that overlap the span.
    known: Vec<Range<u64>>,
}

impl Summaries {
    /// Lists the summaries for a span. Returns `None` if none can be stored.
    pub(super) async fn list(execution: &Execution, bounds: &v1::SpanBounds) -> Option<Summaries> {
        let group = cached::group(execution, "summaries").await?;
        let span = bounds.from_icount..if bounds.to_event == 0 { u64::MAX } else { bounds.to_icount };
        let list = move || {
            let ranges = group.names().into_iter().filter_map(|name| parse_name(&name));
            let known = ranges.filter(|range| range.start < span.end && span.start < range.end).collect();
            Summaries { group, span, known }
        };
        spawn_blocking(list).await.ok()
    }

    /// Returns whether there are summaries for all parts of the span.
    pub(super) fn cover_span(&self) -> bool {
        covers(&self.known, &self.span, |_| true)
    }

    /// Returns whether the span has a summary of its own.
    pub(super) fn has_own(&self) -> bool {
        self.known.contains(&self.span)
    }

    /// Returns the hits of `goal` that `window` selects, in ascending order. Returns `None` if that needs a replay.
    pub(super) async fn hits(self, goal: Goal, window: Window) -> Option<Vec<RawHit>> {
        let find = move || {
            let hits = |range: &Range<u64>, window| {
                Summary::decode(&self.group.get(&name(range))?)?.hits(&goal, window)
            };
            // A hit at the border of two spans depends on the spans, so other summaries can only rule hits out.
            let has_no_hits = |range: &Range<u64>| {
                *range != self.span && hits(range, Window::ALL).is_some_and(|hits| hits.is_empty())
            };
            hits(&self.span, window).or_else(|| covers(&self.known, &self.span, has_no_hits).then(Vec::new))
        };
        spawn_blocking(find).await.ok()?
    }

    /// Stores the span's own summary.
    pub(super) async fn add(self, summary: Summary, execution: &Execution) {
        if execution.is_complete() {
            let _only_slower =
                spawn_blocking(move || self.group.put(&name(&self.span), &summary.encode())).await;
        }
    }
}

/// Returns whether the ranges that `accepts` cover all of `span`.
fn covers(ranges: &[Range<u64>], span: &Range<u64>, accepts: impl Fn(&Range<u64>) -> bool) -> bool {
    let mut ranges = ranges.to_vec();
    ranges.sort_by_key(|range| (range.start, u64::MAX - range.end));
    let mut covered = span.start;
    for range in ranges {
        if covered < span.end && range.contains(&covered) && accepts(&range) {
            covered = range.end;
        }
    }
    !span.is_empty() && covered >= span.end
}

fn name(range: &Range<u64>) -> String {
    format!("{}-{}", range.start, range.end)
}

fn parse_name(name: &str) -> Option<Range<u64>> {
    let (start, end) = name.split_once('-')?;
    Some(start.parse().ok()?..end.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn span_is_covered_by_a_wider_range_or_by_adjacent_ones() {
        let ranges = [20..30, 0..100, 10..20, 40..50];
        let is_narrow = |range: &Range<u64>| range.end < 100;
        assert!(covers(&ranges, &(35..45), |_| true));
        assert!(covers(&ranges, &(10..30), is_narrow));
        assert!(!covers(&ranges, &(10..50), is_narrow));
        assert!(!covers(&ranges, &(5..20), is_narrow));
        assert!(!covers(&ranges, &(90..101), |_| true));
    }
}
