//! Compiles the guests of the census, and finds its QEMU programs.

use super::boards::{BOARDS, Board};
use super::case::{Activity, Case};
use crate::soak::driver::succeed;
use anyhow::{Context, Result, ensure};
use heddle_node::qemu::install::builds::QemuBuild;
use heddle_proto::finding::shell_quote;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use tempfile::TempDir;
use tokio::process::Command;

const SOURCES: [(&str, &str); 8] = [
    ("main.c", include_str!("guest/main.c")),
    ("board.h", include_str!("guest/board.h")),
    ("virtio.h", include_str!("guest/virtio.h")),
    ("aarch64.h", include_str!("guest/aarch64.h")),
    ("cortex_m.h", include_str!("guest/cortex_m.h")),
    ("pc.h", include_str!("guest/pc.h")),
    ("riscv.h", include_str!("guest/riscv.h")),
    ("jitter.c", include_str!("jitter.c")),
];
/// The compiler's options for every board. The order of the source is kept, because the start code must come first.
const BARE_METAL: &str = "-O1 -ffreestanding -fno-pie -fno-stack-protector -fno-toplevel-reorder -nostdlib -static \
                          -Wl,-n,--build-id=none main.c";

/// The files that all runs share.
pub struct Setup {
    dir: TempDir,
    /// The boards for which every installation has a program.
    pub boards: Vec<&'static Board>,
    /// The programs of each installation, by name and by whether they have jitter.
    emulators: Vec<BTreeMap<(&'static str, bool), Emulator>>,
}

/// One QEMU program.
pub struct Emulator {
    pub version: String,
    /// A directory for the `PATH` that has no other QEMU.
    pub dir: PathBuf,
}

impl Setup {
    /// Prepares the QEMU on the `PATH`, and those in `directories`.
    pub async fn new(directories: &[PathBuf]) -> Result<Setup> {
        let dir = tempfile::tempdir().context("cannot create a temporary directory")?;
        SOURCES.iter().try_for_each(|(name, text)| fs::write(dir.path().join(name), text))?;
        compile(dir.path(), "cc -O2 -shared -fPIC jitter.c -o jitter.so").await?;
        let is_installed = |board: &&Board| directories.iter().all(|dir| dir.join(board.program).exists());
        let boards = Vec::from_iter(BOARDS.iter().filter(is_installed));
        ensure!(!boards.is_empty(), "the directories of --qemu have no qemu-system-* program in common");
        for board in &boards {
            let line =
                format!("{} {BARE_METAL} -DSETTINGS={} -o {}", board.compiler, board.settings, board.name);
            compile(dir.path(), &line).await?;
        }
        let mut setup = Setup { dir, boards, emulators: vec![] };
        for directory in [PathBuf::new()].iter().chain(directories) {
            setup.add_installation(directory)?;
        }
        Ok(setup)
    }

    pub fn installations(&self) -> usize {
        self.emulators.len()
    }

    pub fn emulator(&self, case: &Case) -> &Emulator {
        &self.emulators[case.installation][&(case.board.program, case.has(Activity::Jitter))]
    }

    pub fn guest(&self, case: &Case) -> PathBuf {
        self.dir.path().join(case.board.name)
    }

    fn add_installation(&mut self, directory: &Path) -> Result<()> {
        let mut emulators = BTreeMap::new();
        for board in &self.boards {
            let build = QemuBuild::probe(&directory.join(board.program))?;
            for has_jitter in [false, true] {
                let dir =
                    self.dir.path().join(format!("{}-{}-{has_jitter}", self.emulators.len(), board.name));
                fs::create_dir(&dir)?;
                match has_jitter {
                    true => self.wrap_with_jitter(&build, &dir.join(board.program))?,
                    false => symlink(&build.program, dir.join(board.program))?,
                }
                emulators
                    .insert((board.program, has_jitter), Emulator { version: build.version.clone(), dir });
            }
        }
        self.emulators.push(emulators);
        Ok(())
    }

    /// Writes a script that starts `build` with jitter. A replay's sandbox lets it read only its own directory and QEMU's, so
    /// the library and any inner wrapper are copied.
    fn wrap_with_jitter(&self, build: &QemuBuild, script: &Path) -> Result<()> {
        let library = script.with_file_name("jitter.so");
        fs::copy(self.dir.path().join("jitter.so"), &library)?;
        let mut program = build.program.clone();
        if program != build.binary {
            program = script.with_file_name("inner");
            fs::copy(&build.program, &program)?;
        }
        let [library, program] = [library, program].map(|path| shell_quote(&path.to_string_lossy()));
        fs::write(script, format!("#!/bin/sh\nLD_PRELOAD=$LD_PRELOAD:{library} exec {program} \"$@\"\n"))?;
        Ok(fs::set_permissions(script, fs::Permissions::from_mode(0o755))?)
    }
}

async fn compile(dir: &Path, line: &str) -> Result<()> {
    let (compiler, options) = line.split_once(' ').expect("a compiler has options");
    let compiled = succeed(Command::new(compiler).args(options.split(' ')).current_dir(dir)).await;
    compiled.map(drop).with_context(|| format!("the census needs the compiler {compiler}"))
}
