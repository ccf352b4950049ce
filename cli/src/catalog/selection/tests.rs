//! Tests of the messages and exit codes for mistyped selectors.

use super::*;
use crate::exit::exit_code;
use serde_json::json;

fn recordings() -> Vec<RecordingView> {
    let view = |name: &str, labels| {
        let view = json!({
            "name": name, "id": heddle_proto::RecordingId([7; 16]), "state": "sealed", "committed_icount": 1,
            "committed_events": 1, "chunks": 1, "bytes_stored": 1, "bytes_raw": 1, "snapshots": 0, "epoch": 1,
            "build": "builtin-2", "harts": 1, "labels": labels, "created_unix_ms": 0,
        });
        serde_json::from_value(view).unwrap()
    };
    vec![
        view(
            "boot-1",
            json!({ "suite": "nightly", "team": "net", "flaky": "", "append": "quiet root=/dev/vda" }),
        ),
        view(
            "boot-2",
            json!({ "suite": "weekly", "team": "fs", "title": "'a' and team=b; c", "odd;key": "x" }),
        ),
    ]
}

/// Returns the exit code and the messages for a selector.
fn outcome(text: &str, purpose: Purpose) -> (u8, String) {
    outcome_among(&recordings(), text, purpose)
}

fn outcome_among(views: &[RecordingView], text: &str, purpose: Purpose) -> (u8, String) {
    let selector: Selector = text.parse().unwrap();
    match judge(&selector, &Diagnosis::new(&selector, views, 5000), "recording", purpose) {
        Ok(messages) => (0, messages.join("\n")),
        Err(error) => (exit_code(&error), error.to_string()),
    }
}

#[test]
fn accepts_correct_selectors_silently() {
    for text in [
        "suite=nightly,team=net",
        "append=quiet root=/dev/vda",
        "title='a' and team=b; c",
        "odd;key",
        "!flaky,state!=cut,result!=diverged,!proved_by",
        "name!=boot-3,suite!=monthly",
        "suite in (nightly,monthly),chunks>0",
    ] {
        assert_eq!(outcome(text, Purpose::Delete), (0, String::new()), "{text}");
    }
}

#[test]
fn refuses_malformed_selectors() {
    for (text, expected) in [
        ("suite=nightly team=net", "write suite=nightly,team=net"),
        ("suite=nightly and team=net AND flaky", "write suite=nightly,team=net,flaky"),
        ("suite=nightly&&team=net", "write suite=nightly,team=net"),
        ("suite!=nightly; age>1d", "write 'suite!=nightly,age>1d'"),
        ("flaky;suite=nightly", "write flaky,suite=nightly"),
        ("suite=nightly !slow", "write 'suite=nightly,!slow'"),
        ("append=quiet root=/dev/vda team=net", "write 'append=quiet root=/dev/vda,team=net'"),
        ("suite in (nightly) and team in (net)", "write 'suite in (nightly),team in (net)'"),
        ("suite in (nightly,a) and team in (net,b)", "write 'suite in (nightly,a),team in (net,b)'"),
        ("suite=nightly or suite=weekly", "KEY in (A,B)"),
        ("suite=\"nightly\"", "write suite=nightly"),
        ("'suite!=nightly'", "write 'suite!=nightly'"),
    ] {
        let (code, message) = outcome(text, Purpose::Use);
        assert!(code == USAGE && message.contains(expected), "{text}: {code} {message}");
    }
}

#[test]
fn names_the_term_that_matches_nothing() {
    // Each selector, a part of the message, and whether a retention policy fails too.
    for (text, expected, is_misspelled) in [
        (
            "team=net,sutie=nightly",
            "sutie=nightly: no recording has the key \"sutie\"; did you mean \"suite\"?",
            true,
        ),
        ("instrucions>1", "did you mean \"instructions\"?", true),
        ("suite=nigthly", "did you mean \"nightly\"?", true),
        ("state=seald", "did you mean \"sealed\"?", true),
        ("emulator=QEMU", "did you mean \"qemu\"?", true),
        ("state=done", "are recording, sealed, cut", true),
        ("suite=nightly,weekly", "did you mean 'suite in (nightly,weekly)'?", true),
        ("suite=nightly|weekly", "did you mean 'suite in (nightly,weekly)'?", true),
        ("result=passed", "are match, diverged", false),
        ("result=match", "none has a value for \"result\" yet", false),
        ("suite=monthly", "the existing values are \"nightly\", \"weekly\"", false),
        ("name=boot-3", "the nearest value is \"boot-", false),
        ("append=quiet root=/dev/vdb rw=1", "no recording matches this term", false),
        ("suite=nightly,size>1M", "'size>1048576': no recording matches this term", false),
        ("suite=nightly,team=fs,flaky", "team=fs: no recording that matches suite=nightly also", false),
    ] {
        let (code, message) = outcome(text, Purpose::Use);
        assert!(code == NOTHING && message.contains(expected), "{text}: {code} {message}");
        let policy_code = if is_misspelled { NOTHING } else { 0 };
        assert_eq!(outcome(text, Purpose::Retention { deletes: true }), (policy_code, message), "{text}");
    }
}

#[test]
fn negative_term_that_excludes_nothing_warns_and_a_typo_stops_deletion() {
    for (text, delete_code) in [
        ("sutie!=nightly", USAGE),
        ("!flakey", USAGE),
        ("suite!=nigthly", USAGE),
        ("suite notin (weekly,Nightly),team=net", USAGE),
        ("state!=seald", USAGE),
        ("result!=diverged,!proved-by", USAGE),
        ("!keep", 0),
        ("!archived", 0),
        ("result!=fail", 0),
    ] {
        let (code, message) = outcome(text, Purpose::Use);
        assert!(code == 0 && message.starts_with("warning: "), "{text}: {code} {message}");
        assert_eq!(outcome(text, Purpose::Delete).0, delete_code, "{text}");
        assert_eq!(outcome(text, Purpose::Retention { deletes: true }).0, delete_code, "{text}");
        assert_eq!(outcome(text, Purpose::Retention { deletes: false }).0, 0, "{text}");
    }
}

#[test]
fn small_sample_has_the_diagnosis_of_all_recordings() {
    let [first, second] = recordings().try_into().unwrap();
    let ordinary = |number: u64| {
        let labels = [("suite", format!("s{}", number % 150)), ("title", format!("t{number}"))];
        let labels = labels.map(|(key, value)| (key.to_string(), value)).into();
        RecordingView { name: format!("run-{number}"), labels, chunks: number, harts: None, ..first.clone() }
    };
    let mut all = Vec::from_iter((0..2000).map(ordinary));
    // These differ from the recordings before them in one value only.
    for (key, value) in [("suite", "smoke"), ("suite", "stress"), ("title", "'x'"), ("title", "a b=c")] {
        let mut view = ordinary(0);
        view.labels.insert(key.into(), value.into());
        all.push(view);
    }
    all.push(RecordingView { harts: Some(1), ..ordinary(0) });
    let mut with_labels = all.clone();
    with_labels.extend([first, second]);
    for text in [
        "suite=s49,chunks>1990",
        "suite=s1,title=t2",
        "suite!=smoek",
        "suite notin (s1,Stress)",
        "suite=smoke|stress",
        "suite=smoke,stress",
        "suite!=(smoke)",
        "suite=smokers",
        "suite=other",
        "title='y'",
        "title=z d=e",
        "name=run-1999x",
        "name=run-2000",
        "hrats>1",
        "!flakey",
        "suite=s1 team=net",
        "suite=s3,chunks>1000,team=fs",
    ] {
        let selector: Selector = text.parse().unwrap();
        for all in [&all, &with_labels] {
            let mut sample = Sample::new(&selector, 5000);
            let mut views = all.iter();
            while !sample.is_sufficient()
                && let Some(view) = views.next()
            {
                sample.add(view);
            }
            if sample.lacks_suggestions() {
                all.iter().for_each(|view| sample.add_if_similar(view));
            }
            let sample = sample.into_views();
            assert!(sample.len() < 220, "{text}: {}", sample.len());
            let expected = outcome_among(all, text, Purpose::Delete);
            assert_eq!(outcome_among(&sample, text, Purpose::Delete), expected, "{text}");
        }
    }
}

#[test]
fn explains_that_equality_ignores_a_minor_field() {
    let explain = |text: &str| recordings()[0].explain_omission(&text.parse().unwrap());
    assert!(explain("suite=nightly,harts=1").unwrap().contains("only the label harts"));
    assert_eq!(explain("suite=nightly,state=sealed,harts>0"), None);
}
