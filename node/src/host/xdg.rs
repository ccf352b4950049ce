//! Heddle's directories under the user's XDG base directories.

use std::ffi::OsString;
use std::path::PathBuf;

/// One of the XDG base directories.
#[derive(Clone, Copy, Debug)]
pub enum BaseDir {
    /// `$XDG_DATA_HOME`, or `~/.local/share`.
    Data,
    /// `$XDG_STATE_HOME`, or `~/.local/state`.
    State,
    /// `$XDG_CACHE_HOME`, or `~/.cache`.
    Cache,
}

/// Returns the directory `heddle` in `base`, or `None` if its variable is not set and the user has no home
/// directory.
///
/// An empty variable counts as unset, as the XDG specification requires.
pub fn heddle_dir(base: BaseDir) -> Option<PathBuf> {
    resolve(base, |name| if name == "HOME" { home_dir().map(Into::into) } else { std::env::var_os(name) })
}

/// Returns `$HOME`, or the user's home directory from the password database if that variable is not set.
pub fn home_dir() -> Option<PathBuf> {
    std::env::home_dir().filter(|dir| !dir.as_os_str().is_empty())
}

fn resolve(base: BaseDir, environment: impl Fn(&str) -> Option<OsString>) -> Option<PathBuf> {
    let (variable, default) = match base {
        BaseDir::Data => ("XDG_DATA_HOME", ".local/share"),
        BaseDir::State => ("XDG_STATE_HOME", ".local/state"),
        BaseDir::Cache => ("XDG_CACHE_HOME", ".cache"),
    };
    let path = |name| environment(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let dir = path(variable).or_else(|| Some(path("HOME")?.join(default)))?;
    Some(dir.join("heddle"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_variable_counts_as_unset() {
        let state_dir = |xdg: &str, home: &str| {
            resolve(BaseDir::State, |name| Some(if name == "HOME" { home } else { xdg }.into()))
        };
        assert_eq!(state_dir("/state", "/home"), Some("/state/heddle".into()));
        assert_eq!(state_dir("", "/home"), Some("/home/.local/state/heddle".into()));
        assert_eq!(state_dir("", ""), None);
    }
}
