//! Access control as users see it: every command under every role, and the errors for invalid credentials.

use clap::CommandFactory;
use heddle_cli::args::Args;
use heddle_cli::local::certificates::issue;
use heddle_cli::local::{LocalCluster, LocalConfig, TLS_DIR};
use heddle_coordinator_client::{Entry, JobSpec, Work, batch_messages};
use heddle_link::access::Role;
use heddle_proto::archive::Maintenance;
use heddle_proto::query::{Query, Question, Search, Subject};
use heddle_proto::v1::{QueryRequest, QueryTarget};
use heddle_tests::{Child, CommandOutput, Embedded, page, program, run, three_replicas, until};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use tempfile::TempDir;

/// One user for each role, and `scoped`, an operator with the label scope `team=a`.
const EVERYONE: &str = "reader recorder replayer operator admin scoped";
const UNSCOPED: &str = "reader recorder replayer operator admin";
const RECORDERS: &str = "recorder operator admin scoped";
const REPLAYERS: &str = "replayer operator admin scoped";
const OPERATORS: &str = "operator admin";

/// A command line, the users who may run it, and their exit code. All other users must be refused.
///
/// `{user}` is the user's name, `{passed}` a batch that matched, and `{diverged}` one that did not.
const COMMANDS: &[(&str, &str, i32)] = &[
    ("get recordings -o wide", EVERYONE, 0),
    ("get recordings --deleted", EVERYONE, 0),
    ("get jobs", EVERYONE, 0),
    ("get batches", EVERYONE, 0),
    ("get nodes", EVERYONE, 0),
    ("get replicas", EVERYONE, 0),
    ("get shards", EVERYONE, 0),
    ("get archives", UNSCOPED, 0),
    ("describe recording guest", EVERYONE, 0),
    ("events guest", EVERYONE, 0),
    ("state guest --at 1000", EVERYONE, 0),
    ("dump guest --at 1000 --to {user}.core", EVERYONE, 0),
    ("debug guest --at 1000", EVERYONE, 0),
    ("ui --port 0", EVERYONE, 0),
    ("symbols guest", EVERYONE, 0),
    ("query guest console round", EVERYONE, 0),
    ("query guest writes 0x80000000:0x1000000 --physical --first", REPLAYERS, 0),
    ("profile guest", REPLAYERS, 0),
    ("plot guest --out {user}.svg", EVERYONE, 0),
    ("export guest --to exports", EVERYONE, 0),
    ("diff guest guest", EVERYONE, 0),
    ("diff batch {passed} {passed}", EVERYONE, 0),
    ("diff batch {passed} {diverged}", UNSCOPED, 3),
    ("wait {diverged}", EVERYONE, 3),
    ("backup backup", OPERATORS, 0),
    ("restore backup", OPERATORS, 0),
    ("record builtin --until round --label team=a --name of-{user}", RECORDERS, 0),
    ("record builtin --until round --label team=a --on-cluster --repeat 1", RECORDERS, 0),
    ("exec --label team=a -- true", EVERYONE, 0),
    ("import {user}.heddle", RECORDERS, 0),
    ("symbols guest --clear", RECORDERS, 0),
    ("label guest by={user}", RECORDERS, 0),
    ("label held legal-hold=case", RECORDERS, 0),
    ("label held legal-hold={user}", "operator admin scoped", 0),
    ("label held legal-hold-", "operator admin scoped", 0),
    ("replay guest", REPLAYERS, 0),
    ("replay -l name=guest", REPLAYERS, 0),
    ("hunt guest", REPLAYERS, 0),
    ("index guest --snapshots 1", REPLAYERS, 0),
    ("retry {passed}", REPLAYERS, 0),
    ("audit -l name=guest", REPLAYERS, 0),
    ("cancel {passed}", REPLAYERS, 4),
    ("accept batch {diverged}", "replayer operator admin", 0),
    ("rerun guest --fail-on round --label rerun=yes", "recorder replayer operator admin scoped", 3),
    ("delete recording of-{user}", "operator admin scoped", 0),
    ("undelete trashed-{user}", RECORDERS, 0),
    ("delete recording purged-{user} --deleted", "operator admin scoped", 0),
    ("archive set file:{dir}/archive", OPERATORS, 0),
    ("archive push guest", OPERATORS, 0),
    ("label guest legal-hold=case", RECORDERS, 0),
    ("archive verify guest", "replayer operator admin", 0),
    ("archive pull guest", OPERATORS, 0),
    ("archive compact", OPERATORS, 0),
    ("archive sweep", OPERATORS, 0),
    ("policy set of-{user} -l team=a --audit 1 --dry-run", OPERATORS, 0),
    ("policy set of-{user} -l team=a --delete-after 9y", OPERATORS, 0),
    ("policy apply -f policies.yaml", OPERATORS, 0),
    ("get policies", UNSCOPED, 0),
    ("describe policy shared", UNSCOPED, 0),
    ("policy run shared --dry-run", OPERATORS, 0),
    ("policy run shared --wait", OPERATORS, 0),
    ("policy pause shared", OPERATORS, 0),
    ("policy resume shared", OPERATORS, 0),
    ("policy delete of-{user}", OPERATORS, 0),
    ("scrub --rate 0", OPERATORS, 0),
    ("replica check-recovery", UNSCOPED, 4),
    ("replica undrain 1", "admin", 0),
];

/// The commands that do not call an existing cluster with a user's credentials.
const LOCAL_COMMANDS: &str =
    "demo up serve shim run doctor bench certificate token take-over completions man-pages";

#[test]
fn the_table_has_every_command() {
    let listed = COMMANDS.iter().map(|(line, ..)| line.split(' ').next().unwrap());
    let listed: BTreeSet<&str> = listed.chain(LOCAL_COMMANDS.split(' ')).collect();
    let heddle = Args::command();
    let all: BTreeSet<&str> = heddle.get_subcommands().map(clap::Command::get_name).collect();
    assert_eq!(listed, all, "add each new command to COMMANDS or LOCAL_COMMANDS");
}

/// Runs commands in a directory that has a credentials directory for each user.
struct Users<'a> {
    dir: &'a Path,
    coordinator: String,
}

impl Users<'_> {
    fn command(&self, user: &str, line: &str) -> Command {
        let mut command = Command::new(program());
        command.current_dir(self.dir).env("XDG_DATA_HOME", self.dir.join("data"));
        command.args(["--tls", user, "--cluster", &self.coordinator]).args(line.split(' '));
        command
    }

    fn run(&self, user: &str, line: &str) -> CommandOutput {
        let mut command = self.command(user, line);
        if !line.starts_with("debug") && !line.starts_with("ui") {
            return run(&mut command, b"");
        }
        // A debug session that has started prints its position, and then waits for gdb. `ui` prints its address.
        let mut child = Child::spawn(command.stdout(Stdio::piped()));
        let mut out = String::new();
        BufReader::new(child.stdout()).read_line(&mut out).unwrap();
        let has_started = match line.starts_with("ui") {
            true => {
                let session =
                    run(Command::new("curl").args(["-s", &format!("{}ui/session.json", out.trim())]), b"");
                session.json()["name"] == user
            }
            false => out.contains("icount"),
        };
        child.kill();
        CommandOutput { code: i32::from(!has_started), out, err: String::new() }
    }

    /// Runs a batch, and returns its name.
    fn batch(&self, user: &str, line: &str, code: i32) -> String {
        let output = self.run(user, &format!("{line} -o json")).expect(code);
        let summary: Value = serde_json::from_str(output.out.lines().last().unwrap()).unwrap();
        summary["batch"].as_str().unwrap().into()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_user_gets_the_documented_access() {
    let temporary = TempDir::new().unwrap();
    let dir = temporary.path();
    let audit = vec![("HEDDLE_AUDIT".to_string(), dir.join("audit.log").display().to_string())];
    let config = LocalConfig {
        replicas: 1,
        nodes: 1,
        shards: 1,
        tls: Some(dir.join(TLS_DIR)),
        environment: [("replica-1".to_string(), audit)].into(),
        ..three_replicas(dir)
    };
    let cluster = LocalCluster::start(config).await.unwrap();
    let users = Users { dir, coordinator: cluster.file().coordinator };
    for user in EVERYONE.split(' ') {
        let role = if user == "scoped" { "operator --only team=a" } else { user };
        users.run(TLS_DIR, &format!("certificate --authority tls/authority --role {role} {user}")).expect(0);
    }
    for (name, team) in [("guest", "a"), ("held", "a"), ("foreign", "b")] {
        users
            .run(TLS_DIR, &format!("record builtin --until round --name {name} --label team={team}"))
            .expect(0);
    }
    scoped_user_sees_only_its_own_results(&users);
    scoped_user_queries_only_its_own_recordings(&users);
    replayer_cannot_set_reserved_labels(&users);
    every_command(&users);
    scoped_wait_fails_although_the_recording_is_gone(&users);
    recorder_exposes_only_its_own_recordings(&users);
    recorder_moves_its_own_guest_to_the_trash(&users);
    scoped_user_gets_no_metrics_of_policies(&users).await;
    no_client_can_submit_maintenance(&users);
    only_operators_cancel_the_work_of_policies(&users);
    audit_log_names_users_and_label_changes(&users);
    invalid_credentials_are_named(&users).await;
    expired_component_is_not_ready(&users, &cluster.file().replicas[0]).await;
    cluster.stop().await;
}

fn replayer_cannot_set_reserved_labels(users: &Users) {
    for key in ["legal-hold", "emulator", "template"] {
        let output = users.run("replayer", &format!("rerun guest --fail-on round --label {key}=x"));
        let expected = format!("the label {key} needs the role recorder");
        assert!(output.code != 0 && output.err.contains(&expected), "{}", output.err);
    }
}

fn recorder_exposes_only_its_own_recordings(users: &Users) {
    users.run(TLS_DIR, "certificate --authority tls/authority --role recorder colleague").expect(0);
    for user in ["recorder", "colleague"] {
        users
            .run(user, &format!("record builtin --until round --name by-{user} --label ci=1 --label keep=1"))
            .expect(0);
    }
    users.run("admin", "policy set ci -l ci,!keep --delete-after 1y").expect(0);
    for (line, is_allowed) in [
        ("by-colleague keep-", false),
        ("by-colleague heddle.trash=", false),
        ("foreign ci=1", false),
        ("by-colleague triaged=1", true),
        ("foreign ci=1 keep=1", true),
        ("by-recorder keep-", true),
    ] {
        let output = users.run("recorder", &format!("label {line}"));
        assert_eq!(
            (output.code == 0, output.err.contains("role operator")),
            (is_allowed, !is_allowed),
            "{line}"
        );
    }
    // The store has added the owner to the manifest, which must not make the file a different recording.
    assert!(users.run("recorder", "import recorder.heddle").expect(0).err.contains("already in the store"));
    assert_eq!(users.run("admin", "get recordings -l ci,!keep -o name").expect(0).out, "by-recorder\n");
}

fn recorder_moves_its_own_guest_to_the_trash(users: &Users) {
    std::fs::copy(heddle_tests::root().join("replay-engine/guest/tick.elf"), users.dir.join("tick.elf"))
        .unwrap();
    let script = r#"for HEDDLE_TEST in bad good; do
            export HEDDLE_TEST; qemu-system-x86_64 -m 16 -display none -nic none -name $HEDDLE_TEST -kernel tick.elf
        done
        echo '<testsuite><testcase name="bad"><failure/></testcase><testcase name="good"/></testsuite>' > r.xml; exit 1"#;
    run(users.command("recorder", "exec --keep fail --results r.xml -- sh -c").arg(script), b"").expect(1);
    assert_eq!(users.run("recorder", "get recordings --deleted -l test -o name").expect(0).out, "good\n");
}

async fn scoped_user_gets_no_metrics_of_policies(users: &Users<'_>) {
    let url = format!("{}/metrics", users.coordinator);
    let metrics = async |user: &str| page(&url, Some(&users.dir.join(user))).await.1;
    until("the metrics", async || metrics("reader").await.contains("heddle_policy_state{").then_some(()))
        .await;
    let text = metrics("scoped").await;
    assert!(text.contains("heddle_coordinator_slots") && !text.contains("policy="), "{text}");
    assert!(!text.contains("heddle_archive_"), "{text}");
}

fn scoped_user_sees_only_its_own_results(users: &Users) {
    users.run("admin", "replay -l name!=held").expect(0);
    let names = |user| users.run(user, "get recordings -l result=match -o name").expect(0).out;
    assert_eq!((names("admin"), names("scoped")), ("guest\nforeign\n".into(), "guest\n".into()));
    let sample = users.run("scoped", "audit -l team=a --sample 1 --dry-run -o name").expect(0);
    assert_eq!(sample.out, "held\n", "the recording that was never verified comes first");
    // The CLI itself filters out the results of recordings outside the user's label scope. Ask the
    // coordinator directly, to check that it does not send them.
    let foreign = users.run("admin", "get recording foreign -o json").expect(0).json();
    let foreign = foreign["id"].as_str().unwrap();
    for prefix in ["judged/".to_string(), format!("proved/{foreign}")] {
        assert!(notes(users, "admin", &prefix).contains(foreign), "{prefix}");
        let visible = notes(users, "scoped", &prefix);
        assert_eq!((visible.contains(foreign), visible.contains("match")), (false, prefix == "judged/"));
    }
}

fn scoped_wait_fails_although_the_recording_is_gone(users: &Users) {
    users.run("scoped", "record builtin --until round --name gone --label team=a").expect(0);
    let passed = users.batch("scoped", "replay -l name=gone", 0);
    let diverged = users.batch("scoped", "replay -l name=gone --against +flip:9000000:x10:3 --hunts 0", 3);
    users.run("admin", "delete recording gone").expect(0);
    users.run("scoped", &format!("wait {passed}")).expect(0);
    users.run("scoped", &format!("wait {diverged} --junit gone.xml")).expect(3);
    assert!(std::fs::read_to_string(users.dir.join("gone.xml")).unwrap().contains("1 unsuccessful job"));
}

fn scoped_user_queries_only_its_own_recordings(users: &Users) {
    let output = users.run("scoped", "query -l team console round --first -o json").expect(0);
    assert!(output.out.contains("\"guest\"") && !output.out.contains("foreign"), "{}", output.out);
    // The CLI cannot find a recording outside the user's label scope, so ask the coordinator directly.
    let foreign = users.run("admin", "get recording foreign -o json").expect(0).json();
    let recording = hex::decode(foreign["id"].as_str().unwrap()).unwrap();
    // The second question has a cached answer by the time the scoped user asks it.
    for (subject, owner, answer) in
        [(Subject::Console("round".into()), "reader", "round"), (Subject::Traps, "admin", "interrupt")]
    {
        let search = Search { subject, limit: Some(1), is_backward: false };
        let query = Query { question: Question::Search(search), symbol_files: vec![] };
        let request = QueryRequest {
            query: serde_json::to_vec(&query).unwrap().into(),
            targets: vec![QueryTarget { recording: recording.clone().into(), ..Default::default() }],
            spans: 0,
        };
        for (user, is_allowed) in [(owner, true), ("scoped", false)] {
            let reply = call_service(users, user, "Queries/Query", &request);
            let outcome = (reply.contains(answer), reply.contains("is limited to"));
            assert_eq!(outcome, (is_allowed, !is_allowed), "{user}: {reply}");
        }
    }
}

fn no_client_can_submit_maintenance(users: &Users) {
    let plan = Work::new(JobSpec::Maintenance(Maintenance::Compact)).batch_plan(String::new());
    let messages = batch_messages(&plan, vec![Entry::for_maintenance(Default::default())]);
    for user in ["operator", "admin"] {
        let reply = call(users, user, "SubmitBatch", &messages[0]).replace("%20", " ");
        assert!(reply.contains("grpc-status: 7") && reply.contains("only a policy may"), "{user}: {reply}");
    }
}

fn only_operators_cancel_the_work_of_policies(users: &Users) {
    use heddle_proto::v1::CancelRequest;
    let batch = CancelRequest { batch: "policy_p_1_audit".into(), ..Default::default() };
    let job = CancelRequest { job: "policy_p_1_audit.0".into(), ..Default::default() };
    for (user, is_refused) in [("replayer", true), ("scoped", true), ("operator", false)] {
        for request in [&batch, &job] {
            let reply = call(users, user, "Cancel", request);
            assert_eq!(reply.contains("grpc-status: 7"), is_refused, "{user}: {reply}");
        }
    }
}

/// Returns the raw reply to a `Notes` call.
fn notes(users: &Users, user: &str, prefix: &str) -> String {
    let request = heddle_proto::v1::NotesRequest { prefix: prefix.into(), ..Default::default() };
    call(users, user, "Notes", &request)
}

/// Calls a method of the service `Coordinator`.
fn call(users: &Users, user: &str, method: &str, request: &impl prost::Message) -> String {
    call_service(users, user, &format!("Coordinator/{method}"), request)
}

/// Returns the headers and the body of the coordinator's reply to a call. It uses curl because a process can have only
/// one set of credentials.
fn call_service(users: &Users, user: &str, method: &str, request: &impl prost::Message) -> String {
    let request = request.encode_to_vec();
    let frame = [&[0][..], &(request.len() as u32).to_be_bytes(), &request].concat();
    let mut curl = Command::new("curl");
    curl.current_dir(users.dir.join(user));
    curl.args("-isS --http2 --cacert ca.pem --cert cert.pem --key key.pem --data-binary @-".split(' '));
    curl.args(["-H", "content-type: application/grpc"]);
    run(curl.arg(format!("{}/heddle.v1.{method}", users.coordinator)), &frame).out
}

fn every_command(users: &Users) {
    let elsewhere = Embedded::default();
    for user in EVERYONE.split(' ') {
        elsewhere
            .heddle(&["record", "builtin", "--until", "round", "--name", user, "--label", "team=a"])
            .expect(0);
        let file = std::fs::File::create(users.dir.join(format!("{user}.heddle"))).unwrap();
        let mut export = elsewhere.command();
        export.args(["export", user]).stdin(Stdio::null()).stdout(file).stderr(Stdio::piped());
        assert!(Child::spawn(&mut export).wait_with_output().status.success());
    }
    // A label-scoped user sees only the batches of users with the same scope.
    let passed = users.batch("scoped", "replay -l name=guest", 0);
    let diverged = users.batch("scoped", "replay -l name=guest --against +flip:9000000:x10:3 --hunts 0", 3);
    for (user, has_warning) in [("scoped", true), ("reader", false)] {
        let output = users.run(user, &format!("wait {diverged}")).expect(3);
        assert_eq!(output.err.contains("accepted findings are not applied"), has_warning, "{}", output.err);
        assert!(output.out.contains("1 recording diverged"), "{}", output.out);
    }
    users.run("admin", &format!("wait {diverged} --hunts 0")).expect(3);
    // These users will try to delete a recording, but may not create one, so create it for them.
    for user in ["reader", "replayer"] {
        users.run("admin", &format!("record builtin --until round --name of-{user}")).expect(0);
    }
    for user in ["reader", "recorder", "replayer"] {
        users.run("admin", &format!("policy set of-{user} -l team=a --delete-after 8y")).expect(0);
    }
    for name in EVERYONE.split(' ').flat_map(|user| [format!("trashed-{user}"), format!("purged-{user}")]) {
        users.run("admin", &format!("record builtin --until round --name {name} --label team=a")).expect(0);
        users.run("admin", &format!("label {name} heddle.trash=")).expect(0);
    }
    let policies = "policies: [{name: shared, selector: team=a, deleteAfter: 9y}]";
    std::fs::write(users.dir.join("policies.yaml"), policies).unwrap();

    let mut failures = vec![];
    for (template, allowed, code) in COMMANDS {
        for user in EVERYONE.split(' ') {
            let line = template.replace("{user}", user).replace("{dir}", users.dir.to_str().unwrap());
            let line = line.replace("{passed}", &passed).replace("{diverged}", &diverged);
            let output = users.run(user, &line);
            let is_right = if allowed.split(' ').any(|name| name == user) {
                output.code == *code
            } else {
                let reason = if user == "scoped" { "is limited to" } else { "needs the role" };
                output.code == 1 && output.err.contains(reason)
            };
            if !is_right {
                failures.push(format!("{user}: heddle {line}: exit code {}: {}", output.code, output.err));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));

    // Retrying a batch needs the role that its original command needs.
    let push = users.batch("operator", "archive push held", 0);
    let output = users.run("replayer", &format!("retry {push}")).expect(1);
    assert!(output.err.contains("needs the role operator"), "{}", output.err);
}

fn audit_log_names_users_and_label_changes(users: &Users) {
    for (arguments, user) in [("ann", "ann"), ("--name bob home/tls", "home/tls")] {
        users.run(TLS_DIR, &format!("certificate --authority tls/authority {arguments}")).expect(0);
        users.run(user, "label foreign seen=yes old-").expect(0);
    }
    let log = std::fs::read_to_string(users.dir.join("audit.log")).unwrap();
    let lines: Vec<Value> = log.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let seen = json!({ "set": { "seen": "yes" }, "remove": ["old"] });
    let release = json!({ "set": {}, "remove": ["legal-hold"] });
    for (who, labels, outcome) in [
        ("ann", &seen, "ok"),
        ("bob", &seen, "ok"),
        ("recorder", &release, "PermissionDenied"),
        ("operator", &release, "ok"),
    ] {
        let line = lines.iter().find(|line| line["who"] == who && line["labels"] == *labels);
        assert!(
            line.is_some_and(|line| line["outcome"].as_str().unwrap().starts_with(outcome)),
            "{who}: {line:?}"
        );
    }
    let scans = lines.iter().filter(|line| line["method"] == "LogStore/MetaScan");
    let scanners: BTreeSet<&str> = scans.map(|line| line["who"].as_str().unwrap()).collect();
    assert!(scanners.contains("operator") && !scanners.contains("heddle part"), "{scanners:?}");
}

async fn invalid_credentials_are_named(users: &Users<'_>) {
    issue(&users.dir.join("tls/authority"), &users.dir.join("expired"), &[], &[Role::Reader], 0).unwrap();
    until("the certificate to expire", async || (users.run("expired", "get nodes").code != 0).then_some(()))
        .await;
    std::fs::create_dir(users.dir.join("stranger")).unwrap();
    std::fs::copy(users.dir.join("tls/ca.pem"), users.dir.join("stranger/ca.pem")).unwrap();
    std::fs::write(users.dir.join("stranger/token"), "unknown").unwrap();
    let several = format!("{0},{0}", users.coordinator);
    for (cluster, command) in [
        (&users.coordinator[..], "get nodes"),
        (&several, "get nodes"),
        (".", "get nodes"),
        (".", "get replicas"),
    ] {
        for (user, reason) in
            [("expired", "expired/cert.pem: it expired on"), ("stranger", "token is not known")]
        {
            let output = Users { dir: users.dir, coordinator: cluster.into() }.run(user, command);
            let is_named = output.err.contains(reason) && !output.err.contains("answer");
            assert!(output.code != 0 && is_named, "{user} at {cluster}: {command}: {}", output.err);
        }
    }
}

/// Replaces the cluster's certificate with one that expires at once, and then renews it.
async fn expired_component_is_not_ready(users: &Users<'_>, replica: &str) {
    let tls = users.dir.join(TLS_DIR);
    let url = format!("{replica}/readyz");
    for (days, status, text) in [(0, 503, "cert.pem expired on"), (1, 200, "ready")] {
        issue(&tls.join("authority"), &tls, &["127.0.0.1".into()], &[], days).unwrap();
        until(text, async || {
            // A request with an unknown token makes the replica reload its credential files sooner.
            Users { dir: users.dir, coordinator: ".".into() }.run("stranger", "get replicas");
            let answer = page(&url, None).await;
            (answer.0 == status && answer.1.contains(text)).then_some(())
        })
        .await;
    }
}
