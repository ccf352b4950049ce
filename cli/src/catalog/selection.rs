//! Checks a command's selector against the resources that exist, and reports its mistakes.

#[cfg(test)]
mod tests;

use crate::catalog::scan::Scan;
use crate::cluster::Cluster;
use crate::exit::{ErrorKind, NOTHING, USAGE, coded};
use crate::output::{self, plain, quoted};
use anyhow::Result;
pub use heddle_coordinator::selection::Selectable;
use heddle_coordinator::selection::{Diagnosis, Sample, Severity, is_beyond_doubt};
use heddle_link::clock::unix_ms;
use heddle_proto::selector::Selector;
use heddle_proto::view::{
    ArchiveView, BatchView, JobView, NodeView, PolicyDetails, RecordingView, ReplicaView, ShardView,
    TrashedView,
};

/// A type of resource that a command lists.
pub trait Listed: Selectable {
    /// Returns the resources that the diagnosis of `selector` needs, or `None` if a listing always has all resources.
    async fn fetch_sample(_cluster: &Cluster, _selector: &Selector) -> Result<Option<Vec<Self>>> {
        Ok(None)
    }

    /// Explains why the cluster has not listed this resource, although it matches `selector`.
    fn explain_omission(&self, _selector: &Selector) -> Option<String> {
        None
    }
}

impl Listed for RecordingView {
    async fn fetch_sample(cluster: &Cluster, selector: &Selector) -> Result<Option<Vec<Self>>> {
        let with_results = RecordingView::needs_replay_results(selector);
        let mut sample = Sample::new(selector, unix_ms());
        let mut scan = Scan::all(cluster, with_results).await?;
        while !sample.is_sufficient()
            && let Some(found) = scan.next().await?
        {
            sample.add(&found.view);
        }
        if sample.lacks_suggestions() {
            scan = Scan::all(cluster, with_results).await?;
            while let Some(found) = scan.next().await? {
                sample.add_if_similar(&found.view);
            }
        }
        Ok(Some(sample.into_views()))
    }

    /// The store looks a term such as `epoch=1` up among the labels. Testing the field too would make the scripts that
    /// use such a label select, and perhaps delete, other recordings.
    fn explain_omission(&self, selector: &Selector) -> Option<String> {
        let indexed = selector.labels(&RecordingView::FIELDS);
        let key = indexed.keys().filter(|key| !self.labels.contains_key(*key)).min()?;
        Some(format!(
            "warning: = tests only the label {key}, not the field; numeric fields work with < and >"
        ))
    }
}

impl Listed for ArchiveView {}
impl Listed for BatchView {}
impl Listed for JobView {}
impl Listed for NodeView {}
impl Listed for PolicyDetails {}
impl Listed for ReplicaView {}
impl Listed for ShardView {}
impl Listed for TrashedView {}

/// The use that a command makes of the selected resources. It decides how strictly its selector is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The command deletes nothing.
    Use,
    /// The command deletes them, so a misspelled term that excludes nothing is refused.
    Delete,
    /// The command applies a retention policy. It is normal that nothing matches, unless a term is misspelled.
    Retention {
        /// Whether the policy deletes recordings.
        deletes: bool,
    },
}

impl Purpose {
    /// Returns the time at which to evaluate a selector. It is the store's if the command may delete recordings, so that
    /// a wrong clock on this machine cannot make a term such as `age>1y` match new ones.
    pub async fn unix_ms(self, cluster: &Cluster) -> Result<u64> {
        Ok(if self == Purpose::Use { unix_ms() } else { cluster.store.unix_ms().await? })
    }
}

/// Checks a selector against the cluster's resources. `listed` is what the cluster returned for it.
///
/// Prints a warning for each doubtful term. Fails if the selector is malformed or matches nothing.
pub async fn check<V: Listed>(
    cluster: &Cluster,
    selector: &Selector,
    listed: &[V],
    purpose: Purpose,
) -> Result<()> {
    if is_beyond_doubt(selector, listed, unix_ms()) {
        return Ok(());
    }
    let sample = V::fetch_sample(cluster, selector).await?;
    let omitted = sample.iter().flatten().find(|view| listed.is_empty() && view.matches(selector, unix_ms()));
    if let Some(text) = omitted.and_then(|view| view.explain_omission(selector)) {
        output::eprint_line(format_args!("heddle: {text}"));
    }
    check_against(selector, sample.as_deref().unwrap_or(listed), V::NOUN, purpose)
}

/// Like [`check`], for a caller that has all resources. `noun` names one of them in the error for no match.
pub fn check_against<V: Selectable>(
    selector: &Selector,
    all: &[V],
    noun: &str,
    purpose: Purpose,
) -> Result<()> {
    for warning in judge(selector, &Diagnosis::new(selector, all, unix_ms()), noun, purpose)? {
        output::eprint_line(format_args!("heddle: {warning}"));
    }
    Ok(())
}

/// Returns the messages to print for a diagnosis, or the error that ends the command.
fn judge(selector: &Selector, diagnosis: &Diagnosis, noun: &str, purpose: Purpose) -> Result<Vec<String>> {
    let shown = quoted(&selector.to_string());
    let problems = &diagnosis.problems;
    if let Some(problem) = problems.iter().find(|problem| problem.severity == Severity::Malformed) {
        return Err(coded(USAGE, format!("invalid selector: {}", plain(&problem.text))));
    }
    let mut misspelled = problems.iter().filter(|problem| problem.severity == Severity::Misspelled);
    if !diagnosis.has_match {
        let reasons: String =
            problems.iter().map(|problem| format!("\n  {}", plain(&problem.text))).collect();
        let text = format!("no {noun} matches the selector {shown}{reasons}");
        let is_normal = matches!(purpose, Purpose::Retention { .. }) && misspelled.next().is_none();
        return if is_normal { Ok(vec![text]) } else { Err(ErrorKind::NoMatch.error(NOTHING, text)) };
    }
    if matches!(purpose, Purpose::Delete | Purpose::Retention { deletes: true })
        && let Some(problem) = misspelled.find(|problem| problem.is_negative)
    {
        let text = format!(
            "refusing to delete with the selector {shown}; correct or remove this term:\n  {}",
            plain(&problem.text)
        );
        return Err(coded(USAGE, text));
    }
    Ok(problems.iter().map(|problem| format!("warning: {}", plain(&problem.text))).collect())
}
