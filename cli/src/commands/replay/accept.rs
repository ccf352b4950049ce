//! `heddle accept batch`: marks the findings of a batch as known, so that only other findings fail later batches.

use crate::args::{Accept, Format, Kind};
use crate::cluster::Cluster;
use crate::exit::{NOTHING, OK, USAGE, coded};
use crate::output;
use anyhow::Result;
use heddle_coordinator_client::findings;
use serde_json::json;

/// Accepts the findings of a batch, or withdraws the acceptance.
pub async fn run(cluster: &Cluster, command: Accept, format: Format) -> Result<u8> {
    if command.kind != Kind::Batches {
        return Err(coded(USAGE, "only a batch has findings to accept"));
    }
    let name = &command.name;
    let count =
        cluster.call(|client| async move { findings::accept(&client, name, command.undo).await }).await?;
    if count == 0 {
        return Err(coded(
            NOTHING,
            format!("{name} has no findings; only a replay that diverges produces one"),
        ));
    }
    match format {
        Format::Json | Format::Yaml => {
            output::value(
                format,
                &json!({ "batch": name, "findings": count, "is_accepted": !command.undo }),
            )?;
        }
        Format::Name => output::line(name.clone())?,
        Format::Table | Format::Wide => {
            let action = if command.undo { "withdrew the acceptance of" } else { "accepted" };
            eprintln!("{action} {} of {name}", output::counted(count, "finding"));
        }
    }
    if command.undo
        && let Ok(findings) = findings::fetch(&cluster.coordinator, name).await
    {
        let accepted = findings.list.iter().filter(|finding| finding.is_known).count();
        if accepted > 0 {
            output::eprint_line(format_args!(
                "heddle: another accepted batch still covers {} of {name}; undo the acceptance of that batch too",
                output::counted(accepted, "finding")
            ));
        }
    }
    Ok(OK)
}
