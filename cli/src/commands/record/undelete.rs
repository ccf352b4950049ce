//! `heddle undelete`: takes recordings out of the trash.

use crate::args::{Format, Undelete};
use crate::catalog::recordings::{self, Recording, name_and_id, print_dry_run, print_for_programs};
use crate::catalog::selection::Purpose;
use crate::catalog::{exposure, trash};
use crate::cluster::Cluster;
use crate::exit::{OK, USAGE, coded};
use anyhow::Result;

/// Undeletes the recordings that the command names or selects.
pub async fn run(cluster: &Cluster, command: Undelete, format: Format) -> Result<u8> {
    // Accept the type of resource too, because `heddle delete` requires it.
    let names = match command.recordings.as_slice() {
        [kind, names @ ..]
            if ["recording", "recordings"].contains(&kind.as_str())
                && (!names.is_empty() || command.selector.is_some()) =>
        {
            names
        }
        names => names,
    };
    let mut selected = match &command.selector {
        Some(_) if !names.is_empty() => {
            return Err(coded(USAGE, "give either names or a selector, not both"));
        }
        Some(selector) => trash::selected(cluster, selector, Purpose::Use).await?,
        None => vec![],
    };
    for name in names {
        selected.push(recordings::find_in_trash(&cluster.store, name).await?);
    }
    if command.dry_run {
        exposure::warn_about_labels(cluster, &selected, None, true).await;
        return print_dry_run(&selected, "undeleted", format);
    }
    trash::undelete(cluster, &Vec::from_iter(selected.iter().map(Recording::id))).await?;
    for recording in &selected {
        eprintln!("undeleted {}", name_and_id(recording));
    }
    exposure::warn_about_labels(cluster, &selected, None, false).await;
    print_for_programs(&selected, format).map(|()| OK)
}
