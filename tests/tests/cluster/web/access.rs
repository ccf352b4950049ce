//! Tries every route under every role, and the requests that other web sites could make a browser send.

use super::{Site, text};
use heddle_cli::local::TLS_DIR;
use heddle_tests::root;
use serde_json::Value;
use std::collections::BTreeSet;

/// One user for each role, `scoped`, an operator with the label scope `team=a`, and one without credentials.
const USERS: [&str; 7] = ["reader", "recorder", "replayer", "operator", "admin", "scoped", ""];
const READERS: [u16; 7] = [200, 200, 200, 200, 200, 200, 401];
const REPLAYERS: [u16; 7] = [403, 403, 200, 200, 200, 200, 401];
const UNSCOPED_READERS: [u16; 7] = [200, 200, 200, 200, 200, 403, 401];
const UNSCOPED_REPLAYERS: [u16; 7] = [403, 403, 200, 200, 200, 403, 401];
const HIDDEN_FROM_SCOPED: [u16; 7] = [200, 200, 200, 200, 200, 404, 401];

/// Each request with its status for each user. `{batch}` and `{recording}` are in the scope `team=a`. `{other-batch}` and
/// `{other-recording}` are not.
const REQUESTS: &[(&str, [u16; 7])] = &[
    ("GET /", [200; 7]),
    ("GET /ui/app.js", [200; 7]),
    ("GET /ui/session.json", [200; 7]),
    ("GET /api/overview", READERS),
    ("GET /api/health", READERS),
    ("GET /api/batches", READERS),
    ("GET /api/batches/{batch}", READERS),
    ("GET /api/batches/{other-batch}", HIDDEN_FROM_SCOPED),
    ("GET /api/batches/{batch}/findings", READERS),
    ("GET /api/batches/{other-batch}/findings", HIDDEN_FROM_SCOPED),
    ("GET /api/findings/{batch}?recording={recording}", READERS),
    ("GET /api/findings/{other-batch}?recording={other-recording}", HIDDEN_FROM_SCOPED),
    ("GET /api/findings/{other-batch}.000000", HIDDEN_FROM_SCOPED),
    ("GET /api/recordings", READERS),
    ("GET /api/recordings?selector=team%3Db", READERS),
    ("GET /api/recordings?selector=name%3Dsecre", READERS),
    ("GET /api/recordings?console=round", READERS),
    ("GET /api/recordings/{recording}", READERS),
    ("GET /api/recordings/{other-recording}", HIDDEN_FROM_SCOPED),
    ("GET /api/recordings/{recording}/history", READERS),
    ("GET /api/recordings/{other-recording}/history", HIDDEN_FROM_SCOPED),
    ("GET /api/recordings/{recording}/source?at=5", REPLAYERS),
    ("GET /api/recordings/{other-recording}/source?at=5", UNSCOPED_REPLAYERS),
    ("GET /api/recordings/{recording}/timeline", READERS),
    ("GET /api/recordings/{other-recording}/timeline", UNSCOPED_READERS),
    ("GET /api/recordings/{recording}/time?at=5", READERS),
    ("GET /api/recordings/{other-recording}/time?at=5", UNSCOPED_READERS),
    ("GET /api/recordings/{recording}/console", READERS),
    ("GET /api/recordings/{other-recording}/console", UNSCOPED_READERS),
    ("GET /api/recordings/{recording}/state?at=5", REPLAYERS),
    ("GET /api/recordings/{other-recording}/state?at=5", UNSCOPED_REPLAYERS),
    ("GET /api/recordings/{recording}/last-write?memory=0x80000000&at=5", REPLAYERS),
    ("GET /api/recordings/{other-recording}/last-write?memory=0x80000000&at=5", UNSCOPED_REPLAYERS),
    ("GET /api/recordings/{recording}/profile?before=5", REPLAYERS),
    ("GET /api/recordings/{other-recording}/profile?before=5", UNSCOPED_REPLAYERS),
    ("GET /api/recordings/{recording}/hits?question=traps", REPLAYERS),
    ("GET /api/recordings/{other-recording}/hits?question=traps", UNSCOPED_REPLAYERS),
    ("GET /api/recordings/{recording}/tasks", REPLAYERS),
    ("GET /api/recordings/{other-recording}/tasks", UNSCOPED_REPLAYERS),
    ("GET /api/recordings/{recording}/text?file=a.c", REPLAYERS),
    ("GET /api/recordings/{other-recording}/text?file=a.c", UNSCOPED_REPLAYERS),
    ("GET /api/recordings/{recording}/variables?at=5", REPLAYERS),
    ("GET /api/recordings/{other-recording}/variables?at=5", UNSCOPED_REPLAYERS),
    ("GET /api/recordings/{recording}/step?at=5", REPLAYERS),
    ("GET /api/recordings/{other-recording}/step?at=5", UNSCOPED_REPLAYERS),
    ("GET /api/recordings/{recording}/task-list?at=5", REPLAYERS),
    ("GET /api/recordings/{other-recording}/task-list?at=5", UNSCOPED_REPLAYERS),
    ("GET /api/recordings/{recording}/diff", REPLAYERS),
    ("GET /api/recordings/{other-recording}/diff", UNSCOPED_REPLAYERS),
    ("GET /api/recordings/{recording}/interleavings?good={other-recording},{other-recording}", REPLAYERS),
    ("GET /api/recordings/{other-recording}/interleavings?good={recording},{recording}", UNSCOPED_REPLAYERS),
    ("GET /api/tests", READERS),
    ("GET /api/tests?selector=team%3Db", READERS),
    ("POST /api/batches/{batch}/cancel", REPLAYERS),
    ("POST /api/batches/policy_p_1_audit/cancel", [403, 403, 403, 200, 200, 403, 401]),
    ("POST /api/batches/{batch}/retry", REPLAYERS),
    ("POST /api/batches/{other-batch}/retry", [403, 403, 200, 200, 200, 404, 401]),
    ("POST /api/batches/{batch}/accept", UNSCOPED_REPLAYERS),
    ("GET /api/batches/{batch}/retry", [405, 405, 405, 405, 405, 405, 401]),
];

#[test]
fn the_table_has_every_route() {
    let shape = |path: &str| {
        let parts = path.split('?').next().unwrap().split('/');
        Vec::from_iter(parts.map(|part| if part.starts_with('{') { "*" } else { part })).join("/")
    };
    let listed = BTreeSet::from_iter(REQUESTS.iter().map(|(line, _)| shape(line.split_once(' ').unwrap().1)));
    let source = std::fs::read_to_string(root().join("coordinator/web/src/api.rs")).unwrap();
    let routes =
        Vec::from_iter(source.split(".route(\"").skip(1).map(|rest| shape(rest.split('"').next().unwrap())));
    assert!(routes.len() > 10 && routes.iter().all(|route| listed.contains(route)), "{routes:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn each_user_gets_the_documented_access_to_each_route() {
    let site = Site::start().await;
    for user in &USERS[..6] {
        let role = if *user == "scoped" { "operator --scope team=a" } else { user };
        site.heddle(&format!("certificate --ca-dir tls/authority --role {role} {user}")).expect(0);
    }
    for (name, team) in [("guest", "a"), ("secret", "b")] {
        site.heddle(&format!("record builtin --until round --name {name} --label team={team}")).expect(0);
    }
    site.heddle("policy set secret -l team=b --delete-after 9y").expect(0);
    let diverge = "--against +flip:9000000:x10:3 --max-hunts 0";
    let batch = text(&site.batch(&format!("--tls scoped replay -l name=guest {diverge}"), 3)["batch"]);
    let other_batch = text(&site.batch(&format!("replay -l name=secret {diverge}"), 3)["batch"]);
    let recording = site.id("guest");
    let other_recording = site.id("secret");

    for (template, statuses) in REQUESTS {
        let line = template.replace("{batch}", &batch).replace("{other-batch}", &other_batch);
        let line = line.replace("{recording}", &recording).replace("{other-recording}", &other_recording);
        for (user, expected) in USERS.into_iter().zip(statuses) {
            let (status, body) = site.request(user, &line, &[]);
            assert_eq!(status, *expected, "{user}: {line}: {body}");
            let secrets = ["secret", &other_batch, &other_recording];
            let leaks = secrets.iter().any(|secret| body.contains(secret) && !line.contains(secret));
            assert!(!(leaks && ["scoped", ""].contains(&user)), "{user}: {line}: {body}");
        }
    }
    for path in ["overview", "batches", "tests", "recordings", "recordings?selector=name%3Dsecre"] {
        assert!(site.request("reader", &format!("GET /api/{path}"), &[]).1.contains("secret"), "{path}");
    }
    let compare = format!("GET /api/recordings/{recording}/interleavings?good={recording},{other_recording}");
    let [scoped, unscoped] = ["scoped", "replayer"].map(|user| site.request(user, &compare, &[]).1);
    assert!(!scoped.contains("item") && unscoped.contains("item"), "{scoped} {unscoped}");

    tokens_and_delegation_grant_no_more_than_their_role(&site, &batch);
    other_sites_are_refused(&site, &batch);
    audit_log_names_each_action_but_not_each_refresh(&site, &batch);
    site.cluster.stop().await;
}

fn tokens_and_delegation_grant_no_more_than_their_role(site: &Site, batch: &str) {
    let bearer = format!("authorization: Bearer {}", site.token("reader"));
    let accept = format!("POST /api/batches/{batch}/accept");
    assert_eq!(site.request("", "GET /api/overview", &[&bearer]).0, 200);
    assert_eq!(site.request("", &accept, &[&bearer]).0, 403);
    assert_eq!(site.request("", "GET /api/overview", &["authorization: Bearer wrong"]).0, 401);
    let acting = |role: &str| format!(r#"heddle-acting-for: {{"name":"x","roles":["{role}"],"only":{{}}}}"#);
    assert_eq!(site.request("reader", &accept, &[&acting("admin")]).0, 401);
    assert_eq!(site.request(TLS_DIR, &accept, &[&acting("reader")]).0, 403);
    // A certificate without a role has full access, but its holder cannot hide from the audit log.
    site.heddle("certificate --ca-dir tls/authority roleless").expect(0);
    assert_eq!(site.request("roleless", &accept, &[&acting("part")]).0, 200);
    assert!(
        std::fs::read_to_string(site.dir.path().join("audit.log")).unwrap().contains(r#""via":"roleless""#)
    );
}

fn other_sites_are_refused(site: &Site, batch: &str) {
    let own_origin = format!("origin: {}", site.url);
    let accept = format!("POST /api/batches/{batch}/accept");
    for (line, header, expected) in [
        (&*accept, &*own_origin, 200),
        (&accept, "origin: https://other.example", 403),
        ("GET /api/overview", "sec-fetch-site: cross-site", 403),
        ("GET /api/overview", "host: other.example", 403),
        ("GET /", "host: other.example", 403),
    ] {
        assert_eq!(site.request("admin", line, &[header]).0, expected, "{line} with {header}");
    }
    site.request("admin", "POST /heddle.v1.Coordinator/Cancel", &["origin: https://other.example"]);
    let log = std::fs::read_to_string(site.dir.path().join("audit.log")).unwrap();
    assert!(log.contains("PermissionDenied: a web page may not call gRPC methods"), "{log}");
}

fn audit_log_names_each_action_but_not_each_refresh(site: &Site, batch: &str) {
    let count = |user: &str, method: &str| {
        let log = std::fs::read_to_string(site.dir.path().join("audit.log")).unwrap();
        let lines = log.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        lines.filter(|line| line["who"] == user && line["method"] == method).count()
    };
    let read = format!("/api/batches/{batch}?offset=1");
    let cancel = format!("/api/batches/{batch}/cancel");
    let counts = || (count("operator", &format!("/api/batches/{batch}")), count("operator", &cancel));
    let before = counts();
    for _ in 0..3 {
        site.request("operator", &format!("GET {read}"), &[]);
        site.request("operator", &format!("POST {cancel}"), &[]);
    }
    assert_eq!(counts(), (before.0 + 1, before.1 + 3));
}
