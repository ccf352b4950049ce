//! Stores, fetches and unpacks emulators that users upload. An emulator is stored with its libraries as a
//! recording without events, and runs only on nodes that are configured to allow it. Uploaded programs are
//! untrusted, so they run in namespaces with no network, no credentials, and no access to other processes or
//! the host's files. If the kernel does not provide such namespaces, the node refuses to run them.
//!
//! A candidate is stored under the name of its package, which ends with the hash of its archive. No other upload can take its
//! place, and none is merged with it.
//!
//! The build of a recording is stored under the build's name. That depends only on its executable, but each host may have different loadable modules installed
//! for it. The store can therefore hold several copies of one build. A host stores another copy if it has a
//! module that no stored copy has, and a node merges the copies when it unpacks them. Because any recorder
//! can store a copy, a later copy may only add files to the oldest one, and never replaces a file.
//!
//! A stored copy has no command line, so its manifest's `arguments` field lists the paths of its modules
//! instead. Copies stored by release 0.5.0 have an empty list and contain no device modules.

pub mod imported;
mod plugins;

use crate::delivery::store_empty;
use crate::files::blocks::{BlockCache, put_image};
use crate::qemu::install::builds::{Package, QemuBuild};
use crate::qemu::install::loader::normalize;
use crate::qemu::process::namespace::write_launch_script;
use anyhow::{Context, Result, bail, ensure};
use heddle_link::boxed;
use heddle_link::clock::unix_ms;
use heddle_link::temporary::Temporary;
use heddle_proto::manifest::{Image, MANIFEST_VERSION};
use heddle_proto::qemu::{BROUGHT, QemuSpec, build_of_package, package_name};
use heddle_proto::selector::Selector;
use heddle_proto::wire::RecordingState;
use heddle_proto::{EmulatorSpec, Hash, Manifest, RecordingId, v1};
use heddle_store::StoreClient;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Instant;

pub use heddle_proto::manifest::EMULATOR;
pub use plugins::store_plugin;

/// The maximum number of emulators that stay unpacked. Removing one that is running is safe, because its
/// files are already open.
const UNPACKED_MAX: usize = 8;

/// An emulator and its libraries, packed into a tar archive for upload.
pub struct Packed {
    build: QemuBuild,
    modules: BTreeSet<PathBuf>,
    tar: Vec<u8>,
}

/// Packs a candidate with its loadable modules and all their libraries.
pub fn pack(program: &Path) -> Result<Packed> {
    let build = QemuBuild::probe(program)?;
    ensure!(
        build.program == build.binary,
        "{} is a wrapper script for {}; upload that executable instead, with the script's environment variables",
        build.program.display(),
        build.binary.display()
    );
    let package = Package::probe(&build)?;
    let mut packed = pack_with(build, package)?;
    packed.build.name = package_name(&packed.build.name, Hash::of(&packed.tar));
    Ok(packed)
}

/// Packs the executable of an installed build without its wrapper script, but with the files that the script selects.
fn pack_executable(build: &QemuBuild) -> Result<Packed> {
    pack_with(QemuBuild::probe(&build.binary)?, Package::of(build)?)
}

fn pack_with(build: QemuBuild, package: Package) -> Result<Packed> {
    let Package { files, modules, .. } = package;
    let files: BTreeMap<PathBuf, &PathBuf> = files.iter().map(|path| (normalize(path), path)).collect();
    let mut archive = tar::Builder::new(vec![]);
    // Equal files must give an equal archive, whatever their owners and modification times.
    archive.mode(tar::HeaderMode::Deterministic);
    for (name, path) in files {
        let name =
            name.strip_prefix("/").with_context(|| format!("{} is not an absolute path", path.display()))?;
        archive
            .append_path_with_name(path, name)
            .with_context(|| format!("cannot pack {}", path.display()))?;
    }
    Ok(Packed { tar: archive.into_inner().context("cannot pack the emulator")?, build, modules })
}

impl Packed {
    /// Returns the name by which jobs refer to this emulator.
    pub fn name(&self) -> String {
        format!("{BROUGHT}{}", self.build.name)
    }

    /// Stores the emulator with `labels`, unless stored copies with these labels already have all of its
    /// modules.
    ///
    /// If the store has a byte-identical copy, this method adds the labels to that copy instead of uploading.
    /// It never adds them to a copy with different contents, because the labels would allow nodes to run that
    /// other copy.
    #[boxed]
    pub async fn store(self, store: &StoreClient, labels: BTreeMap<String, String>) -> Result<()> {
        let name = self.name();
        let (labelled, others): (Vec<_>, Vec<_>) = stored_copies(store, &name)
            .await?
            .into_iter()
            .partition(|copy| labels.iter().all(|(key, value)| copy.labels.get(key) == Some(value)));
        if is_covered(&self.modules, &labelled) {
            return Ok(());
        }
        let hash = Hash::of(&self.tar);
        let is_identical = |copy: &&Manifest| {
            copy.build == self.build.name
                && copy.qemu().is_some_and(|spec| {
                    matches!(&spec.files[..], [tar] if tar.hash == hash)
                        && *spec == self.spec(spec.files.clone())
                })
        };
        if let Some(copy) = others.iter().find(is_identical) {
            let set = labels.into_iter().collect();
            store
                .label(v1::LabelRequest { recording: copy.id.to_vec().into(), set, ..Default::default() })
                .await?;
            return Ok(());
        }
        let id = RecordingId(rand::random());
        let mut spec = self.spec(vec![]);
        spec.files.push(put_image(store, id, "emulator.tar", &self.tar.into()).await?);
        let build = self.build;
        let emulator_label = [(EMULATOR.to_string(), name.clone())];
        let manifest = Manifest {
            version: MANIFEST_VERSION,
            id,
            name: build.name.clone(),
            labels: labels.into_iter().chain(emulator_label).collect(),
            created_unix_ms: unix_ms(),
            build: build.name,
            emulator: EmulatorSpec::Qemu(spec),
            is_tail: false,
        };
        store_empty(store, &manifest).await
    }

    fn spec(&self, files: Vec<Image>) -> QemuSpec {
        QemuSpec {
            version: self.build.uploaded_version(),
            program: self.build.binary.display().to_string(),
            package: None,
            machine_type: String::new(),
            arguments: self.modules.iter().map(|module| module.display().to_string()).collect(),
            files,
            firmware: vec![],
            disks: vec![],
            state: None,
            icount: String::new(),
            roles: self.build.roles(),
            memory_bytes: 0,
        }
    }
}

/// Ensures that the store has the build `name`, and returns the ids of the stored copies that a replay needs.
/// If the build is in `builds`, uploads it unless the store already has the build and all of its modules.
#[boxed]
pub async fn ensure_stored(
    store: &StoreClient,
    builds: &[QemuBuild],
    name: &str,
) -> Result<Vec<RecordingId>> {
    let build = builds.iter().find(|build| build.has_name(name));
    // A node looks for the recording's name, but accepts only one that ends with the hash of the executable.
    let has_other_hash = |build: &&QemuBuild| build.name.rsplit('-').next() != name.rsplit('-').next();
    let stored_name = build.filter(has_other_hash).map_or(name, |build| &build.name);
    let label = format!("{BROUGHT}{stored_name}");
    let mut copies = without_redundant(stored_copies(store, &label).await?);
    if let Some(build) = build {
        let installed = build.clone();
        let package = tokio::task::spawn_blocking(move || Package::of(&installed)).await??;
        if !is_covered(&package.modules, &copies) {
            // Nodes run the executable without its wrapper script, so probe the executable to check that it
            // works alone.
            let binary = build.binary.clone();
            let mut packed =
                tokio::task::spawn_blocking(move || pack_with(QemuBuild::probe(&binary)?, package)).await??;
            packed.build.name = stored_name.into();
            // Give the new copy the labels of the oldest copy. Labels decide which copies a node may run, so
            // every node that may run the oldest copy can then also use the new copy's modules.
            let labels = copies.first().map(|copy| copy.labels.clone()).unwrap_or_default();
            packed.store(store, labels).await?;
            copies = without_redundant(stored_copies(store, &label).await?);
        }
    }
    ensure!(!copies.is_empty(), "emulator {name} is neither in the store nor installed on this host");
    Ok(copies.iter().map(|copy| copy.id).collect())
}

/// Returns the file names of the modules in a stored copy.
fn module_names(copy: &Manifest) -> impl Iterator<Item = &OsStr> {
    copy.qemu().into_iter().flat_map(|spec| &spec.arguments).filter_map(|path| Path::new(path).file_name())
}

/// Returns whether there is a stored copy, and the copies together have all of these modules.
fn is_covered(modules: &BTreeSet<PathBuf>, copies: &[Manifest]) -> bool {
    let stored: BTreeSet<&OsStr> = copies.iter().flat_map(module_names).collect();
    !copies.is_empty()
        && modules.iter().filter_map(|module| module.file_name()).all(|name| stored.contains(name))
}

/// Returns the oldest copy, followed by each later copy that adds a module.
fn without_redundant(mut copies: Vec<Manifest>) -> Vec<Manifest> {
    copies.sort_by_key(|copy| (copy.created_unix_ms, copy.id));
    let mut needed: Vec<Manifest> = vec![];
    for copy in copies {
        if !is_covered(&module_names(&copy).map(PathBuf::from).collect(), &needed) {
            needed.push(copy);
        }
    }
    needed
}

/// Returns the manifests of all completely uploaded emulators with this name. The name does not prove what a
/// copy contains, because any user can store an emulator under any name.
async fn stored_copies(store: &StoreClient, name: &str) -> Result<Vec<Manifest>> {
    let labels = [(EMULATOR.to_string(), name.to_string())].into();
    let rows = store.find(v1::ListRequest { labels, ..Default::default() }).await?;
    let sealed = rows.iter().filter(|row| row.state == RecordingState::Sealed && row.committed_events == 0);
    let manifests = sealed.filter_map(|row| Manifest::decode(&row.manifest).ok());
    Ok(manifests
        .filter(|manifest| manifest.labels.get(EMULATOR).is_some_and(|label| label == name))
        .filter(|manifest| !manifest.labels.contains_key(heddle_proto::recovery::INCOMPLETE))
        .filter(|manifest| build_of_package(name).is_none() || is_copy_of_package(manifest, name))
        .collect())
}

/// Returns whether `copy` claims to have the archive of the uploaded package `name`. [`extract`] checks that claim.
fn is_copy_of_package(copy: &Manifest, name: &str) -> bool {
    let archive = copy.qemu().and_then(|spec| spec.files.first());
    name.strip_prefix(BROUGHT) == Some(&copy.build) && archive.is_some_and(|tar| fits_name(name, tar.hash))
}

/// Returns whether an archive with this hash may be stored under `name`. The name of a build fits any archive.
fn fits_name(name: &str, archive: Hash) -> bool {
    build_of_package(name).is_none_or(|build| package_name(build, archive) == name)
}

/// Checks that the kernel allows the namespaces in which uploaded emulators run.
pub fn check_namespaces() -> Result<()> {
    let arguments =
        ["--user", "--map-root-user", "--mount", "--pid", "--ipc", "--uts", "--net", "--fork", "true"];
    let output = Command::new("unshare")
        .args(arguments)
        .stdin(Stdio::null())
        .output()
        .context("cannot start unshare")?;
    let stderr = String::from_utf8_lossy(&output.stderr).trim().to_string();
    ensure!(
        output.status.success(),
        "cannot create the namespaces that isolate uploaded emulators: {stderr}"
    );
    Ok(())
}

/// A node's cache of unpacked emulators that users have uploaded.
#[derive(Clone)]
pub struct UploadedEmulators {
    /// The label selector for the emulators that this node may run. `None` allows no uploaded emulators.
    allowed: Option<Selector>,
    /// Whether the node runs every plugin, because all of its users can run programs on its host anyway.
    allows_all_plugins: bool,
    /// The unpacked emulators, keyed by the ids of the stored copies that each was built from. When another
    /// copy is stored, the key changes and the emulator is unpacked again.
    unpacked: Arc<tokio::sync::Mutex<HashMap<Vec<RecordingId>, Arc<Unpacked>>>>,
}

struct Unpacked {
    build: QemuBuild,
    at: Instant,
    _dir: Temporary,
}

impl UploadedEmulators {
    /// Creates an empty cache that accepts the emulators matching `allowed`.
    pub fn new(allowed: Option<Selector>) -> UploadedEmulators {
        UploadedEmulators { allowed, allows_all_plugins: false, unpacked: Arc::default() }
    }

    /// Returns whether the node runs any uploaded emulator.
    pub(crate) fn allows_any(&self) -> bool {
        self.allowed.is_some()
    }

    /// Returns the emulator called `name`, fetching and unpacking it if necessary.
    #[boxed]
    pub async fn build(&self, store: &StoreClient, blocks: &BlockCache, name: &str) -> Result<QemuBuild> {
        let Some(allowed) = &self.allowed else {
            bail!("this node is not configured to run uploaded emulators")
        };
        let mut matching = stored_copies(store, name).await?;
        ensure!(!matching.is_empty(), "emulator {name} is not in the store");
        matching.retain(|manifest| allowed.selects(|key| manifest.labels.get(key).cloned()));
        let copies = without_redundant(matching);
        let first = copies.first().with_context(|| {
            format!("this node runs only emulators that match {allowed}, and {name} does not")
        })?;
        let ids: Vec<RecordingId> = copies.iter().map(|copy| copy.id).collect();
        let mut unpacked = self.unpacked.lock().await;
        if let Some(cached) = unpacked.get(&ids) {
            return Ok(cached.build.clone());
        }
        let build = first.build.clone();
        let spec = first.qemu().context("the stored emulator is not a QEMU")?.clone();
        let modules = copies.iter().filter_map(Manifest::qemu).flat_map(|spec| &spec.arguments);
        let modules: Vec<PathBuf> = modules.map(PathBuf::from).collect();
        let mut tars = vec![];
        for copy in &copies {
            let tar = copy
                .qemu()
                .and_then(|spec| spec.files.first())
                .context("the stored emulator has no files")?;
            tars.push(blocks.reading(copy.id).image(tar).await.context("cannot fetch the emulator")?);
        }
        let emulator = tokio::task::spawn_blocking(move || unpack(&build, &spec, &modules, &tars)).await??;
        Ok(remember(&mut unpacked, ids, emulator))
    }
}

/// Adds an emulator to the cache, and removes the oldest one if the cache is full.
fn remember(
    unpacked: &mut HashMap<Vec<RecordingId>, Arc<Unpacked>>,
    key: Vec<RecordingId>,
    emulator: Unpacked,
) -> QemuBuild {
    if unpacked.len() >= UNPACKED_MAX
        && let Some(oldest) = unpacked.iter().min_by_key(|(_, cached)| cached.at).map(|(ids, _)| ids.clone())
    {
        unpacked.remove(&oldest);
    }
    let build = emulator.build.clone();
    unpacked.insert(key, Arc::new(emulator));
    build
}

/// Unpacks and merges the stored copies of an emulator. `tars` holds their archives, oldest first, and
/// `modules` lists their modules in the same order.
fn unpack(name: &str, spec: &QemuSpec, modules: &[PathBuf], tars: &[impl AsRef<[u8]>]) -> Result<Unpacked> {
    let dir = Temporary::new("heddle-emulator-").context("cannot create a directory for the emulator")?;
    extract(dir.path(), name, spec, modules, tars)?;
    Ok(Unpacked { build: launcher(dir.path(), name, spec, modules)?, at: Instant::now(), _dir: dir })
}

/// Extracts an emulator into the empty directory `dir`, and checks its files against `name`.
fn extract(
    dir: &Path,
    name: &str,
    spec: &QemuSpec,
    modules: &[PathBuf],
    tars: &[impl AsRef<[u8]>],
) -> Result<()> {
    ensure!(
        tars.iter().all(|tar| fits_name(name, Hash::of(tar.as_ref()))),
        "the files of emulator {name} do not match the hash in its name"
    );
    let files = dir.join("files");
    for dir in [&files, &dir.join("root")] {
        std::fs::create_dir(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    }
    let module_dir = modules.first().and_then(|module| module.parent());
    merge(&files, tars, modules, module_dir).context("cannot unpack the emulator")?;
    // The name of a build ends with a prefix of its executable's hash. Verify that they match.
    let program = files.join(spec.program.trim_start_matches('/'));
    let is_file = std::fs::symlink_metadata(&program).is_ok_and(|metadata| metadata.is_file());
    ensure!(is_file, "the emulator's archive does not contain {}", spec.program);
    let hash = Hash::of(&std::fs::read(&program).context("cannot read the emulator")?).to_string();
    let claimed = build_of_package(name).unwrap_or(name).rsplit('-').next().unwrap_or_default();
    ensure!(
        claimed.len() >= 12 && hash.starts_with(claimed),
        "the executable of emulator {name} does not match the hash in its name"
    );
    Ok(())
}

/// Returns the build that runs the emulator in `dir` in its own namespaces.
fn launcher(dir: &Path, name: &str, spec: &QemuSpec, modules: &[PathBuf]) -> Result<QemuBuild> {
    let module_dir = modules.first().and_then(|module| module.parent());
    QemuBuild::from_upload(name, spec, write_launch_script(dir, &spec.program, module_dir)?)
}

/// Extracts the regular files of the first archive into `root`, and adds the missing files of each later one.
///
/// A later archive must not change which libraries the dynamic loader picks. A file from a later archive is
/// therefore skipped if it is in `/etc`, or if an earlier archive has a file of the same name in any
/// directory. All modules are extracted into `module_dir`, where QEMU looks for them.
fn merge(
    root: &Path,
    tars: &[impl AsRef<[u8]>],
    modules: &[PathBuf],
    module_dir: Option<&Path>,
) -> Result<()> {
    let mut earlier_names = BTreeSet::new();
    for (number, tar) in tars.iter().enumerate() {
        let mut names = vec![];
        for entry in tar::Archive::new(tar.as_ref()).entries()? {
            let mut entry = entry?;
            let mut path = Path::new("/").join(entry.path()?);
            let kind = entry.header().entry_type();
            let Some(name) = path.file_name().map(OsStr::to_os_string) else { continue };
            if let Some(dir) = module_dir.filter(|_| modules.contains(&path)) {
                path = Path::new("/").join(dir).join(&name);
            }
            // With no links and no `..`, the path cannot lead out of `root`.
            let path = normalize(&path);
            let is_override = number > 0 && (earlier_names.contains(&name) || path.starts_with("/etc"));
            if is_override || !(kind.is_file() || kind.is_gnu_sparse()) {
                continue;
            }
            let target = root.join(path.strip_prefix("/")?);
            std::fs::create_dir_all(target.parent().unwrap_or(root))?;
            entry.unpack(&target)?;
            names.push(name);
        }
        earlier_names.extend(names);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn archive(paths: &[&str], text: &str) -> Vec<u8> {
        let mut archive = tar::Builder::new(vec![]);
        for path in paths {
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o644);
            archive.append_data(&mut header, path, text.as_bytes()).unwrap();
        }
        archive.into_inner().unwrap()
    }

    #[test]
    fn package_accepts_only_its_own_archive() {
        let own = archive(&["qemu", "libz.so"], "text");
        let twin = archive(&["qemu", "libother.so"], "text");
        let build = format!("qemu-arm-7.2.0-{}", &Hash::of(b"text").to_string()[..12]);
        let package = package_name(&build, Hash::of(&own));
        let spec = r#"{"version": "7.2.0", "program": "/qemu", "machine_type": "", "arguments": [], "files": [],
            "disks": [], "icount": "", "roles": "tap", "memory_bytes": 0}"#;
        let spec: QemuSpec = serde_json::from_str(spec).unwrap();
        for (name, tars, is_accepted) in [
            (&package, vec![&own], true),
            (&package, vec![&twin], false),
            (&package, vec![&own, &twin], false),
            (&build, vec![&own, &twin], true),
        ] {
            let result = extract(tempfile::tempdir().unwrap().path(), name, &spec, &[], &tars);
            assert_eq!(result.is_ok(), is_accepted, "{name}: {result:?}");
        }
    }

    #[test]
    fn a_later_copy_only_adds_missing_files() {
        let root = tempfile::tempdir().unwrap();
        let later = ["lib/libc.so", "lib/tls/libc.so", "etc/ld.so.preload", "lib/libnew.so", "opt/hw-b.so"];
        let tars = [archive(&["lib/libc.so", "qemu/hw-a.so"], "base"), archive(&later, "later")];
        let modules = ["/qemu/hw-a.so", "/opt/hw-b.so"].map(PathBuf::from);
        merge(root.path(), &tars, &modules, Some(Path::new("/qemu"))).unwrap();
        for (path, expected) in [
            ("lib/libc.so", Some("base")),
            ("lib/tls/libc.so", None),
            ("etc/ld.so.preload", None),
            ("lib/libnew.so", Some("later")),
            ("qemu/hw-b.so", Some("later")),
        ] {
            assert_eq!(std::fs::read_to_string(root.path().join(path)).ok().as_deref(), expected, "{path}");
        }
    }
}
