//! `heddle replay --plugin`: runs a user's QEMU plugin in every span of a recording, and prints its output in order.

use crate::args::Replay;
use crate::catalog::recordings::{Recording, parse_labels};
use crate::cluster::Cluster;
use crate::exit::{DIVERGED, OK, TIMEOUT, USAGE, coded};
use crate::output::{self, counted, grouped};
use crate::work::queries;
use anyhow::Result;
use heddle_coordinator_client::answers::Answers;
use heddle_node::qemu::install::uploaded::store_plugin;
use heddle_proto::question::{Answer, Query, Question};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

/// The maximum size of a plugin.
const PLUGIN_BYTES_MAX: u64 = 256 << 20;

/// Uploads the plugin that `argument` names, and replays the recording with it.
pub(super) async fn run(
    cluster: &Cluster,
    recording: &Recording,
    command: &Replay,
    argument: &str,
) -> Result<u8> {
    if recording.manifest.qemu().is_none() {
        let text = "--plugin applies only to QEMU recordings; use `heddle query` or `heddle profile` for the built-in machine";
        return Err(coded(USAGE, text));
    }
    let (path, arguments) = argument.split_once(',').unwrap_or((argument, ""));
    let library = read(Path::new(path)).map_err(|error| coded(USAGE, format!("--plugin {path}: {error}")))?;
    let name = Path::new(path).file_name().unwrap_or_default().to_string_lossy();
    let stored = store_plugin(&cluster.store, &name, &library.into(), parse_labels(&command.labels)?).await?;
    let query =
        Query { question: Question::Plugin { stored, arguments: arguments.into() }, symbol_files: vec![] };
    // By default there is one span per snapshot, so that the output does not depend on the size of the cluster.
    let spans = command.spans.filter(|spans| *spans > 0).unwrap_or(u32::MAX);
    let printing = print(
        queries::start(cluster, query, vec![queries::whole(recording.id())], Some(spans))?,
        &command.recording,
    );
    let seconds = command.timeout.unwrap_or(u32::MAX.into());
    let printed = tokio::time::timeout(Duration::from_secs(seconds), printing).await;
    printed.map_err(|_| coded(TIMEOUT, format!("the replay did not finish within {seconds} s")))?
}

fn read(path: &Path) -> std::io::Result<Vec<u8>> {
    let metadata = std::fs::metadata(path)?;
    if !metadata.is_file() || metadata.len() > PLUGIN_BYTES_MAX {
        return Err(std::io::Error::other("expected a shared library of at most 256 MiB"));
    }
    let bytes = std::fs::read(path)?;
    if bytes.starts_with(b"\x7fELF") {
        Ok(bytes)
    } else {
        Err(std::io::Error::other("it is not a shared library"))
    }
}

async fn print(mut answers: Answers, name: &str) -> Result<u8> {
    let mut spans = std::collections::BTreeMap::new();
    while let Some((id, answer)) = answers.next().await? {
        match answer {
            Answer::Replayed(verdict) => {
                if let Some(divergence) = verdict.divergence() {
                    let text = format!(
                        "{name}: the replay with the plugin diverged: {divergence}; check the recording with `heddle replay {}`, or try --spans 1",
                        id.short()
                    );
                    return Err(coded(DIVERGED, text));
                }
                spans.insert(verdict.from.icount, verdict.to.icount - verdict.from.icount);
            }
            Answer::Output(bytes) => {
                let mut out = std::io::stdout().lock();
                output::exit_on_broken_pipe(
                    out.write_all(&bytes).and_then(|()| out.flush()).map_err(Into::into),
                )?;
            }
            Answer::Failed { code, message } => return Err(queries::failure(id, code, &message)),
            _ => {}
        }
    }
    let instructions = grouped(spans.values().sum());
    let spans = counted(spans.len(), "span");
    output::eprint_line(format_args!(
        "{name}: match  {instructions} instructions; the plugin ran separately in {spans}"
    ));
    Ok(OK)
}
