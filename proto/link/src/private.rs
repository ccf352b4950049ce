//! Directories that only their owner enters: they hold what guests had in memory and what was
//! typed at them.

use crate::LinkError;
use std::fs;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::Path;

/// What the owner may do, and nobody else anything.
const OWNER: u32 = 0o700;
/// Others may write here, and not remove what is not theirs, as in `/tmp`: no directory of ours.
const STICKY: u32 = 0o1000;

/// Makes a directory for the owner alone. One that is there is closed to others if it is empty, or if
/// `is_ours` says that it is Heddle's: else it may be anybody's.
pub fn private_dir(dir: &Path, is_ours: bool) -> Result<(), LinkError> {
    fs::DirBuilder::new().recursive(true).mode(OWNER).create(dir).map_err(LinkError::file("create", dir))?;
    let found = fs::metadata(dir).map_err(LinkError::file("look at", dir))?;
    let is_open = found.mode() & 0o077 != 0 && found.mode() & STICKY == 0;
    let is_mine = found.uid() == rustix::process::geteuid().as_raw();
    if is_open
        && is_mine
        && (is_ours || fs::read_dir(dir).map_err(LinkError::file("read", dir))?.next().is_none())
    {
        // Some file systems have no owners.
        if let Err(error) = fs::set_permissions(dir, fs::Permissions::from_mode(OWNER)) {
            tracing::warn!(%error, dir = %dir.display(), "others may read what is stored there");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_heddles_is_closed_and_what_is_not_stays() {
        let dir = tempfile::tempdir().unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o7777;
        let open = |name: &str, mode: u32| {
            let path = dir.path().join(name);
            fs::create_dir(&path).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            path
        };
        let new = dir.path().join("a/b");
        private_dir(&new, false).unwrap();
        assert_eq!((mode(&new), mode(new.parent().unwrap())), (0o700, 0o700));
        let cases = [
            ("empty", 0o755, "", 0o700),
            ("ours", 0o755, "mark", 0o700),
            ("home", 0o755, "x", 0o755),
            ("tmp", 0o1777, "mark", 0o1777),
        ];
        for (name, before, file, after) in cases {
            let path = open(name, before);
            if !file.is_empty() {
                fs::write(path.join(file), "").unwrap();
            }
            private_dir(&path, file == "mark").unwrap();
            assert_eq!(mode(&path), after, "{name}");
        }
    }
}
