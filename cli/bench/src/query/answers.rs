//! Compares cached answers, answers from summaries and a hunt with a serial replay of the same Linux boot.

use super::{heddle, run_on_cluster};
use crate::cost::timed;
use crate::{Rows, cluster_config};
use anyhow::{Context, Result};
use heddle_cli::local::LocalCluster;
use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::process::Command;

const NODES: u64 = 2;
/// A fault that is never injected, because no boot is that long.
const NO_FAULT: &str = "+flip:999999999999:x10:0";
/// Questions about a function that Linux calls once, and about a variable that it sets once.
const NEW_QUESTIONS: [&[&str]; 2] =
    [&["calls", "vfs_caches_init", "--no-values"], &["writes", "high_memory", "--last", "--no-values"]];
/// The question that summarizes the spans. It finds every timer tick.
const FIRST_QUESTION: [&str; 2] = ["writes", super::VARIABLE];

/// A cluster in which each node and the client have their own caches.
pub(super) struct CachingCluster {
    cluster: LocalCluster,
    caches: PathBuf,
}

impl CachingCluster {
    pub(super) async fn start(dir: &Path) -> Result<CachingCluster> {
        let caches = dir.join("caches");
        let mut config = cluster_config(&dir.join("caching"), NODES);
        config.allows_fault_injection = true;
        for name in (1..=NODES).map(|number| format!("node-{number}")) {
            let cache = ("XDG_CACHE_HOME".into(), caches.join(&name).display().to_string());
            config.environment.insert(name, vec![cache]);
        }
        Ok(CachingCluster { cluster: LocalCluster::start(config).await?, caches })
    }

    pub(super) async fn stop(self) {
        self.cluster.stop().await;
    }

    /// Records a guest with the default snapshots, and measures the commands on it.
    pub(super) async fn measure(
        &self,
        emulator: &str,
        arguments: &[String],
        runs: u32,
        rows: &mut Rows,
    ) -> Result<()> {
        timed(self.command(&["record", emulator, "--name", emulator]).args(arguments))?;
        let query = |question: &[&str]| self.command(&[&["query", emulator], question].concat());
        let state = || self.command(&["state", emulator, "--at", "rest_init"]);
        let earlier_bytes = self.summary_bytes();
        timed(&mut query(&FIRST_QUESTION))?;
        timed(&mut state())?;
        let (_, exported) = timed(
            Command::new(crate::heddle()).arg("--cluster").arg(self.cluster.dir()).args(["export", emulator]),
        )?;
        let summary_kb = (self.summary_bytes() - earlier_bytes) as f64 / 1e3;
        let name = |figure: &str| format!("{emulator}, {figure}");
        rows.row(
            &name("summaries"),
            summary_kb,
            "the exported recording",
            exported.len() as f64 / 1e3,
            "kB",
            "<= 0.1",
        );

        let indexed = self.files();
        let mut walls: [Vec<(f64, f64)>; 4] = Default::default();
        let mut hunts = vec![];
        for _ in 0..runs {
            let (replay, _) =
                run_on_cluster(&mut self.command(&["replay", emulator, "--spans", "1"])).await?;
            let commands =
                [query(&FIRST_QUESTION), state(), query(NEW_QUESTIONS[0]), query(NEW_QUESTIONS[1])];
            for (mut command, pairs) in commands.into_iter().zip(&mut walls) {
                pairs.push((run_on_cluster(&mut command).await?.0.wall, replay.wall));
            }
            if emulator == "builtin" {
                let (hunt, _) =
                    run_on_cluster(&mut self.command(&["hunt", emulator, "--against", NO_FAULT])).await?;
                hunts.push((hunt.cpu, replay.cpu));
            }
            // The next run must not find the answers to the new questions.
            for file in self.files().into_iter().filter(|file| !indexed.contains(file)) {
                std::fs::remove_file(&file).with_context(|| format!("cannot remove {}", file.display()))?;
            }
        }
        let figures = [
            ("repeated query", "<= 0.05"),
            ("repeated state", "<= 0.05"),
            ("new query for calls", "<= 0.2"),
            ("new query for the last write", "<= 0.2"),
        ];
        for ((figure, target), pairs) in figures.into_iter().zip(walls) {
            rows.pairs(&name(figure), &pairs, "a serial replay", "s", target);
        }
        if !hunts.is_empty() {
            rows.pairs(
                &name("hunt without a difference, all CPU"),
                &hunts,
                "a serial replay",
                "CPU s",
                "<= 6",
            );
        }
        Ok(())
    }

    /// Measures the first two queries with default options, each time on a new recording.
    pub(super) async fn measure_first_use(
        &self,
        emulator: &str,
        arguments: &[String],
        runs: u32,
        rows: &mut Rows,
    ) -> Result<()> {
        let mut firsts = vec![];
        let mut seconds = vec![];
        for run in 0..runs {
            let name = &format!("{emulator}-{run}");
            timed(self.command(&["record", emulator, "--name", name]).args(arguments))?;
            let wall =
                async |line: &[&str]| anyhow::Ok(run_on_cluster(&mut self.command(line)).await?.0.wall);
            let first = wall(&["query", name, "calls", "proc_root_init"]).await?;
            let second = wall(&["query", name, "calls", "vfs_caches_init"]).await?;
            let replay = wall(&["replay", name, "--spans", "1"]).await?;
            firsts.push((first, replay));
            seconds.push((second, replay));
        }
        rows.pairs(&format!("{emulator}, first query for calls"), &firsts, "a serial replay", "s", "<= 1.3");
        rows.pairs(&format!("{emulator}, new query with values"), &seconds, "a serial replay", "s", "<= 0.2");
        Ok(())
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = heddle(self.cluster.dir());
        command.env("XDG_CACHE_HOME", self.caches.join("client")).args(arguments);
        command
    }

    /// Returns the entries of all caches, which lie in a directory for each recording and each group.
    fn files(&self) -> HashSet<PathBuf> {
        let children =
            |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let caches = children(self.caches.clone()).map(|dir| dir.join("heddle/answers"));
        caches.flat_map(children).flat_map(children).flat_map(children).collect()
    }

    /// Returns the size of the summaries, which are the entries that are named after a range of icounts.
    fn summary_bytes(&self) -> u64 {
        let is_summary =
            |file: &PathBuf| file.file_name().is_some_and(|name| name.to_string_lossy().contains('-'));
        self.files()
            .into_iter()
            .filter(is_summary)
            .flat_map(|file| file.metadata())
            .map(|file| file.len())
            .sum()
    }
}
