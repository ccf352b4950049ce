//! Carries an emulator in an export file, and keeps those that the user has agreed to run.
//!
//! The sender of a file controls all of its contents, including labels, so nothing in a store can stand for consent. An
//! emulator is trusted only if it is in the user's directory `emulators/BUILD`. Even then, it runs in the namespaces of an
//! uploaded emulator.

use super::{check_namespaces, extract, launcher, pack_executable, stored_copies, without_redundant};
use crate::error::Unsupported;
use crate::files::blocks::BlockCache;
use crate::host::xdg::{BaseDir, heddle_dir};
use crate::qemu::install::builds::{PREFIX, QemuBuild};
use crate::qemu::install::{cache, discovery};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use heddle_link::private::private_dir;
use heddle_proto::qemu::{BROUGHT, QemuSpec};
use heddle_store::StoreClient;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The attachment, and the file in an emulator's directory, that holds its [`Description`].
const DESCRIPTION: &str = "emulator.json";
/// The attachment that holds the emulator's files.
const ARCHIVE: &str = "emulator.tar";

/// The facts that are needed to start a packed emulator.
#[derive(Serialize, Deserialize)]
struct Description {
    /// The current name of the build. A recording of release 0.4.0 has a former name.
    name: String,
    /// The stored form of the build, without files.
    spec: QemuSpec,
}

impl Description {
    fn modules(&self) -> Vec<PathBuf> {
        self.spec.arguments.iter().map(PathBuf::from).collect()
    }
}

/// An emulator with its modules and libraries.
pub struct Portable {
    description: Description,
    tar: Bytes,
}

impl Portable {
    /// Returns the emulator in the attachments of an export file, if there is one.
    pub fn from_attachments(attachments: &BTreeMap<String, Bytes>) -> Result<Option<Portable>> {
        let (Some(description), Some(tar)) = (attachments.get(DESCRIPTION), attachments.get(ARCHIVE)) else {
            return Ok(None);
        };
        let description =
            serde_json::from_slice(description).context("cannot parse the emulator's description")?;
        Ok(Some(Portable { description, tar: tar.clone() }))
    }

    /// Returns the attachments that carry this emulator.
    pub fn into_attachments(self) -> Result<BTreeMap<String, Bytes>> {
        Ok([(DESCRIPTION.into(), serde_json::to_vec(&self.description)?.into()), (ARCHIVE.into(), self.tar)]
            .into())
    }

    /// Packs the build `name`, which may be installed, imported or in the store.
    pub async fn pack(store: &StoreClient, name: &str) -> Result<Portable> {
        let owned_name = name.to_string();
        if let Some(portable) =
            tokio::task::spawn_blocking(move || Portable::from_host(&owned_name)).await??
        {
            return Ok(portable);
        }
        let copies = without_redundant(stored_copies(store, &format!("{BROUGHT}{name}")).await?);
        let stored = copies.first().and_then(|copy| Some((copy, copy.qemu()?, copy.qemu()?.files.first()?)));
        let Some((copy, spec, tar)) = stored else {
            bail!(Unsupported(format!("{name} is neither installed on this machine nor in the store")));
        };
        let tar = BlockCache::new(store.clone()).reading(copy.id).image(tar).await?;
        let spec = QemuSpec { files: vec![], ..spec.clone() };
        Ok(Portable { description: Description { name: copy.build.clone(), spec }, tar })
    }

    fn from_host(name: &str) -> Result<Option<Portable>> {
        if let Some(build) = discovery::named(name) {
            let packed = pack_executable(&build)?;
            let description = Description { name: packed.build.name.clone(), spec: packed.spec(vec![]) };
            return Ok(Some(Portable { description, tar: packed.tar.into() }));
        }
        let Ok(dir) = directory(name) else { return Ok(None) };
        let Some(description) = cache::read(&dir.join(DESCRIPTION)) else { return Ok(None) };
        let mut archive = tar::Builder::new(vec![]);
        archive.mode(tar::HeaderMode::Deterministic);
        archive
            .append_dir_all("", dir.join("files"))
            .with_context(|| format!("cannot pack {}", dir.display()))?;
        Ok(Some(Portable { description, tar: archive.into_inner()?.into() }))
    }

    /// Makes this emulator the one that replays the user's recordings of the build `name`, unless that build is installed.
    /// Returns its directory. This call blocks.
    pub fn trust(&self, name: &str) -> Result<PathBuf> {
        check_namespaces().map_err(|error| Unsupported(format!("{error:#}")))?;
        let dir = directory(name)?;
        let parent = dir.parent().context("the directory of the emulators has no parent")?;
        private_dir(parent, true)?;
        let staging =
            tempfile::tempdir_in(parent).with_context(|| format!("cannot write {}", parent.display()))?;
        let new = staging.path().join("new");
        let old = staging.path().join("old");
        std::fs::create_dir(&new)?;
        let Description { name: current_name, spec } = &self.description;
        extract(&new, current_name, spec, &self.description.modules(), &[&self.tar])?;
        let program = std::fs::read(new.join("files").join(spec.program.trim_start_matches('/')))?;
        ensure!(
            is_for_this_host(&program),
            Unsupported(format!("{name} was built for another CPU than this machine has"))
        );
        cache::write(&new.join(DESCRIPTION), &self.description)?;
        let _missing = std::fs::rename(&dir, old);
        std::fs::rename(&new, &dir).with_context(|| format!("cannot write {}", dir.display()))?;
        Ok(dir)
    }
}

/// Returns the trusted emulator for recordings of the build `name`, if there is one.
pub fn find(name: &str) -> Option<QemuBuild> {
    let dir = directory(name).ok()?;
    let description: Description = cache::read(&dir.join(DESCRIPTION))?;
    let build = launcher(&dir, &description.name, &description.spec, &description.modules());
    let build =
        build.inspect_err(|error| tracing::warn!("cannot use the imported {name}: {error:#}")).ok()?;
    Some(QemuBuild { name: name.into(), ..build })
}

fn directory(name: &str) -> Result<PathBuf> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    ensure!(name.starts_with(PREFIX) && name.chars().all(is_plain), "invalid QEMU version name {name:?}");
    let data = heddle_dir(BaseDir::Data).context("this user has no home directory")?;
    Ok(std::path::absolute(data.join("emulators").join(name))?)
}

/// Returns whether an executable is for the same CPU as this process.
fn is_for_this_host(program: &[u8]) -> bool {
    let file = elf::ElfBytes::<elf::endian::AnyEndian>::minimal_parse(program);
    file.is_ok_and(|file| match std::env::consts::ARCH {
        "x86_64" => file.ehdr.e_machine == elf::abi::EM_X86_64,
        "aarch64" => file.ehdr.e_machine == elf::abi::EM_AARCH64,
        _ => true,
    })
}
