//! Tests that listings and searches are exact while most rows of the catalog are cold.

use heddle_cli::local::LocalConfig;
use heddle_proto::{Hash, RecordingId, v1};
use heddle_store::StoreClient;
use heddle_store::wire::{SEARCH_MAX, TrashScope};
use heddle_tests::{Processes, seed, three_replicas, until};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::json;
use std::collections::BTreeMap;
use tokio::task::JoinSet;

#[derive(Clone)]
struct Expected {
    name: String,
    suite: String,
    created_unix_ms: u64,
    is_open: bool,
}

type Model = BTreeMap<RecordingId, Expected>;

async fn add(store: &StoreClient, model: &mut Model, random: &mut StdRng, count: usize) {
    let mut running = JoinSet::new();
    for _ in 0..count {
        let id = RecordingId(random.random());
        let expected = Expected {
            name: if random.random_bool(0.95) {
                "common".into()
            } else {
                format!("rare-{}", random.random_range(0..4))
            },
            suite: random.random_range(0..3).to_string(),
            created_unix_ms: random.random_range(0..500),
            is_open: random.random_bool(0.02),
        };
        model.insert(id, expected.clone());
        let Expected { name, suite, created_unix_ms, is_open } = expected;
        let machine =
            json!({ "memory_bytes": 1 << 24, "shift": 3, "sleep": "on", "append": "", "drives": [] });
        let positions =
            json!({ "check_every": 1000, "digest_every": 10000, "snapshot_every": 0, "snapshots_at": [] });
        let manifest = json!({
            "version": 7, "id": id, "name": name, "labels": { "suite": suite }, "created_unix_ms": created_unix_ms,
            "build": "builtin-0.4.0", "emulator": { "builtin": { "machine": machine, "positions": positions } },
        });
        let store = store.clone();
        running.spawn(async move {
            let epoch =
                store.open(id, b"writer", manifest.to_string().as_bytes(), false).await.unwrap().epoch;
            if !is_open {
                store.seal(id, epoch, 0, Hash::ZERO, false).await.unwrap();
            }
        });
        if running.len() == 64 {
            running.join_next().await.unwrap().unwrap();
        }
    }
    running.join_all().await;
}

/// Deletes some recordings, and moves others to a new suite.
async fn change(store: &StoreClient, model: &mut Model, random: &mut StdRng) {
    for _ in 0..20 {
        let (&id, expected) =
            model.iter_mut().filter(|(_, one)| !one.is_open).nth(random.random_range(0..500)).unwrap();
        if random.random_bool(0.5) {
            expected.suite = "moved".into();
            let set = [("suite".into(), "moved".into())].into();
            store
                .label(v1::LabelRequest { recording: id.to_vec().into(), set, ..Default::default() })
                .await
                .unwrap();
        } else {
            model.remove(&id);
            store.delete(id).await.unwrap();
        }
    }
}

async fn check(store: &StoreClient, model: &Model) {
    let ids = |rows: Vec<v1::RecordingRow>| {
        Vec::from_iter(rows.iter().map(|row| RecordingId::from_slice(&row.recording).unwrap()))
    };
    for query in
        [["", "", ""], ["common", "", ""], ["rare-1", "2", ""], ["", "moved", ""], ["", "1", "recording"]]
    {
        let [name, suite, state] = query.map(String::from);
        let matches = |one: &Expected| {
            (name.is_empty() || one.name == name)
                && (suite.is_empty() || one.suite == suite)
                && (state.is_empty() || one.is_open)
        };
        let mut expected = Vec::from_iter(model.iter().filter(|(_, one)| matches(one)).map(|(id, _)| *id));
        let labels = (!suite.is_empty()).then(|| ("suite".into(), suite.clone())).into_iter().collect();
        let search = v1::SearchRequest { name, state, labels, limit: 300, ..Default::default() };
        let v1::SearchRequest { name, state, labels, .. } = search.clone();
        let list = v1::ListRequest { name, state, labels, ..Default::default() };
        assert!(ids(store.find(list).await.unwrap()) == expected, "list of {query:?}");
        expected.sort_by_key(|id| std::cmp::Reverse((model[id].created_unix_ms, *id)));
        let found = store.pages_by_age(search, TrashScope::Excluded).collect().await.unwrap();
        assert!(ids(found) == expected, "search for {query:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn listings_are_exact_after_merges_kills_and_a_new_replica() {
    let dir = tempfile::tempdir().unwrap();
    let variables = vec![("HEDDLE_TEST_HOT_ROWS".to_string(), "200".to_string())];
    let environment = (1..=3).map(|id| (format!("replica-{id}"), variables.clone())).collect();
    let mut p = Processes::with_config(LocalConfig { environment, ..three_replicas(dir.path()) }, dir).await;
    let store = p.client.store.clone();
    let mut random = StdRng::seed_from_u64(seed());
    let mut model = Model::new();
    add(&store, &mut model, &mut random, SEARCH_MAX).await;
    for _ in 0..2 {
        let leader = p.leader().await;
        add(&store, &mut model, &mut random, 100).await;
        p.cluster.kill(&leader).await.unwrap();
        change(&store, &mut model, &mut random).await;
        p.cluster.start_component(&leader).unwrap();
        check(&store, &model).await;
    }
    let (id, address) = p.cluster.add_replica(1).unwrap();
    p.heddle(&["replica", "add", &format!("{id}={address}")]).await.expect(0);
    let newcomer = StoreClient::new(vec![address]);
    until("the new replica to answer", async || newcomer.list().await.ok()).await;
    check(&newcomer, &model).await;
    p.cluster.stop().await;
}
