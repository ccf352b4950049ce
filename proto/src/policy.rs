//! Policies: maintenance that the cluster repeats on a schedule, such as archiving, deleting, auditing and backing up.

pub mod expiry;
mod run;
mod sample;

pub use run::{Run, RunResult, Step, StepReport};
pub use sample::{InvalidSample, Sample};

use crate::selector::{BadSelector, Selector};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The key prefix of the store's rows that hold policies, and of their copies in archives and backups.
pub const KEY: &str = "policy/";
/// The default of [`Policy::max_delete_percent`].
pub const MAX_DELETE_PERCENT: u8 = 25;
/// The number of recordings that one run may always delete, whatever their share is.
pub const DELETIONS_ALWAYS_ALLOWED: u64 = 10;
/// The default of [`Policy::priority`], which is below that of users' work.
pub const PRIORITY: i32 = -10;
/// The highest [`PolicySpec::max_disk_percent`]. The rest of the disk takes new recordings while old ones are archived.
const DISK_PERCENT_MAX: u8 = 90;
/// The maximum length of a policy's name.
const NAME_BYTES_MAX: usize = 40;
/// The maximum length of a selector or a URL.
const TEXT_BYTES_MAX: usize = 4096;

/// The settings of a policy. Each run performs the actions that are enabled, in the order of [`Step::ALL`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Policy {
    /// The unique name.
    pub name: String,
    /// The selector of the recordings that the policy applies to, or `None` for all recordings.
    pub selector: Option<String>,
    /// The time from the start of one run to the start of the next.
    pub every_seconds: u64,
    /// Whether to replay the recordings that have not been verified yet.
    pub verify: bool,
    /// The sample of recordings that each run audits.
    pub audit: Option<Sample>,
    /// The age at which a recording moves to the archive.
    pub archive_after_seconds: Option<u64>,
    /// The disk space per replica above which the oldest recordings move to the archive.
    pub max_local_bytes: Option<u64>,
    /// The age at which a recording is deleted.
    pub delete_after_seconds: Option<u64>,
    /// The largest share of the selected recordings that one run deletes. A run that would delete more deletes nothing.
    pub max_delete_percent: u8,
    /// Whether to compact the archive.
    pub compact: bool,
    /// The URL to which the whole cluster is backed up.
    pub backup: Option<String>,
    /// The interval at which a backup also reads all its data back.
    pub verify_backup_every_seconds: Option<u64>,
    /// The scheduling priority of the policy's batches.
    pub priority: i32,
}

impl Default for Policy {
    fn default() -> Policy {
        Policy {
            name: String::new(),
            selector: None,
            every_seconds: 0,
            verify: false,
            audit: None,
            archive_after_seconds: None,
            max_local_bytes: None,
            delete_after_seconds: None,
            max_delete_percent: MAX_DELETE_PERCENT,
            compact: false,
            backup: None,
            verify_backup_every_seconds: None,
            priority: PRIORITY,
        }
    }
}

/// A [`Policy`] with the settings that were added after that type was released.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct PolicySpec {
    /// The other settings.
    #[serde(flatten)]
    pub policy: Policy,
    /// The time for which deleted recordings stay in the [trash](crate::trash), or `None` for the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grace_seconds: Option<u64>,
    /// The usage of a replica's disk above which the oldest recordings move to the archive, even between runs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_disk_percent: Option<u8>,
}

impl PolicySpec {
    /// Combines the settings.
    pub fn new(policy: Policy, grace_seconds: Option<u64>) -> PolicySpec {
        PolicySpec { policy, grace_seconds, max_disk_percent: None }
    }

    /// Sets [`PolicySpec::max_disk_percent`].
    pub fn with_max_disk(self, max_disk_percent: Option<u8>) -> PolicySpec {
        PolicySpec { max_disk_percent, ..self }
    }

    /// Parses and validates the settings, like [`Policy::from_json`].
    pub fn from_json(json: &[u8]) -> Result<PolicySpec, InvalidPolicy> {
        let mut given: Map<String, Value> = serde_json::from_slice(json)?;
        let grace_seconds = serde_json::from_value(given.remove("grace_seconds").unwrap_or_default())?;
        let max_disk_percent = serde_json::from_value(given.remove("max_disk_percent").unwrap_or_default())?;
        let spec = PolicySpec { policy: Policy::from_map(given)?, grace_seconds, max_disk_percent };
        spec.validate().map(|()| spec)
    }

    /// Like [`Policy::validate`], with all settings.
    pub fn validate(&self) -> Result<(), InvalidPolicy> {
        if self.max_disk_percent.is_some_and(|percent| !(1..=DISK_PERCENT_MAX).contains(&percent)) {
            return Err(InvalidPolicy::Rule(
                "the limit on disk usage must be from 1% to 90%, because new recordings need room while old ones move",
            ));
        }
        self.policy.validate_with(self.archives())
    }

    /// Like [`Policy::archives`], with all settings.
    pub fn archives(&self) -> bool {
        self.policy.archives() || self.max_disk_percent.is_some()
    }

    /// Like [`Policy::has_step`], with all settings.
    pub fn has_step(&self, step: Step) -> bool {
        self.policy.has_step(step)
            || (self.archives() && matches!(step, Step::Archive | Step::SaveResults | Step::Sweep))
    }
}

impl From<Policy> for PolicySpec {
    fn from(policy: Policy) -> PolicySpec {
        PolicySpec::new(policy, None)
    }
}

impl std::ops::Deref for PolicySpec {
    type Target = Policy;

    fn deref(&self) -> &Policy {
        &self.policy
    }
}

/// The reason why settings are not a valid policy.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidPolicy {
    /// The settings are not JSON of the expected structure.
    #[error("cannot parse the policy: {0}")]
    Json(#[from] serde_json::Error),
    /// The settings have a key that this release does not know.
    #[error("the policy has the unknown key {0:?}; check its spelling, or upgrade the coordinator")]
    UnknownKey(String),
    /// The name is empty or too long, or has other characters than those allowed.
    #[error("invalid policy name {0:?}: use 1 to {NAME_BYTES_MAX} lower-case letters, digits and dashes")]
    Name(String),
    /// The selector does not parse.
    #[error(transparent)]
    Selector(#[from] BadSelector),
    /// The settings break the rule that the text states.
    #[error("{0}")]
    Rule(&'static str),
}

impl Policy {
    /// Parses and validates a policy. An unknown key is an error, because ignoring a misspelled or newer setting could
    /// delete more than the user intended.
    pub fn from_json(json: &[u8]) -> Result<Policy, InvalidPolicy> {
        let policy = Policy::from_map(serde_json::from_slice(json)?)?;
        policy.validate().map(|()| policy)
    }

    fn from_map(given: Map<String, Value>) -> Result<Policy, InvalidPolicy> {
        let known = serde_json::to_value(Policy::default())?;
        if let Some(key) = given.keys().find(|key| known.get(key).is_none()) {
            return Err(InvalidPolicy::UnknownKey(key.clone()));
        }
        Ok(serde_json::from_value(given.into())?)
    }

    /// Checks the name, the selector and the combination of settings.
    pub fn validate(&self) -> Result<(), InvalidPolicy> {
        self.validate_with(self.archives())
    }

    fn validate_with(&self, archives: bool) -> Result<(), InvalidPolicy> {
        let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if !(1..=NAME_BYTES_MAX).contains(&self.name.len()) || !self.name.bytes().all(is_allowed) {
            return Err(InvalidPolicy::Name(self.name.clone()));
        }
        self.parse_selector()?;
        let uses_selector =
            self.verify || self.audit.is_some() || archives || self.delete_after_seconds.is_some();
        let deletes_first =
            self.delete_after_seconds.zip(self.archive_after_seconds).is_some_and(|(d, a)| d <= a);
        let rules = [
            (
                uses_selector || self.compact || self.backup.is_some(),
                "the policy does nothing; it must verify, audit, archive, delete, compact or back up",
            ),
            (self.every_seconds > 0, "the policy's interval must be at least one second"),
            (
                self.selector.is_some() || self.delete_after_seconds.is_none(),
                "a policy that deletes needs a selector; the selector `name` matches all recordings",
            ),
            (
                self.selector.is_none() || (uses_selector && self.backup.is_none()),
                "a backup or a compaction covers all recordings, so give it a policy without a selector",
            ),
            (!deletes_first, "the policy would delete recordings before it archives them"),
            (
                self.delete_after_seconds != Some(0),
                "the age at which recordings are deleted must not be zero",
            ),
            ((1..=100).contains(&self.max_delete_percent), "the limit on deletions must be from 1% to 100%"),
            (
                self.backup.is_some() || self.verify_backup_every_seconds.is_none(),
                "the policy makes no backup that it could verify",
            ),
            (
                [&self.selector, &self.backup].into_iter().flatten().all(|text| text.len() <= TEXT_BYTES_MAX),
                "the policy's selector and URL may have at most 4096 bytes each",
            ),
        ];
        rules.into_iter().find(|(holds, _)| !holds).map_or(Ok(()), |(_, rule)| Err(InvalidPolicy::Rule(rule)))
    }

    /// Returns the selector. A policy without one gets a selector that matches all recordings.
    pub fn parse_selector(&self) -> Result<Selector, BadSelector> {
        self.selector.as_deref().map_or(Ok(Selector::default()), str::parse)
    }

    /// Returns whether the policy moves recordings to the archive.
    pub fn archives(&self) -> bool {
        self.archive_after_seconds.is_some() || self.max_local_bytes.is_some()
    }

    /// Returns whether the policy's runs include this step.
    pub fn has_step(&self, step: Step) -> bool {
        match step {
            Step::Verify => self.verify,
            Step::AuditArchive | Step::Audit => self.audit.is_some(),
            Step::Delete => self.delete_after_seconds.is_some(),
            Step::Archive | Step::SaveResults => self.archives(),
            Step::Sweep => self.archives() || self.delete_after_seconds.is_some(),
            Step::Compact => self.compact,
            Step::Backup => self.backup.is_some(),
            Step::VerifyBackup => self.verify_backup_every_seconds.is_some(),
        }
    }

    /// Returns the number of recordings that one run may delete, if the selector matches `selected` recordings.
    pub fn deletion_limit(&self, selected: u64) -> u64 {
        (selected * u64::from(self.max_delete_percent) / 100).max(DELETIONS_ALWAYS_ALLOWED)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(settings: &str) -> Result<Policy, String> {
        let json = format!(r#"{{"name": "p", "every_seconds": 60, {settings}}}"#);
        Policy::from_json(json.as_bytes()).map_err(|error| error.to_string())
    }

    #[test]
    fn valid_policy_survives_a_round_trip() {
        let policy = parse(r#""selector": "a=b", "audit": "7%", "delete_after_seconds": 9"#).unwrap();
        assert_eq!((policy.max_delete_percent, policy.priority), (25, -10));
        assert_eq!(Policy::from_json(&serde_json::to_vec(&policy).unwrap()).unwrap(), policy);
    }

    #[test]
    fn rejects_mistakes() {
        for (settings, expected) in [
            (r#""selecter": "a=b", "verify": true"#, "unknown key \"selecter\""),
            (r#""verify": false"#, "does nothing"),
            (r#""verify": true, "name": "A_b""#, "invalid policy name"),
            (r#""verify": true, "selector": "a>=1""#, "not a valid selector"),
            (r#""verify": true, "selector": """#, "not a valid selector"),
            (r#""delete_after_seconds": 9"#, "needs a selector"),
            (r#""selector": "a", "backup": "file:/b""#, "covers all recordings"),
            (
                r#""selector": "a", "archive_after_seconds": 9, "delete_after_seconds": 8"#,
                "before it archives",
            ),
            (r#""verify": true, "verify_backup_every_seconds": 9"#, "no backup"),
        ] {
            let error = parse(settings).unwrap_err();
            assert!(error.contains(expected), "{settings}: {error}");
        }
    }

    #[test]
    fn disk_limit_alone_makes_a_policy_that_archives() {
        let parse = |percent| {
            let json = format!(
                r#"{{"name": "p", "every_seconds": 1, "selector": "a", "max_disk_percent": {percent}}}"#
            );
            PolicySpec::from_json(json.as_bytes())
        };
        let spec = parse(90).unwrap();
        let steps = Vec::from_iter(Step::ALL.into_iter().filter(|step| spec.has_step(*step)));
        assert_eq!(steps, [Step::Archive, Step::SaveResults, Step::Sweep]);
        assert_eq!(PolicySpec::from_json(&serde_json::to_vec(&spec).unwrap()).unwrap(), spec);
        for percent in [0, 91] {
            assert!(parse(percent).unwrap_err().to_string().contains("from 1% to 90%"));
        }
    }

    #[test]
    fn deletion_limit_is_a_share_with_a_floor() {
        let limits = [0, 10, 44, 1000].map(|selected| Policy::default().deletion_limit(selected));
        assert_eq!(limits, [10, 10, 11, 250]);
    }
}
