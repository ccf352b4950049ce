//! `heddle label`: labels of recordings that have ended.

use super::{archive, recordings};
use crate::args::{Format, Label};
use crate::cluster::Cluster;
use crate::exit::{OK, UNEXPECTED, USAGE, coded};
use crate::output;
use anyhow::Result;
use heddle_proto::manifest::HOLD;
use heddle_proto::v1;

/// Sets and takes away labels.
pub async fn run(cluster: &Cluster, command: Label, format: Format) -> Result<u8> {
    let (selected, changes) = match &command.selector {
        Some(selector) => (recordings::selected(cluster, selector).await?, &command.given[..]),
        None => {
            let (name, changes) = command.given.split_first().expect("clap asks for one");
            (vec![recordings::find(&cluster.store, name).await?], changes)
        }
    };
    let change = changes_of(changes)?;
    if command.dry_run {
        return recordings::would(&selected, "labelled", format);
    }
    let (mut labelled, mut result) = (vec![], Ok(()));
    for recording in &selected {
        let change = v1::LabelRequest { recording: recording.id().to_vec().into(), ..change.clone() };
        result = cluster.store.label(change).await;
        if result.is_err() {
            break;
        }
        labelled.push(recording.id());
    }
    // The recordings that were labelled before an error need their entries, too.
    if (change.set.contains_key(HOLD) || change.remove.iter().any(|key| key == HOLD))
        && let Err(error) = archive::holds::update_entries(cluster, &labelled).await
    {
        let text = format!(
            "the legal hold was changed in the cluster, but not in the archive: {:#}. Run this command again when that \
             is fixed, or have an operator run `heddle archive push` for these recordings",
            archive::readable(error)
        );
        return Err(coded(UNEXPECTED, text));
    }
    result?;
    if !output::is_for_programs(format) {
        eprintln!("labelled {}", output::counted(selected.len(), "recording"));
    }
    Ok(OK)
}

/// KEY=VALUE sets, KEY- takes away.
fn changes_of(given: &[String]) -> Result<v1::LabelRequest> {
    let mut change = v1::LabelRequest::default();
    for text in given {
        match (text.split_once('='), text.strip_suffix('-')) {
            (Some((key, value)), _) if !key.is_empty() => drop(change.set.insert(key.into(), value.into())),
            (None, Some(key)) if !key.is_empty() => change.remove.push(key.into()),
            _ => {
                return Err(coded(
                    USAGE,
                    format!("{text:?} is no label: expected KEY=VALUE, or KEY- to take it away"),
                ));
            }
        }
    }
    if change.set.is_empty() && change.remove.is_empty() {
        return Err(coded(USAGE, "no label is given: KEY=VALUE sets one, KEY- takes it away"));
    }
    Ok(change)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_set_and_taken_away() -> Result<()> {
        let given =
            |labels: &[&str]| changes_of(&labels.iter().map(|label| label.to_string()).collect::<Vec<_>>());
        let change = given(&["result=fail", "a=b=c-", "old-"])?;
        assert_eq!(change.set["result"], "fail");
        assert_eq!((change.set["a"].as_str(), &change.remove[..]), ("b=c-", &["old".to_string()][..]));
        assert!(
            given(&[]).is_err()
                && given(&["x"]).is_err()
                && given(&["=x"]).is_err()
                && given(&["-"]).is_err()
        );
        Ok(())
    }
}
