//! Tests that policies destroy nothing after the cluster was restored from an older copy.

use super::{Site, step};
use heddle_tests::stores::Stores;

/// Stops the cluster, copies a directory of the site, and starts the cluster again.
pub(super) async fn restart_with_copy(site: Site, from: &str, to: &str, pauses_policies: bool) -> Site {
    let Site { cluster, dir, .. } = site;
    cluster.stop().await;
    Stores::copy(&dir.path().join(from), &dir.path().join(to));
    Site::open(dir, pauses_policies).await
}

#[tokio::test(flavor = "multi_thread")]
async fn policies_keep_the_labels_that_a_rollback_lost() {
    let site = Site::start(4).await;
    for line in
        ["archive set file:DIR/archive", "backup DIR/backup", "policy set old -l name --delete-after 100y"]
    {
        site.heddle(line).expect(0);
    }
    site.idle("old").await;
    let site = restart_with_copy(site, "cluster", "copy", false).await;
    for line in [
        "label r1 keep=yes",
        "archive push r1",
        "label r2 keep=yes",
        "label r3 legal-hold=case-7",
        "backup DIR/backup",
    ] {
        site.heddle(line).expect(0);
    }
    let site = restart_with_copy(site, "copy", "cluster", true).await;
    assert_eq!(site.idle("old").await["state"], "paused");

    // The backup's labels of `r4` are merely older than the cluster's.
    site.heddle("label r4 suite=nightly").expect(0);
    site.heddle("policy set copy --backup file:DIR/backup").expect(0);
    assert_eq!(site.idle("copy").await["result"], "failed");
    site.heddle("policy set old -l name --archive-after 1d --delete-after 2d").expect(0);
    for _ in 0..2 {
        let run = site.heddle("policy run old --wait -o json").expect(1).json();
        assert!(
            step(&run, "archive")["error"].as_str().unwrap().contains("heddle archive take-over"),
            "{run}"
        );
        assert_eq!(site.names("recordings"), "r1 r2 r3");
    }

    // A user's push and backup decide in favour of the cluster's labels.
    for line in ["archive push r1", "backup DIR/backup", "policy run old --wait"] {
        site.heddle(line).expect(0);
    }
    assert_eq!(site.names("recordings"), "r3");
}
