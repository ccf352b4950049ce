//! `heddle record`: chooses whether a guest runs on this machine or on the cluster, and how often.

use super::local::{self, LocalRun};
use super::{builtin, on_cluster, qemu, repeat};
use crate::args::{Format, Record, RecordCommon};
use crate::catalog::symbols::read_symbol_files;
use crate::cluster::Cluster;
use anyhow::Result;
use heddle_node::builtin::record::store_guest;
use heddle_proto::run::RunOptions;
use std::path::PathBuf;

/// Does the part of the command that needs no cluster. Returns an exit code if there is no guest to record.
pub fn run_offline(command: &Record) -> Result<Option<u8>> {
    let code = match command {
        Record::Builtin(command) => {
            command.dump_dtb.as_ref().map(|to| builtin::dump_dtb(command, to)).transpose()?
        }
        Record::Qemu(command) => qemu::answer_query(command)?,
    };
    // A wrong path must be reported before anything is stored.
    if code.is_none() && command.common().on_cluster {
        read_symbol_files(&command.common().symbols)?;
    }
    Ok(code)
}

/// Records the guest, and returns the command's exit code.
pub async fn run(cluster: &Cluster, mut guest: Record, format: Format) -> Result<u8> {
    let mut seed = None;
    if let Record::Builtin(command) = &mut guest {
        builtin::resolve_firmware(command)?;
        seed = command.seed;
    }
    let options = run_options(guest.common(), seed);
    if guest.common().on_cluster {
        let template = match &guest {
            Record::Builtin(command) => {
                store_guest(&cluster.store, builtin::request(command, PathBuf::new())?).await?
            }
            Record::Qemu(command) => qemu::store_template(cluster, command, format).await?,
        };
        return on_cluster::run(cluster, &guest, template, options, format).await;
    }
    let count = guest.common().repeat.repeat;
    let first = LocalRun::new(cluster, guest, options, format).await?;
    match count {
        Some(count) => repeat::run(cluster, first, count, format).await,
        None => local::run(cluster, first, format).await,
    }
}

/// Returns the end conditions and the chaos seed of the first run. `seed` is the value of `--seed`.
fn run_options(common: &RecordCommon, seed: Option<u64>) -> RunOptions {
    let has_chaos = common.chaos.is_some() || (common.repeat.repeat.is_some() && !common.no_chaos);
    // A short seed is easier to copy.
    let chaos_seed = || common.chaos.flatten().or(seed).unwrap_or_else(|| rand::random::<u32>().into());
    // Release 0.5.0 accepted an empty text, so it is not an error.
    let mut texts = common.until.iter().chain(&common.prompt).chain(&common.fail_on);
    if texts.any(String::is_empty) {
        eprintln!("heddle: warning: --until, --prompt and --fail-on have no effect with an empty text");
    }
    let until = common.until.clone().filter(|text| !text.is_empty());
    RunOptions {
        until,
        fail_on: common.fail_on.clone(),
        stall_seconds: common.stall,
        timeout_seconds: common.timeout,
        max_instructions: common.max_instructions,
        success_codes: common.success_codes.clone(),
        chaos_seed: has_chaos.then(chaos_seed),
        ..RunOptions::default()
    }
}
