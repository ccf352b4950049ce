//! `heddle describe`: prints everything that is known about one object.

use crate::args::{Describe, Format, Kind};
use crate::catalog::listing::{self, Query};
use crate::catalog::recordings;
use crate::cluster::Cluster;
use crate::exit::{OK, is_denied};
use crate::output;
use anyhow::Result;
use heddle_archive::cost::Cost;
use heddle_proto::view::{JobDetails, RecordingDetails, View};

/// Prints the named object as YAML or JSON. A policy also has a form for people, with readable times.
pub async fn run(cluster: &Cluster, command: Describe, format: Format) -> Result<u8> {
    // Use YAML instead of a table, because a table cannot show nested values.
    let is_for_people = !output::is_machine_readable(format);
    let format = if is_for_people { Format::Yaml } else { format };
    let name = command.name.as_str();
    match command.kind {
        Kind::Recordings => output::value(format, &recording(cluster, name).await?),
        Kind::Jobs => {
            let summary = find(listing::jobs(cluster, Some(name)).await?, name)?;
            match listing::job(cluster, name).await? {
                Some(job) => output::value(format, &JobDetails::new(summary, &job)),
                None => output::value(format, &summary),
            }
        }
        Kind::Batches => output::value(format, &find(listing::batches(cluster).await?, name)?),
        Kind::Nodes => {
            cluster.probe_all_emulators().await?;
            output::value(format, &find(listing::nodes(cluster).await?, name)?)
        }
        Kind::Replicas => output::value(format, &find(listing::replicas(cluster).await?, name)?),
        Kind::Shards => output::value(format, &find(listing::shards(cluster).await?, name)?),
        Kind::Policies => {
            let view = cluster.policies()?.find_details(name).await?;
            if is_for_people {
                output::line(output::policy::description(&view))
            } else {
                output::value(format, &view)
            }
        }
        Kind::Archives => output::value(format, &find(listing::archives(cluster).await?, name)?),
    }?;
    Ok(OK)
}

/// Returns the last element of `views` whose name is `name`.
fn find<V: View>(views: Vec<V>, name: &str) -> Result<V> {
    Ok(Query { name: Some(name), ..Query::default() }.apply(views)?.remove(0))
}

async fn recording(cluster: &Cluster, name: &str) -> Result<RecordingDetails> {
    let query = Query { name: Some(name), ..Query::default() };
    let summary = match find(listing::recordings(cluster, &query, true).await?, name) {
        Ok(summary) => summary,
        Err(error) => return Err(recordings::explain_missing(&cluster.store, name).await.unwrap_or(error)),
    };
    let recording = recordings::find(&cluster.store, name).await?;
    let mut details = RecordingDetails::new(summary, &recording.row, &recording.manifest);
    match Cost::measure(&cluster.store, &recording.row).await {
        Ok(cost) => {
            details.bytes_local = Some(cost.local);
            details.bytes_archive_only = Some(cost.archive_only);
        }
        Err(error) if is_denied(&error) => {
            output::eprint_line(format_args!("heddle: disk usage is omitted: {error:#}"));
        }
        // A store of release 0.4.0 cannot report disk usage.
        Err(_) => {}
    }
    Ok(details)
}
