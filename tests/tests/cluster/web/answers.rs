//! Compares the answers of the web UI's API with those of the command line.

use super::{Site, text};
use heddle_cli::cluster::Cluster;
use heddle_proto::{Hash, Manifest};
use heddle_tests::new_id;
use serde_json::{Value, json};

fn items(lines: &[Value]) -> impl Iterator<Item = &Value> {
    assert_eq!(lines.last(), Some(&json!({ "end": true })));
    lines.iter().filter_map(|line| line.get("item"))
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_agree_with_the_command_line() {
    let site = Site::start().await;
    for name in ["one", "two"] {
        site.heddle(&format!("record builtin --until round --name {name} --label suite=night")).expect(0);
    }
    findings_become_known_and_then_fixed(&site);
    results_of_a_large_batch_are_paged(&site);
    searches_list_every_recording_once(&site).await;
    site.cluster.stop().await;
}

fn findings_become_known_and_then_fixed(site: &Site) {
    let standings = |batch: &Value| {
        let findings = site.get(&format!("batches/{}/findings", text(&batch["batch"])))["findings"].clone();
        let standing = |finding: &Value| format!("{} {}", text(&finding["standing"]), finding["recordings"]);
        Vec::from_iter(findings.as_array().unwrap().iter().map(standing))
    };
    let faulty = "replay -l suite=night --against +flip:300:x2:4";
    let before = site.batch("replay -l name=one", 0);
    let first = site.batch(faulty, 3);
    assert_eq!(standings(&first), ["new 2"]);
    site.heddle(&format!("accept batch {}", text(&first["batch"]))).expect(0);
    let second = site.batch(faulty, 0);
    assert_eq!(standings(&second), ["known 2"]);
    let listed = &site.get("overview")["ended"][0];
    assert_eq!((&listed["name"], &listed["known"]), (&second["batch"], &second["known"]));
    assert!(text(&listed["against"]).ends_with("+flip:300:x2:4"), "{listed}");
    // A known divergence is not hunted again, but its page still stops at the faulty instruction.
    let page = site.get(&format!("findings/{}?recording={}", text(&second["batch"]), site.id("two")));
    assert_eq!(page["debug"], format!("debug {} --at 299", &site.id("two")[..8]));
    assert_eq!(standings(&site.batch("replay -l name=one", 0)), ["absent 1"]);
    // This candidate's fault comes after the end of the recording.
    assert_eq!(
        standings(&site.batch("replay -l name=one --against +flip:99000000000:x31:3", 0)),
        ["fixed 1"]
    );
    assert!(standings(&before).is_empty(), "a batch from before the fault shows no fix");

    site.heddle("replay two").expect(0);
    let history = site.lines(&format!("recordings/{}/history", site.id("two")));
    let entry = |result: &Value| (text(&result["verdict"]), result["batch"].clone());
    let expected =
        [("match", json!("")), ("diverged", second["batch"].clone()), ("diverged", first["batch"].clone())];
    assert_eq!(
        Vec::from_iter(items(&history).map(entry)),
        expected.map(|(verdict, batch)| (verdict.to_string(), batch))
    );
}

/// Each run of this guest fails with the exit code 1.
fn results_of_a_large_batch_are_paged(site: &Site) {
    // lui t1, 0x100; lui t2, 0x13; addi t2, t2, 0x333; sw t2, 0(t1); j .
    let guest = [0x0010_0337_u32, 0x0001_33b7, 0x3333_8393, 0x0073_2023, 0x6f];
    std::fs::write(site.dir.path().join("fail.bin"), guest.map(u32::to_le_bytes).concat()).unwrap();
    let summary =
        site.batch("record builtin --bios fail.bin --memory 4M --name run --on-cluster --repeat 53", 3);
    let page = |query: &str| site.get(&format!("batches/{}?{query}", text(&summary["batch"])));
    let pages = [page("verdict=failed"), page("verdict=failed&offset=50"), page("verdict=passed")];
    assert_eq!(pages[0]["counts"], json!({ "failed": summary["diverged"] }));
    let results = pages.iter().flat_map(|page| page["results"].as_array().unwrap());
    let mut names = Vec::from_iter(results.map(|result| text(&result["recording"]["name"])));
    let stored = site.heddle("get recordings -l job -o name").expect(0).out;
    let mut stored = Vec::from_iter(stored.lines());
    names.sort();
    stored.sort_unstable();
    assert_eq!((names.len(), &names), (53, &Vec::from_iter(stored.into_iter().map(String::from))));
    assert_eq!(site.get(&format!("recordings/{}", names[0]))["failure"], "the guest's exit code is 1");
}

async fn searches_list_every_recording_once(site: &Site) {
    let store = Cluster::in_dir(site.dir.path()).unwrap().store;
    let like = Manifest::decode(&store.list().await.unwrap()[0].manifest).unwrap();
    let mut making = tokio::task::JoinSet::new();
    for number in 0..900 {
        // Each call that waits long opens a connection to check the replica, and hundreds of those overload a busy host.
        if making.len() == 32 {
            making.join_next().await.unwrap().unwrap();
        }
        // Many recordings have the same age, so that pages end between them.
        let labels =
            [("third".to_string(), (number % 3).to_string()), ("n".into(), number.to_string())].into();
        let manifest = Manifest { id: new_id(), created_unix_ms: number / 7, labels, ..like.clone() };
        let store = store.clone();
        making.spawn(async move {
            let epoch = store.open(manifest.id, b"test", &manifest.encode(), false).await.unwrap().epoch;
            store.seal(manifest.id, epoch, 0, Hash::ZERO, false).await.unwrap();
        });
    }
    making.join_all().await;
    for selector in
        ["name", "name=one", "third=1", "third=1,n=7", "third!=1,n", "n<3", "n<50", "result=match,suite"]
    {
        let mut found = vec![];
        let mut after = Some(String::new());
        while let Some(parameter) = after {
            let lines =
                site.lines(&format!("recordings?selector={}{parameter}", selector.replace('<', "%3C")));
            found.extend(items(&lines).map(|item| text(&item["id"])));
            after = lines.iter().find_map(|line| Some(format!("&after={}", line["next"].as_str()?)));
        }
        let listed = site.heddle(&format!("get recordings -l {selector} -o json")).expect(0).json();
        assert_eq!(
            found,
            Vec::from_iter(listed.as_array().unwrap().iter().rev().map(|view| text(&view["id"]))),
            "{selector}"
        );
    }
    let warning = &site.lines("recordings?selector=thrid!=1")[0]["note"];
    assert!(text(warning).contains(r#"excludes nothing; did you mean "third"?"#), "{warning}");
    let lines = site.lines("recordings?selector=suite&console=round");
    let hit = site.heddle("query two console round --first -o json").expect(0).json();
    assert_eq!(items(&lines).next().unwrap()["console_hit"]["icount"], hit["icount"]);
    assert_eq!(items(&site.lines("recordings?selector=suite&console=absent")).count(), 0);
}
