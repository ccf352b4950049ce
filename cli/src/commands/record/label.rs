//! `heddle label`: changes the labels of finished recordings.

use crate::args::{Format, Label};
use crate::catalog::recordings::{self, Recording};
use crate::catalog::{exposure, labels, trash};
use crate::cluster::Cluster;
use crate::exit::{OK, USAGE, coded};
use crate::output;
use anyhow::Result;
use heddle_proto::manifest::HOLD;
use heddle_proto::trash::is_in_trash;
use heddle_proto::v1;

/// Sets and removes labels on one recording or on all recordings that match a selector.
pub async fn run(cluster: &Cluster, command: Label, format: Format) -> Result<u8> {
    let selector = command.selector.as_ref();
    let (names, changes) = command.arguments.split_at(usize::from(selector.is_none()));
    let name = names.first().map_or("", String::as_str);
    let change = parse_changes(changes)?;
    let mut selected = match change.set.contains_key(HOLD) {
        true => trash::selected_or_named_anywhere(cluster, selector, name).await?,
        false => recordings::selected_or_named(cluster, selector, name).await?,
    };
    let trashed = selected.iter().filter(|recording| is_in_trash(&recording.manifest.labels)).count();
    if trashed > 0 {
        let takes = if command.dry_run { "would take" } else { "takes" };
        eprintln!(
            "heddle: the legal hold {takes} {} out of the trash",
            output::counted(trashed, "recording")
        );
    }
    if command.dry_run {
        exposure::warn_about_labels(cluster, &selected, Some(&change), true).await;
        return recordings::print_dry_run(&selected, "labelled", format);
    }
    labels::change(cluster, &selected.iter().map(Recording::id).collect::<Vec<_>>(), &change).await?;
    exposure::warn_about_labels(cluster, &selected, Some(&change), false).await;
    if !output::is_machine_readable(format) {
        eprintln!("labelled {}", output::counted(selected.len(), "recording"));
        let held = selected.iter().filter(|recording| recording.manifest.labels.contains_key(HOLD)).count();
        if let Some(text) = describe_hold_change(&change, selected.len(), held) {
            eprintln!("{text}");
        }
    }
    if matches!(format, Format::Json | Format::Yaml) {
        for recording in &mut selected {
            *recording = Recording::from_row(cluster.store.get(recording.id()).await?)?;
        }
    }
    recordings::print_for_programs(&selected, format).map(|()| OK)
}

/// Describes what `change` did to the legal holds of `selected` recordings, of which `held` had one before.
fn describe_hold_change(change: &v1::LabelRequest, selected: usize, held: usize) -> Option<String> {
    if change.set.contains_key(HOLD) {
        return Some(format!("set a legal hold on {}", output::counted(selected, "recording")));
    }
    change.remove.iter().any(|key| key == HOLD).then(|| match held {
        0 => "no selected recording had a legal hold in the cluster".to_string(),
        _ => format!("removed the legal hold from {}", output::counted(held, "recording")),
    })
}

/// Parses label changes: `KEY=VALUE` sets a label and `KEY-` removes one.
fn parse_changes(arguments: &[String]) -> Result<v1::LabelRequest> {
    let mut change = v1::LabelRequest::default();
    for text in arguments {
        match (text.split_once('='), text.strip_suffix('-')) {
            (Some((key, value)), _) if !key.is_empty() => drop(change.set.insert(key.into(), value.into())),
            (None, Some(key)) if !key.is_empty() => change.remove.push(key.into()),
            _ => {
                return Err(coded(
                    USAGE,
                    format!(
                        "invalid label {text:?}: expected KEY=VALUE to set a label, or KEY- to remove one"
                    ),
                ));
            }
        }
    }
    if change.set.is_empty() && change.remove.is_empty() {
        return Err(coded(USAGE, "no label was given: use KEY=VALUE to set a label, or KEY- to remove one"));
    }
    Ok(change)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_labels_to_set_and_remove() -> Result<()> {
        let parse = |labels: &[&str]| {
            parse_changes(&labels.iter().map(|label| label.to_string()).collect::<Vec<_>>())
        };
        let change = parse(&["result=fail", "a=b=c-", "old-"])?;
        assert_eq!(change.set["result"], "fail");
        assert_eq!((change.set["a"].as_str(), &change.remove[..]), ("b=c-", &["old".to_string()][..]));
        assert!(
            parse(&[]).is_err()
                && parse(&["x"]).is_err()
                && parse(&["=x"]).is_err()
                && parse(&["-"]).is_err()
        );
        Ok(())
    }

    #[test]
    fn confirms_only_changes_of_a_real_hold() {
        for (label, held, expected) in [
            ("legal-hold=case-7", 0, Some("set a legal hold on 3 recordings")),
            ("legal-hold-", 1, Some("removed the legal hold from 1 recording")),
            ("legal-hold-", 0, Some("no selected recording had a legal hold in the cluster")),
            ("legal_hold=case-7", 0, None),
            ("legal_hold-", 1, None),
        ] {
            let change = parse_changes(&[label.to_string()]).unwrap();
            assert_eq!(describe_hold_change(&change, 3, held).as_deref(), expected, "{label}");
        }
    }
}
