//! Attaches the source files of `--sources` to recordings.

use super::local_replay;
use super::queries::print_note;
use crate::catalog::recordings::Recording;
use crate::cluster::Cluster;
use crate::exit::{NOTHING, USAGE, coded};
use crate::output::{counted, plain};
use anyhow::Result;
use heddle_inspect::symbol_file::LocalSymbolFile;
use heddle_inspect::symbols;
use heddle_node::control::Control;
use heddle_node::files::source_files::{self, Gathered};
use heddle_node::files::symbol_files;
use heddle_proto::Hash;
use heddle_proto::query::SymbolFile;
use heddle_proto::question::sources::{Doubt, is_sources};
use heddle_proto::run::slots;
use std::collections::HashMap;
use std::path::PathBuf;
use std::time::{Duration, UNIX_EPOCH};

/// The size of the sources that stay in memory for later recordings.
const KNOWN_BYTES_MAX: usize = 256 << 20;

/// The directories of `--sources`.
pub struct Sources {
    dirs: Vec<PathBuf>,
    /// The sources that have been read, by the hashes of their programs.
    known: HashMap<Vec<Hash>, LocalSymbolFile>,
}

impl Sources {
    /// Checks the directories. Returns `None` if there are none.
    pub fn new(dirs: &[PathBuf]) -> Result<Option<Sources>> {
        let check = |dir: &PathBuf| {
            let canonical = dir.canonicalize().ok().filter(|dir| dir.is_dir());
            canonical.ok_or_else(|| {
                coded(USAGE, format!("--sources needs a directory, but {} is none", dir.display()))
            })
        };
        let dirs: Vec<PathBuf> = dirs.iter().map(check).collect::<Result<_>>()?;
        Ok((!dirs.is_empty()).then_some(Sources { dirs, known: HashMap::new() }))
    }

    /// Attaches the sources of a recording's guest, in place of earlier ones. Fails if it finds none.
    pub async fn attach(&mut self, cluster: &Cluster, recording: &Recording) -> Result<()> {
        let Recording { manifest, .. } = recording;
        let attached = SymbolFile::from_labels(&manifest.labels).into_iter().filter(|file| !is_sources(file));
        let booted = slots(manifest).into_iter().filter(|slot| slot.role != "drive").map(|slot| slot.image);
        let programs = Vec::from_iter(attached.map(|file| file.image).chain(booted).map(|image| image.hash));
        if !self.known.contains_key(&programs) {
            let file = self.gather(cluster, recording).await?;
            if self.known.values().map(|file| file.bytes.len()).sum::<usize>() > KNOWN_BYTES_MAX {
                self.known.clear();
            }
            self.known.insert(programs.clone(), file);
        }
        symbol_files::attach(&cluster.store, recording.id(), std::slice::from_ref(&self.known[&programs]))
            .await
    }

    async fn gather(&self, cluster: &Cluster, recording: &Recording) -> Result<LocalSymbolFile> {
        let opened = local_replay::open_locally(cluster, recording, &[]).inspect(Control::default());
        let paths = symbols::load(&opened).await?.table.source_digests();
        let total = counted(paths.len(), "source file");
        let dirs = self.dirs.clone();
        let recorded = UNIX_EPOCH + Duration::from_millis(recording.manifest.created_unix_ms);
        let Gathered { file, missing, doubts, moves } =
            tokio::task::spawn_blocking(move || source_files::gather(&paths, &dirs, recorded)).await??;
        for (root, dir) in moves.into_iter().filter(|(root, _)| !root.is_empty()) {
            print_note(format!(
                "--sources takes {} for the directory of the build that ends in {root}",
                dir.display()
            ));
        }
        for (doubt, sign) in [
            (Doubt::Different, "another digest in the debug information"),
            (Doubt::Newer, "a later time than the recording"),
        ] {
            if let Some((path, _)) = doubts.iter().find(|(_, other)| *other == doubt) {
                print_note(format!("some sources may have been edited; {} has {sign}", path.display()));
            }
        }
        let example = missing.first().map(|path| plain(path));
        match (file, example) {
            (None, None) => {
                Err(coded(NOTHING, "the guest has no source lines; build it with -g, or attach its ELF file"))
            }
            (None, Some(example)) => {
                Err(coded(NOTHING, format!("--sources has none of the guest's {total}, such as {example}")))
            }
            (Some(file), None) => Ok(file),
            (Some(file), Some(example)) => {
                print_note(format!(
                    "--sources lacks {} of a guest's {total}, such as {example}",
                    missing.len()
                ));
                Ok(file)
            }
        }
    }
}
