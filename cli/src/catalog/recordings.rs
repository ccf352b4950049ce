//! Resolves the recording names, selectors and labels on a command line.

use crate::args::Format;
use crate::catalog::scan::{Found, Scan};
use crate::catalog::selection::{self, Purpose};
use crate::catalog::unreadable::warn_about_unreadable;
use crate::catalog::views::recording_view;
use crate::cluster::Cluster;
use crate::exit::{ErrorKind, NOTHING, OK, USAGE, coded, exit_code};
use crate::output::{self, counted, plain, quoted};
use anyhow::Result;
pub use heddle_coordinator_client::Recording;
use heddle_coordinator_client::recordings::Listing;
use heddle_proto::manifest::HOLD;
use heddle_proto::policy::expiry::{is_misspelled_hold, labels_needed_to_delete};
use heddle_proto::run::RunOutcome;
use heddle_proto::selector::Selector;
use heddle_proto::v1;
use heddle_proto::wire::RecordingState;
use heddle_store::StoreClient;
use heddle_store::wire::TrashScope;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Returns the newest recording with this name, or else the recording whose id starts with `name`.
pub async fn find(store: &StoreClient, name: &str) -> Result<Recording> {
    match find_in(Listing::fetch_named(store, name).await?, name) {
        Err(error) if exit_code(&error) == NOTHING && name.ends_with(".heddle") => {
            let hint = match Path::new(name).exists() {
                true => format!("to use exported recordings, run `heddle import {}` first", quoted(name)),
                false => "there is no such file either".into(),
            };
            Err(coded(NOTHING, format!("no recording {name:?}; {hint}")))
        }
        Err(error) => Err(explain_missing(store, name).await.unwrap_or(error)),
        found => found,
    }
}

/// Like [`find`], but searches a listing that was already fetched.
pub fn find_in(listing: Listing, name: &str) -> Result<Recording> {
    Ok(warn_about_unreadable(listing)?.into_named(name)?)
}

/// Returns the finished recordings that match a selector, oldest first. Fails if there are none.
pub async fn selected(cluster: &Cluster, selector: &Selector) -> Result<Vec<Recording>> {
    selected_for(cluster, selector, Purpose::Use).await
}

/// Like [`selected`], but checks the selector as strictly as `purpose` requires. For a retention policy, the result
/// may be empty.
pub(crate) async fn selected_for(
    cluster: &Cluster,
    selector: &Selector,
    purpose: Purpose,
) -> Result<Vec<Recording>> {
    let now = purpose.unix_ms(cluster).await?;
    let scan = Scan::matches(cluster, selector, now, None).await?;
    let (mut list, views): (Vec<_>, Vec<_>) =
        scan.collect(|found| (found.recording, found.view)).await?.into_iter().unzip();
    selection::check(cluster, selector, &views, purpose).await?;
    if matches!(purpose, Purpose::Delete | Purpose::Retention { deletes: true }) {
        require_labels(selector, &mut list);
    }
    let matched = list.len();
    list.retain(|recording| recording.row.state != RecordingState::Recording);
    if list.is_empty() && !matches!(purpose, Purpose::Retention { .. }) {
        let selector = quoted(&selector.to_string());
        let running = counted(matched, "matching recording");
        let text =
            format!("no finished recording matches the selector {selector}; skipped {running} in progress");
        return Err(ErrorKind::NoMatch.error(NOTHING, text));
    }
    if list.len() < matched && matches!(purpose, Purpose::Use) {
        eprintln!("heddle: skipping {} in progress", counted(matched - list.len(), "matching recording"));
    }
    Ok(list)
}

/// Checks a policy's selector as [`selected_for`] does, without holding the recordings that it selects.
pub(crate) async fn check_for_policy(cluster: &Cluster, selector: &Selector, deletes: bool) -> Result<()> {
    let purpose = Purpose::Retention { deletes };
    let now = purpose.unix_ms(cluster).await?;
    let needed = if deletes { labels_needed_to_delete(selector) } else { vec![] };
    let mut unlabelled = vec![0; needed.len()];
    let mut newest = None;
    let visit = |Found { view, .. }| {
        if let Some(at) = needed.iter().position(|key| !view.labels.contains_key(*key)) {
            unlabelled[at] += 1;
        }
        newest.get_or_insert(view);
    };
    Scan::matches(cluster, selector, now, None).await?.for_each(visit).await?;
    selection::check(cluster, selector, newest.as_slice(), purpose).await?;
    for (key, count) in needed.into_iter().zip(unlabelled) {
        report_unlabelled(key, count);
    }
    Ok(())
}

/// Removes the recordings that a term such as `verified=yes` selects by the built-in field instead of by a label.
/// Earlier releases had no such field, so a script that deletes by that label must not start to delete other recordings.
pub(crate) fn require_labels(selector: &Selector, list: &mut Vec<Recording>) {
    for key in labels_needed_to_delete(selector) {
        let matched = list.len();
        list.retain(|recording| recording.manifest.labels.contains_key(key));
        report_unlabelled(key, matched - list.len());
    }
}

fn report_unlabelled(key: &str, count: usize) {
    let rule = match key {
        RunOutcome::FIELD => format!("only in negative terms; to delete by it, write {}", RunOutcome::LABEL),
        _ => format!("only for {key}=unreplayable and in negative terms"),
    };
    if count > 0 {
        eprintln!(
            "heddle: skipping {} without the label {key}; a command that deletes uses the built-in field {rule}",
            counted(count, "recording")
        );
    }
}

/// Returns whether a recording has a misspelled legal hold instead of a real one. If so, tells the user that the
/// recording is not deleted.
pub(crate) fn report_misspelled_hold(recording: &Recording) -> bool {
    let labels = &recording.manifest.labels;
    match labels.keys().find(|key| is_misspelled_hold(key)) {
        Some(key) if !labels.contains_key(HOLD) => {
            output::eprint_line(format_args!(
                "heddle: warning: {} is not deleted, because its label {key:?} may be a misspelling of {HOLD}; correct \
                 or remove the label with `heddle label`",
                name_and_id(recording)
            ));
            true
        }
        _ => false,
    }
}

/// Returns the recordings that match `selector` or, without a selector, the recording called `name`.
pub async fn selected_or_named(
    cluster: &Cluster,
    selector: Option<&Selector>,
    name: &str,
) -> Result<Vec<Recording>> {
    match selector {
        Some(selector) => selected(cluster, selector).await,
        None => Ok(vec![find(&cluster.store, name).await?]),
    }
}

/// Parses the values of `--label KEY=VALUE` options.
pub fn parse_labels(arguments: &[String]) -> Result<BTreeMap<String, String>> {
    let labels = arguments.iter().map(|label| {
        let pair = label.split_once('=').map(|(key, value)| (key.to_string(), value.to_string()));
        pair.ok_or_else(|| coded(USAGE, format!("--label {label}: expected KEY=VALUE")))
    });
    labels.collect()
}

/// Fails if a recording has no events, because any comparison with it would succeed.
pub fn ensure_events(recording: &Recording) -> Result<()> {
    match recording.row.committed_events {
        0 => Err(coded(NOTHING, format!("{} has no events", output::plain(&recording.manifest.name)))),
        _ => Ok(()),
    }
}

/// Fails if `--qemu` was given. Call this for a recording of the built-in machine, which QEMU cannot replay.
pub fn reject_qemu_option(qemu_paths: &[PathBuf], name: &str) -> Result<()> {
    if qemu_paths.is_empty() {
        return Ok(());
    }
    let text =
        format!("--qemu applies only to QEMU recordings, but {name} was recorded on the built-in machine");
    Err(coded(USAGE, text))
}

/// Prints the recordings that a `--dry-run` selected. `action` is a past participle such as "deleted".
pub fn print_dry_run(selected: &[Recording], action: &str, format: Format) -> Result<u8> {
    if output::is_machine_readable(format) {
        return print_for_programs(selected, format).map(|()| OK);
    }
    for recording in selected {
        output::line(name_and_id(recording))?;
    }
    output::line(format!("{} would be {action}", counted(selected.len(), "recording")))?;
    Ok(OK)
}

/// Lists the recordings that a command has processed, if `format` is meant for programs.
pub fn print_for_programs(recordings: &[Recording], format: Format) -> Result<()> {
    if !output::is_machine_readable(format) {
        return Ok(());
    }
    output::table::list(format, &recordings.iter().map(recording_view).collect::<Vec<_>>())
}

/// Formats a recording's name and short id for a terminal.
pub fn name_and_id(recording: &Recording) -> String {
    format!("{} ({})", plain(&recording.manifest.name), recording.id().short())
}

/// Returns the newest recording in the trash with this name, or else the one whose id starts with `name`.
pub(crate) async fn find_in_trash(store: &StoreClient, name: &str) -> Result<Recording> {
    let request = v1::ListRequest { name: name.into(), ..Default::default() };
    let found = Listing::fetch_in(store, request, TrashScope::Only).await?.into_named(name);
    found.map_err(|_| {
        coded(
            NOTHING,
            format!(
                "no recording {name:?} is in the trash; list the trash with `heddle get recordings --deleted`"
            ),
        )
    })
}

/// Returns the error for a name that no listed recording has, if the trash has one.
pub(crate) async fn explain_missing(store: &StoreClient, name: &str) -> Option<anyhow::Error> {
    find_in_trash(store, name).await.ok()?;
    let text = format!(
        "the recording {name:?} is in the trash; restore it with `heddle undelete {0}`, or purge it with `heddle delete \
         recording {0} --deleted`",
        quoted(name)
    );
    Some(coded(NOTHING, text))
}
