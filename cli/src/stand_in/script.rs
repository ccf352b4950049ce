//! Writes and reads stand-in scripts. The third line of a script is a comment that holds its settings as JSON.

use super::test_name::TestName;
use crate::args::StandInOptions;
use crate::catalog::recordings::parse_labels;
use crate::exit::{USAGE, coded};
use crate::output::quoted;
use anyhow::{Context, Result};
use heddle_node::qemu::install::stand_in::{HEADER, is_stand_in};
use heddle_proto::manifest::{HARTS_MAX, Sleep};
use rustix::fs::Access;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

/// The first argument with which a script starts Heddle.
pub const ENTER: &str = "stand-in";
/// The variable through which `heddle exec` names its directory to the stand-ins of `heddle shim`.
pub const RUN_VARIABLE: &str = "HEDDLE_EXEC";
/// The file in that directory that holds the [`Settings`] of the run.
const SETTINGS_FILE: &str = "settings.json";

/// The contents of a script.
#[derive(Clone, Serialize, Deserialize)]
pub struct Script {
    /// The real QEMU.
    pub qemu: PathBuf,
    /// The directory of the `heddle exec` that wrote the script.
    pub run_dir: Option<PathBuf>,
    #[serde(default)]
    pub settings: Settings,
}

/// The options with which a stand-in records.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    pub cluster: Option<String>,
    pub tls: Option<PathBuf>,
    pub labels: BTreeMap<String, String>,
    /// Whether to fail instead of running a guest that cannot be recorded.
    pub is_strict: bool,
    /// The number to which a guest's CPUs are reduced, if the user has asked for that.
    pub cpus_max: Option<u32>,
    /// The treatment of idle time, or `None` to follow each guest's `-icount sleep=`.
    pub sleep: Option<Sleep>,
    /// The chaos seed of the current run of the command.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub chaos_seed: Option<u64>,
    /// The tests that `heddle exec` itself runs in.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub outer_tests: Vec<TestName>,
    /// The variables that the recorder needs, even if the harness changes or clears the environment.
    pub environment: BTreeMap<String, String>,
    /// The QEMU programs at whose paths the harness finds stand-ins.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub covered: Vec<PathBuf>,
}

impl Settings {
    /// Returns the advice for a run that has left data in `outbox_dir`.
    pub fn upload_advice(&self, outbox_dir: &Path) -> String {
        let mut words = vec![outbox_dir.display().to_string()];
        words.extend(self.cluster.iter().flat_map(|cluster| ["--cluster".into(), cluster.clone()]));
        words.extend(self.tls.iter().flat_map(|dir| ["--tls".into(), dir.display().to_string()]));
        let words = Vec::from_iter(words.iter().map(|word| heddle_proto::finding::shell_quote(word)));
        format!(
            "the cluster has not received everything; upload the rest with: heddle import {}",
            words.join(" ")
        )
    }

    /// Returns the settings that a command line asks for, with paths that are valid in any working directory.
    pub fn new(options: &StandInOptions, cluster: Option<&str>, tls: Option<&Path>) -> Result<Settings> {
        let absolute = |path: &Path| {
            std::path::absolute(path).with_context(|| format!("cannot resolve {}", path.display()))
        };
        let cluster = match cluster {
            Some(dir) if !crate::cluster::is_url(dir) => Some(absolute(dir.as_ref())?.display().to_string()),
            other => other.map(String::from),
        };
        Ok(Settings {
            cluster,
            tls: tls.map(absolute).transpose()?,
            labels: parse_labels(&options.labels)?,
            is_strict: options.strict,
            cpus_max: options.smp.map(|limit| limit.unwrap_or(HARTS_MAX)),
            sleep: options.sleep,
            ..Settings::default()
        })
    }

    /// Reads the settings that `heddle exec` has saved.
    pub fn load(run_dir: &Path) -> Option<Settings> {
        serde_json::from_slice(&std::fs::read(run_dir.join(SETTINGS_FILE)).ok()?).ok()
    }

    /// Saves the settings for all stand-ins of one `heddle exec`.
    pub fn save(&self, run_dir: &Path) -> Result<()> {
        let path = run_dir.join(SETTINGS_FILE);
        std::fs::write(&path, serde_json::to_vec(self)?)
            .with_context(|| format!("cannot write {}", path.display()))
    }
}

impl Script {
    /// Writes the script into `dir`, under the name of its QEMU, and returns its path. Replaces only another stand-in.
    pub fn write(&self, dir: &Path) -> Result<PathBuf> {
        let path = self.path_in(dir)?;
        let heddle = std::env::current_exe().context("cannot find the path of the heddle program")?;
        let json = serde_json::to_string(self)?;
        let heddle = quoted(&heddle.to_string_lossy());
        let text = format!("{HEADER}# {json}\nexec {heddle} {ENTER} \"$0\" \"$@\"\n");
        // Renaming keeps a running stand-in intact, and does not follow a link.
        let new = dir.join(format!(".heddle-{}", rand::random::<u64>()));
        let mode = 0o777 & !heddle_node::host::user_settings::user_umask().unwrap_or(0o077);
        let written = std::fs::write(&new, text)
            .and_then(|()| std::fs::set_permissions(&new, Permissions::from_mode(mode)))
            .and_then(|()| std::fs::rename(&new, &path));
        written.with_context(|| format!("cannot write {}", path.display()))?;
        rustix::fs::access(&path, Access::EXEC_OK).with_context(|| {
            format!("cannot run programs in {}; is it mounted with noexec?", dir.display())
        })?;
        Ok(path)
    }

    /// Returns the path of the script in `dir`. Fails if a file that is not a stand-in has that path.
    pub fn path_in(&self, dir: &Path) -> Result<PathBuf> {
        let path = dir.join(self.qemu.file_name().unwrap_or_default());
        if path.symlink_metadata().is_ok() && !is_stand_in(&path) {
            let message =
                format!("{} exists and is not a stand-in; choose another directory", path.display());
            return Err(coded(USAGE, message));
        }
        Ok(path)
    }

    /// Reads a script. If it runs under `heddle exec`, adds the settings of that command.
    pub fn load(path: &Path) -> Result<Script> {
        let text =
            std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
        let json = text.lines().nth(2).and_then(|line| line.strip_prefix("# ")).unwrap_or_default();
        let mut script: Script = serde_json::from_str(json)
            .with_context(|| format!("{} is damaged; write it again with `heddle shim`", path.display()))?;
        let run_dir = script.run_dir.take().or_else(|| std::env::var_os(RUN_VARIABLE).map(PathBuf::from));
        if let Some(run) = run_dir.as_deref().and_then(Settings::load) {
            let own = std::mem::replace(&mut script.settings, run);
            script.settings.is_strict |= own.is_strict;
            script.settings.cpus_max = script.settings.cpus_max.or(own.cpus_max);
            script.settings.sleep = script.settings.sleep.or(own.sleep);
            for (key, value) in own.labels {
                script.settings.labels.entry(key).or_insert(value);
            }
            script.run_dir = run_dir;
        }
        Ok(script)
    }
}
