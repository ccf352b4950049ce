//! Warns about labels on a command line that were probably meant to be legal holds.

use clap::ArgMatches;
use heddle_proto::manifest::HOLD;
use heddle_proto::policy::expiry::is_misspelled_hold;

/// Returns a warning for each misspelled hold that `--label` or `heddle label` sets.
pub(super) fn warnings(mut matches: &ArgMatches) -> Vec<String> {
    let id = if matches.subcommand_name() == Some("label") { "given" } else { "labels" };
    while let Some((_, inner)) = matches.subcommand() {
        matches = inner;
    }
    let Ok(Some(labels)) = matches.try_get_many::<String>(id) else { return vec![] };
    let keys = labels.filter_map(|label| label.split_once('=')).map(|(key, _)| key);
    let warning = |key: &str| {
        format!(
            "the label {key:?} does not set a legal hold; for that, use the label {HOLD}. As a precaution, retention \
             rules and `heddle delete -l` skip recordings that have this label, but a user can still delete them by name"
        )
    };
    keys.filter(|key| is_misspelled_hold(key)).map(warning).collect()
}

#[cfg(test)]
mod tests {
    use crate::args::Args;

    #[test]
    fn warns_wherever_a_misspelled_hold_is_set() {
        for (line, expected) in [
            ("heddle label r8 legal_hold=case-8", 1),
            ("heddle label -l a=b Legal-Hold=case-9 c=d", 1),
            ("heddle record builtin --label legalhold=1", 1),
            ("heddle import file --label legal.hold=1", 1),
            ("heddle rerun a --label legal-hodl=1", 1),
            ("heddle exec --label legal_hold=1 -- true", 1),
            ("heddle label r8 legal-hold=case-8 legal_hold-", 0),
            ("heddle get recordings -l legal_hold=case-8", 0),
        ] {
            let (_, warnings) = Args::parse_checked(line.split(' ')).unwrap();
            let about_holds = warnings.iter().filter(|warning| warning.contains("does not set a legal hold"));
            assert_eq!(about_holds.count(), expected, "{line}: {warnings:?}");
        }
    }
}
