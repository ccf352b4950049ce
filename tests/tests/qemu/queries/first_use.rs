//! Asks the first question about a long recording, which is answered while the snapshots are still being taken.

use super::{GUEST_SOURCE, ROUNDS, Workspace, cost, hits, number};
use heddle_tests::{Child, CommandOutput, run};

/// Builds a guest that is long enough to get snapshots on first use.
fn workspace() -> Workspace {
    let workspace = Workspace::new();
    workspace.build_source(&GUEST_SOURCE.replace("$300000", "$900000"), false);
    workspace
}

/// Runs a command on a new recording, and again in one span. Returns both outputs, and the number of spans of the first.
fn ask_first(workspace: &Workspace, name: &str, line: &str) -> ([CommandOutput; 2], usize) {
    workspace.record(name);
    let mut command = workspace.embedded.command();
    command.current_dir(&workspace.dir).env("RUST_LOG", "heddle_node::qemu::replay=debug");
    let first = run(command.args(line.split(' ')).args(["-o", "json"]), b"").expect(0);
    assert!(first.err.contains("adding snapshots"), "{}", first.err);
    assert_indexed(workspace, name);
    let spans = first.err.matches("replayed a span").count();
    ([first, workspace.heddle(&format!("{line} --spans 1 -o json"))], spans)
}

fn assert_indexed(workspace: &Workspace, name: &str) {
    let recording = workspace.heddle(&format!("get recordings {name} -o json")).expect(0).out;
    assert!(recording.contains("\"snapshots\": 8"), "the command has left the job unfinished: {recording}");
}

#[test]
fn closed_pipe_does_not_abandon_the_index_job() {
    let workspace = workspace();
    workspace.record("guest");
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let mut query = workspace.embedded.command();
    Child::spawn(query.args(["query", "guest", "calls", "add"]).stdout(writer)).wait();
    assert_indexed(&workspace, "guest");
}

#[test]
fn typo_is_reported_before_indexing() {
    let workspace = workspace();
    workspace.record("guest");
    for line in [
        "query guest calls paly",
        "query guest calls add --after paly",
        "query guest calls add --after play --before paly",
        "profile guest --before paly",
    ] {
        let output = workspace.heddle(line);
        assert!(output.code != 0 && output.err.contains("paly"), "{line}: {}", output.err);
        assert!(!output.err.contains("adding snapshots"), "{line}: {}", output.err);
    }
}

#[test]
fn first_query_has_every_hit_once() {
    let workspace = workspace();
    // Each snapshot interrupts a call of `play`.
    let (outputs, spans) = ask_first(&workspace, "all", "query all calls play");
    let [first, serial] = outputs.map(hits);
    assert!(spans >= 8, "only {spans} spans were replayed");
    assert_eq!(first.len() as u64, ROUNDS);
    assert_eq!(first, serial);

    let line = "query range writes total --after 30000000 --before 50000000";
    let [first, serial] = ask_first(&workspace, "range", line).0.map(hits);
    // A round has 1.8 million instructions.
    assert!((11..=12).contains(&first.len()), "{first:?}");
    assert_eq!(first, serial);

    let [first, serial] = ask_first(&workspace, "early", "query early calls add --first").0.map(hits);
    assert_eq!((first.len(), first), (1, serial));
}

#[test]
fn first_profile_counts_every_call_once() {
    let (outputs, spans) = ask_first(&workspace(), "guest", "profile guest");
    let [first, serial] = outputs.map(|output| output.expect(0).json());
    assert_eq!(spans, 8);
    assert_eq!(number(&cost(&first, "play")["calls"]), ROUNDS);
    assert_eq!(cost(&first, "spin"), cost(&serial, "spin"));
}
