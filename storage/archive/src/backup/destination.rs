//! Decides whether a cluster may back up to a location, and starts a new backup there if necessary.

use crate::location::{self, Location};
use crate::names::new_owner;
use crate::owner::{self, Ownership};
use crate::settings::BACKUP_NOTES;
use crate::{Archive, Bucket, Catalog, Settings, Warn, results};
use anyhow::Result;
use heddle_proto::Hash;
use std::fmt;

/// The key prefix of the notes that mark a location in which the cluster has not yet managed to start its first backup.
const STARTING_NOTES: &str = "archive/starting-backup/";

/// What a backup may do at a location that does not hold this cluster's backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupMode {
    /// A user runs the backup and sees its warnings. An empty location is always accepted.
    Attended,
    /// Like `Attended`, but another cluster's backup is taken over.
    TakeOver,
    /// A policy runs the backup. An empty directory is refused if the cluster has backed up to it before, because the
    /// backup's disk is then probably not mounted on this node.
    Unattended,
}

/// The error for a location that the cluster must not back up to.
#[derive(Debug)]
pub struct Refusal {
    message: String,
    /// Whether the location used to hold this cluster's backup. If not, the URL is probably wrong.
    pub was_ours: bool,
}

impl fmt::Display for Refusal {
    fn fmt(&self, out: &mut fmt::Formatter) -> fmt::Result {
        out.write_str(&self.message)
    }
}

impl std::error::Error for Refusal {}

/// Opens this cluster's backup in `bucket`, whose location is `url`, or starts a new backup there.
///
/// A backup is recognised by the owner name that is stored in it. The URL is not enough, because a user may
/// mount several backup disks at the same path in turn.
pub async fn open(
    catalog: &Catalog,
    bucket: Bucket,
    url: &str,
    mode: BackupMode,
    warn: Warn,
) -> Result<Archive> {
    if let Some(archive) = catalog.settings().await?
        && (location::is_same(&archive.url, url)
            || owner::newest(&bucket)
                .await?
                .is_some_and(|newest| newest.owner == archive.owner || newest.owner == archive.claimant()))
    {
        let message =
            format!("{url} is the cluster's archive, or a copy of it; a backup needs a location of its own");
        return Err(Refusal { message, was_ours: false }.into());
    }
    let mut known = catalog.backups().await?;
    known.sort_by_key(|settings| !location::is_same(&settings.url, url));
    let unused = Settings { owner: new_owner(), is_backup: true, ..Settings::default() };
    let as_owner = |settings: &Settings| Archive {
        bucket: bucket.clone(),
        settings: Settings { url: url.into(), ..settings.clone() },
    };
    let mut found = None;
    for archive in known.iter().map(as_owner) {
        if matches!(archive.ownership().await?, Ownership::Ours | Ownership::OursUnmarked) {
            found = Some(archive);
            break;
        }
    }
    let archive = found.clone().unwrap_or_else(|| as_owner(known.first().unwrap_or(&unused)));
    let earlier_url =
        known.first().map(|settings| &*settings.url).filter(|known| location::is_same(known, url));
    let starting_key = format!("{STARTING_NOTES}{}", Hash::of(earlier_url.unwrap_or(url).as_bytes()).short());
    if found.is_none() {
        let was_ours = earlier_url.is_some() && catalog.note::<bool>(&starting_key).await?.is_none();
        check_new_location(&archive, was_ours, mode, warn).await?;
        if earlier_url.is_none() {
            // If the steps below fail, the next attempt must not conclude that a backup has been lost.
            catalog.set_note(&starting_key, &true).await?;
        }
    }
    // Store the owner name in the cluster before writing it to the backup. In the other order, a crash could
    // leave a backup that the cluster does not recognise as its own.
    let Settings { owner, .. } = &archive.settings;
    if !known.iter().any(|settings| settings.url == url && settings.owner == *owner) {
        let key = format!("{BACKUP_NOTES}{}-{owner}", Hash::of(url.as_bytes()).short());
        results::start_tracking(catalog, &archive).await?;
        catalog
            .set_note(&key, &Settings { epoch: archive.settings.epoch.max(1), ..archive.settings.clone() })
            .await?;
    }
    let archive = if found.is_some() { archive } else { archive.claim().await? };
    catalog.delete_note(&starting_key).await.map(|()| archive)
}

/// Checks that this cluster may start a backup at a location, and warns if the location is unexpectedly empty
/// or is being taken over. `was_ours` is true if the cluster has made a backup at this URL before.
async fn check_new_location(archive: &Archive, was_ours: bool, mode: BackupMode, warn: Warn) -> Result<()> {
    let url = &archive.settings.url;
    let refuse = |message| Err(anyhow::Error::new(Refusal { message, was_ours }));
    if archive.ownership().await? == Ownership::Empty {
        if was_ours
            && mode == BackupMode::Unattended
            && matches!(Location::parse(url)?, Location::Directory(_))
        {
            return refuse(format!(
                "the previous backup is not at {url} on this node, and nothing was written there. Mount the backup's \
                 disk on every node. If the backup is lost or the disk is new, run `heddle backup {url}` once"
            ));
        }
        if was_ours {
            warn(&format!(
                "the previous backup is not at {url}, so a new one is started; is the right disk mounted?"
            ));
        }
        return Ok(());
    }
    let kind = match owner::newest(&archive.bucket).await?.and_then(|owner| owner.is_backup) {
        Some(false) => {
            return refuse(format!("{url} is the archive of another cluster; choose an empty location"));
        }
        Some(true) => "the backup",
        None => "the backup or the archive",
    };
    let advice = match mode {
        BackupMode::Attended => "pass --take-over".to_string(),
        BackupMode::Unattended => format!("run `heddle backup {url} --take-over` once"),
        BackupMode::TakeOver => {
            warn(&format!("taking over {kind} at {url}; its previous owner can no longer write there"));
            return Ok(());
        }
    };
    refuse(format!(
        "{url} holds {kind} of another cluster, and nothing was changed there. Choose an empty location. If that \
         cluster is gone and this is its backup, {advice} to continue it"
    ))
}
