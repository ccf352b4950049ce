//! Reconstructs the names that earlier releases gave to QEMU builds, which their recordings still use.

use crate::qemu::install::builds::{QemuBuild, arch_in_name};
use crate::qemu::install::{cache, firmware};
use anyhow::{Context, Result};
use heddle_proto::Hash;
use std::collections::BTreeSet;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;

/// The file extensions that release 0.4.0 treated as firmware.
const FIRMWARE: [&str; 4] = ["bin", "rom", "elf", "img"];
/// The size of the largest file that release 0.4.0 treated as firmware.
const FIRMWARE_BYTES_MAX: u64 = 4 << 20;

/// Fills in the names that earlier releases may have used for this build.
pub(super) fn with_former_names(mut build: QemuBuild) -> Result<QemuBuild> {
    if build.former_names.is_empty() {
        let stamps = cache::stamps(&build);
        build.former_names = former_names(&build)?;
        if cache::get(&build.program).is_some_and(|cached| cached.name == build.name) {
            cache::put(&build, stamps);
        }
    }
    Ok(build)
}

/// Returns all names that earlier releases may have given this build.
///
/// They took the architecture from the executable's file name. Release 0.4.0 included every installed firmware file in the hash, so the name changed whenever a file was
/// added. This function reconstructs each past set of files from their change times, and returns one name for
/// each set.
fn former_names(build: &QemuBuild) -> Result<Vec<String>> {
    let mut files = vec![];
    for path in firmware::files_in(&build.firmware) {
        let kind = path.extension().and_then(|extension| extension.to_str()).unwrap_or_default();
        let metadata =
            std::fs::metadata(&path).with_context(|| format!("cannot inspect {}", path.display()))?;
        if FIRMWARE.contains(&kind) && metadata.len() <= FIRMWARE_BYTES_MAX {
            let content = std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
            let link = std::fs::symlink_metadata(&path)
                .with_context(|| format!("cannot inspect {}", path.display()))?;
            let changed_at = |metadata: &Metadata| (metadata.ctime(), metadata.ctime_nsec());
            let name = path.file_name().unwrap_or_default().as_encoded_bytes().to_vec();
            files.push((
                changed_at(&metadata).max(changed_at(&link)),
                [name, Hash::of(&content).0.to_vec()].concat(),
            ));
        }
    }
    // `i64::MIN` represents the time before any firmware was installed.
    let times: BTreeSet<(i64, i64)> =
        files.iter().map(|(changed_at, _)| *changed_at).chain([(i64::MIN, 0)]).collect();
    let arch = arch_in_name(&build.binary_name);
    let name = |time: &(i64, i64)| {
        let present = files.iter().filter(|(changed_at, _)| changed_at <= time);
        let hashes: Vec<u8> = present.flat_map(|(_, hash)| hash.iter().copied()).collect();
        build.name_with(arch, Hash::of(&[build.hash.0, Hash::of(&hashes).0].concat()))
    };
    let renamed = (arch != build.arch).then(|| build.name_with(arch, build.hash));
    Ok(times.iter().map(name).chain(renamed).collect())
}
