//! Creates directories that only their owner can access. Heddle's directories contain guest memory and
//! console input, which may be secret.

use crate::LinkError;
use std::fs;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::Path;

/// Full access for the owner and none for other users.
const OWNER: u32 = 0o700;
/// The sticky bit. It marks a shared directory such as `/tmp`, whose mode Heddle must not change.
const STICKY: u32 = 0o1000;

/// Creates a directory that only its owner can access. If the directory exists, its permissions are changed
/// only if it is empty or `is_ours` is true. Any other directory may be in use for something else.
pub fn private_dir(dir: &Path, is_ours: bool) -> Result<(), LinkError> {
    fs::DirBuilder::new().recursive(true).mode(OWNER).create(dir).map_err(LinkError::file("create", dir))?;
    let found = fs::metadata(dir).map_err(LinkError::file("inspect", dir))?;
    let is_open = found.mode() & 0o077 != 0 && found.mode() & STICKY == 0;
    let is_mine = found.uid() == rustix::process::geteuid().as_raw();
    if is_open
        && is_mine
        && (is_ours || fs::read_dir(dir).map_err(LinkError::file("read", dir))?.next().is_none())
    {
        // Some file systems do not support permissions.
        if let Err(error) = fs::set_permissions(dir, fs::Permissions::from_mode(OWNER)) {
            tracing::warn!(%error, dir = %dir.display(), "cannot make the directory private");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restricts_only_empty_or_heddle_directories() {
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
