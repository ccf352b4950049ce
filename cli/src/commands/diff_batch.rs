//! `heddle diff batch A B`: which findings came, and which went away.

use super::batch::client;
use super::findings::{self, Finding, missing};
use crate::args::Format;
use crate::cluster::Cluster;
use crate::exit::{DIVERGED, NOTHING, OK, coded};
use crate::output;
use anyhow::Result;
use serde_json::json;

/// Compares two batches by their findings; exit 3 if the second has new ones.
pub async fn run(cluster: &Cluster, a: &str, b: &str, format: Format) -> Result<u8> {
    let (before, after) = (of(cluster, a).await?, of(cluster, b).await?);
    let (new, gone) = (missing(&after, &before), missing(&before, &after));
    if output::is_for_programs(format) {
        output::value(format, &json!({ "new": new, "gone": gone, "same": after.len() - new.len() }))?;
    } else {
        for (what, findings) in [("new", &new), ("gone", &gone)] {
            for finding in findings {
                output::line(format!("{what}:{}", finding.text()))?;
            }
        }
        output::line(format!("{} new, {} gone, {} in both", new.len(), gone.len(), after.len() - new.len()))?;
    }
    Ok(if new.is_empty() { OK } else { DIVERGED })
}

async fn of(cluster: &Cluster, batch: &str) -> Result<Vec<Finding>> {
    let noted = findings::noted(&cluster.coordinator, batch).await;
    if let Ok(Some(findings)) = noted {
        return Ok(findings);
    }
    let row = client::find(&cluster.coordinator, batch).await?;
    if row.diverged == 0 && client::is_over(&row) {
        return Ok(vec![]);
    }
    // Up to here, the answer does not depend on permission to read findings.
    noted?;
    Err(coded(NOTHING, format!("nobody has looked for the findings of {batch}: heddle wait {batch}")))
}
