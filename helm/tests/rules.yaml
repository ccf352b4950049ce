# promtool test rules helm/tests/rules.yaml
#
# Time starts at 0. The jobs j and k are two clusters in one namespace. In a failover, the series of pod a end and those
# of pod b start a few minutes later.
rule_files: [../heddle/files/rules.yaml]
evaluation_interval: 1m
tests:
  - name: store
    interval: 1m
    input_series:
      - {series: 'heddle_store_shard_led{namespace="n",job="j",pod="a",shard="2"}', values: "1 1 0 0 0 0"}
      - {series: 'heddle_store_shard_led{namespace="n",job="j",pod="b",shard="2"}', values: "1 1 0 0 0 0"}
      - {series: 'heddle_store_shard_led{namespace="n",job="j",pod="a",shard="3"}', values: "0x5"}
      - {series: 'heddle_store_shard_led{namespace="n",job="j",pod="b",shard="3"}', values: "1x5"}
      - {series: 'heddle_store_shard_led{namespace="n",job="k",pod="c",shard="2"}', values: "1x5"}
      - {series: 'heddle_store_full{namespace="n",job="j",pod="a"}', values: "0 0 0 1 1 1"}
      - {series: 'heddle_store_free_size_bytes{namespace="n",job="j",pod="a"}', values: "20x19 5x20"}
      - {series: 'heddle_store_journal_size_bytes{namespace="n",job="j",pod="a"}', values: "95x40"}
      - {series: 'heddle_store_commit_duration_seconds_bucket{namespace="n",job="j",pod="a",le="0.1"}', values: "0+60x20 1200x30"}
      - {series: 'heddle_store_commit_duration_seconds_bucket{namespace="n",job="j",pod="a",le="1"}', values: "0+60x50"}
      - {series: 'heddle_store_commit_duration_seconds_bucket{namespace="n",job="j",pod="a",le="+Inf"}', values: "0+60x50"}
    alert_rule_test:
      - {eval_time: 1m, alertname: HeddleShardWithoutLeader, exp_alerts: []}
      - eval_time: 4m
        alertname: HeddleShardWithoutLeader
        exp_alerts:
          - exp_labels: {severity: critical, namespace: n, job: j, shard: "2"}
            exp_annotations:
              summary: Shard 2 has no leader
              description: The shard cannot accept writes or serve up-to-date reads. Check that a majority of the replicas are running and can reach each other.
              runbook_url: docs/runbook.md#heddleshardwithoutleader
      - {eval_time: 2m, alertname: HeddleReplicaFull, exp_alerts: []}
      - eval_time: 5m
        alertname: HeddleReplicaFull
        exp_alerts:
          - exp_labels: {severity: critical, namespace: n, job: j, pod: a}
            exp_annotations:
              summary: The disk of a is full
              description: The replica cannot allocate another journal segment and rejects writes. Delete recordings, or enlarge its volume.
              runbook_url: docs/runbook.md#heddlereplicafull
      - {eval_time: 19m, alertname: HeddleReplicaNearlyFull, exp_alerts: []}
      - eval_time: 36m
        alertname: HeddleReplicaNearlyFull
        exp_alerts:
          - exp_labels: {severity: warning, namespace: n, job: j, pod: a}
            exp_annotations:
              summary: The disk of a is nearly full
              description: Less than 10% of the space available to the store is free.
              runbook_url: docs/runbook.md#heddlereplicanearlyfull
      - {eval_time: 20m, alertname: HeddleSlowDisk, exp_alerts: []}
      - eval_time: 45m
        alertname: HeddleSlowDisk
        exp_alerts:
          - exp_labels: {severity: warning, namespace: n, job: j, pod: a}
            exp_annotations:
              summary: The disk of a is slow
              description: The 99th percentile of the journal's sync latency is above 250 ms, which slows down every recording.
              runbook_url: docs/runbook.md#heddleslowdisk
  - name: replays
    interval: 1m
    input_series:
      - {series: 'heddle_replay_role_mismatches_total{namespace="n",job="j",pod="a"}', values: "0x9 1x70"}
      - {series: 'heddle_coordinator_tasks{namespace="n",job="j",pod="a",state="waiting"}', values: "5x15 stale"}
      - {series: 'heddle_coordinator_tasks{namespace="n",job="j",pod="a",state="leased"}', values: "0x15 stale"}
      - {series: 'heddle_coordinator_tasks{namespace="n",job="j",pod="b",state="waiting"}', values: "_x19 5x10"}
      - {series: 'heddle_coordinator_tasks{namespace="n",job="j",pod="b",state="leased"}', values: "_x19 0x3 1x6"}
      - {series: 'heddle_coordinator_tasks{namespace="n",job="k",pod="c",state="leased"}', values: "3x30"}
    alert_rule_test:
      - {eval_time: 9m, alertname: HeddleRoleMismatch, exp_alerts: []}
      - eval_time: 11m
        alertname: HeddleRoleMismatch
        exp_alerts:
          - exp_labels: {severity: warning, namespace: n, job: j, pod: a}
            exp_annotations:
              summary: A replay ran an event on the wrong thread role
              description: Run `heddle get jobs` to find the replay.
              runbook_url: docs/runbook.md#heddlerolemismatch
      - {eval_time: 75m, alertname: HeddleRoleMismatch, exp_alerts: []}
      - {eval_time: 5m, alertname: HeddleNothingReplays, exp_alerts: []}
      - eval_time: 15m
        alertname: HeddleNothingReplays
        exp_alerts: &NothingReplays
          - exp_labels: {severity: warning, namespace: n, job: j}
            exp_annotations:
              summary: Tasks are waiting, but none is running
              description: No node is running, or no node has the emulator that the tasks need.
              runbook_url: docs/runbook.md#heddlenothingreplays
      - {eval_time: 17m, alertname: HeddleNothingReplays, exp_alerts: *NothingReplays}
      - {eval_time: 20m, alertname: HeddleNothingReplays, exp_alerts: *NothingReplays}
      - {eval_time: 23m, alertname: HeddleNothingReplays, exp_alerts: []}
  - name: a failover is not an outage, but the loss of every pod is
    interval: 1m
    input_series:
      - {series: 'heddle_store_segments{namespace="n",job="j",pod="s"}', values: "1x40 stale"}
      - {series: 'up{namespace="n",job="j",pod="s"}', values: "1x40 0x100 stale"}
      - {series: 'heddle_coordinator_slots{namespace="n",job="j",pod="a"}', values: "2x9 stale"}
      - {series: 'heddle_coordinator_slots{namespace="n",job="j",pod="b"}', values: "_x13 0x16 stale"}
      - {series: 'heddle_store_segments{namespace="n",job="k",pod="t"}', values: "1x150"}
      - {series: 'heddle_coordinator_slots{namespace="n",job="k",pod="c"}', values: "2x150"}
    alert_rule_test:
      - {eval_time: 12m, alertname: HeddleNoLeadingCoordinator, exp_alerts: []}
      - {eval_time: 29m, alertname: HeddleNoLeadingCoordinator, exp_alerts: []}
      - eval_time: 36m
        alertname: HeddleNoLeadingCoordinator
        exp_alerts: &NoLeadingCoordinator
          - exp_labels: {severity: critical, namespace: n, job: j}
            exp_annotations:
              summary: The cluster has no leading coordinator
              description: No job or policy runs, and the alerts about policies, backups and the archive cannot fire.
              runbook_url: docs/runbook.md#heddlenoleadingcoordinator
      - {eval_time: 130m, alertname: HeddleNoLeadingCoordinator, exp_alerts: *NoLeadingCoordinator}
      - {eval_time: 145m, alertname: HeddleNoLeadingCoordinator, exp_alerts: []}
  - name: archive state, through a failover and until it is fixed; one failed probe and an unknown state are ignored
    interval: 1m
    input_series:
      - {series: 'heddle_archive_state{namespace="n",job="j",pod="a",state="missing"}', values: "0x9 1x19 stale"}
      - {series: 'heddle_archive_state{namespace="n",job="j",pod="b",state="missing"}', values: "_x33 1x6 0x13"}
      - {series: 'heddle_archive_state{namespace="n",job="k",pod="c",state="fenced"}', values: "0x9 1x29 0x13"}
      - {series: 'heddle_archive_state{namespace="n",job="l",pod="d",state="unreachable"}', values: "0x9 1x29 0x13"}
      - {series: 'heddle_archive_state{namespace="n",job="m",pod="e",state="unreachable"}', values: "0x24 1x4 0x20"}
      - {series: 'heddle_archive_state{namespace="n",job="m",pod="e",state="ok"}', values: "1x24 0x4 1x20"}
      - {series: 'heddle_archive_state{namespace="n",job="o",pod="f",state="unknown"}', values: "1x50"}
    alert_rule_test:
      - {eval_time: 24m, alertname: HeddleArchiveUnavailable, exp_alerts: []}
      - eval_time: 29m
        alertname: HeddleArchiveUnavailable
        exp_alerts: &ArchiveUnavailable
          - exp_labels: {severity: critical, namespace: n, job: j, state: missing}
            exp_annotations:
              summary: The archive is missing
              description: The cluster cannot archive recordings, and may be unable to read the archived ones.
              runbook_url: docs/runbook.md#heddlearchiveunavailable
          - exp_labels: {severity: critical, namespace: n, job: k, state: fenced}
            exp_annotations:
              summary: The archive is fenced
              description: The cluster cannot archive recordings, and may be unable to read the archived ones.
              runbook_url: docs/runbook.md#heddlearchiveunavailable
          - exp_labels: {severity: critical, namespace: n, job: l, state: unreachable}
            exp_annotations:
              summary: The archive is unreachable
              description: The cluster cannot archive recordings, and may be unable to read the archived ones.
              runbook_url: docs/runbook.md#heddlearchiveunavailable
      - {eval_time: 31m, alertname: HeddleArchiveUnavailable, exp_alerts: *ArchiveUnavailable}
      - {eval_time: 34m, alertname: HeddleArchiveUnavailable, exp_alerts: *ArchiveUnavailable}
      - {eval_time: 40m, alertname: HeddleArchiveUnavailable, exp_alerts: []}
  - name: quota and recordings, through a failover and until they are fixed
    interval: 1m
    input_series:
      - {series: 'heddle_archive_size_bytes{namespace="n",job="j",pod="a"}', values: "90x9 95x19 stale"}
      - {series: 'heddle_archive_size_bytes{namespace="n",job="j",pod="b"}', values: "_x33 95x20"}
      - {series: 'heddle_archive_quota_bytes{namespace="n",job="j",pod="a"}', values: "100x29 stale"}
      - {series: 'heddle_archive_quota_bytes{namespace="n",job="j",pod="b"}', values: "_x33 100x6 200x13"}
      - {series: 'heddle_archive_size_bytes{namespace="n",job="k",pod="c"}', values: "500x50"}
      - {series: 'heddle_recordings_damaged{namespace="n",job="j",pod="a"}', values: "0x9 2x19 stale"}
      - {series: 'heddle_recordings_damaged{namespace="n",job="j",pod="b"}', values: "_x33 2x6 0x13"}
      - {series: 'heddle_recordings_unreplayable{namespace="n",job="j",pod="a"}', values: "0x9 3x19 stale"}
      - {series: 'heddle_recordings_unreplayable{namespace="n",job="j",pod="b"}', values: "_x33 3x6 0x13"}
    alert_rule_test:
      - {eval_time: 24m, alertname: HeddleArchiveNearlyFull, exp_alerts: []}
      - eval_time: 29m
        alertname: HeddleArchiveNearlyFull
        exp_alerts: &ArchiveNearlyFull
          - exp_labels: {severity: warning, namespace: n, job: j}
            exp_annotations:
              summary: The archive uses 95% of its quota
              description: Recordings that do not fit stay on the replicas' disks.
              runbook_url: docs/runbook.md#heddlearchivenearlyfull
      - {eval_time: 31m, alertname: HeddleArchiveNearlyFull, exp_alerts: *ArchiveNearlyFull}
      - {eval_time: 34m, alertname: HeddleArchiveNearlyFull, exp_alerts: *ArchiveNearlyFull}
      - {eval_time: 40m, alertname: HeddleArchiveNearlyFull, exp_alerts: []}
      - {eval_time: 9m, alertname: HeddleRecordingsDamaged, exp_alerts: []}
      - eval_time: 29m
        alertname: HeddleRecordingsDamaged
        exp_alerts: &RecordingsDamaged
          - exp_labels: {severity: critical, namespace: n, job: j}
            exp_annotations:
              summary: 2 archived recordings are damaged
              description: Heddle could not repair them from the replicas or from a backup.
              runbook_url: docs/runbook.md#heddlerecordingsdamaged
      - {eval_time: 31m, alertname: HeddleRecordingsDamaged, exp_alerts: *RecordingsDamaged}
      - {eval_time: 34m, alertname: HeddleRecordingsDamaged, exp_alerts: *RecordingsDamaged}
      - {eval_time: 40m, alertname: HeddleRecordingsDamaged, exp_alerts: []}
      - {eval_time: 9m, alertname: HeddleRecordingsUnreplayable, exp_alerts: []}
      - eval_time: 29m
        alertname: HeddleRecordingsUnreplayable
        exp_alerts: &RecordingsUnreplayable
          - exp_labels: {severity: warning, namespace: n, job: j}
            exp_annotations:
              summary: 3 recordings are unreplayable
              description: The emulator that made these recordings cannot replay them.
              runbook_url: docs/runbook.md#heddlerecordingsunreplayable
      - {eval_time: 31m, alertname: HeddleRecordingsUnreplayable, exp_alerts: *RecordingsUnreplayable}
      - {eval_time: 34m, alertname: HeddleRecordingsUnreplayable, exp_alerts: *RecordingsUnreplayable}
      - {eval_time: 40m, alertname: HeddleRecordingsUnreplayable, exp_alerts: []}
  - name: results, through a failover and until the policy succeeds or is deleted
    interval: 1m
    input_series:
      - {series: 'heddle_coordinator_slots{namespace="n",job="j",pod="a"}', values: "2x29 stale"}
      - {series: 'heddle_coordinator_slots{namespace="n",job="j",pod="b"}', values: "_x33 2x30"}
      - {series: 'heddle_policy_last_result{namespace="n",job="j",pod="a",policy="p",result="failed"}', values: "0x9 1x19 stale"}
      - {series: 'heddle_policy_last_result{namespace="n",job="j",pod="b",policy="p",result="failed"}', values: "_x33 1x6 0x13"}
      - {series: 'heddle_policy_last_result{namespace="n",job="j",pod="a",policy="q",result="stopped"}', values: "0x9 1x19 stale"}
      - {series: 'heddle_policy_last_result{namespace="n",job="j",pod="b",policy="q",result="stopped"}', values: "_x33 1x6 stale"}
      - {series: 'heddle_policy_last_result{namespace="n",job="j",pod="a",policy="r",result="ok"}', values: "1x29 stale"}
      - {series: 'heddle_policy_last_result{namespace="n",job="k",pod="c",policy="p",result="failed"}', values: "0x50"}
    alert_rule_test:
      - {eval_time: 19m, alertname: HeddlePolicyFailed, exp_alerts: []}
      - eval_time: 29m
        alertname: HeddlePolicyFailed
        exp_alerts: &PolicyFailed
          - exp_labels: {severity: warning, namespace: n, job: j, policy: p}
            exp_annotations:
              summary: The last run of the policy p failed
              description: Run `heddle describe policy p` to see the error.
              runbook_url: docs/runbook.md#heddlepolicyfailed
      - {eval_time: 31m, alertname: HeddlePolicyFailed, exp_alerts: *PolicyFailed}
      - {eval_time: 34m, alertname: HeddlePolicyFailed, exp_alerts: *PolicyFailed}
      - {eval_time: 40m, alertname: HeddlePolicyFailed, exp_alerts: []}
      - {eval_time: 9m, alertname: HeddlePolicyStopped, exp_alerts: []}
      - eval_time: 29m
        alertname: HeddlePolicyStopped
        exp_alerts: &PolicyStopped
          - exp_labels: {severity: warning, namespace: n, job: j, policy: q}
            exp_annotations:
              summary: The policy q stopped at its deletion limit
              description: The policy deletes nothing until you confirm the deletion or correct the policy.
              runbook_url: docs/runbook.md#heddlepolicystopped
      - {eval_time: 31m, alertname: HeddlePolicyStopped, exp_alerts: *PolicyStopped}
      - {eval_time: 34m, alertname: HeddlePolicyStopped, exp_alerts: *PolicyStopped}
      - {eval_time: 40m, alertname: HeddlePolicyStopped, exp_alerts: []}
  - name: a trash that jumps, through a failover; the trash of the job k is large but steady
    interval: 10m
    input_series:
      - {series: 'heddle_trash_recordings{namespace="n",job="j",pod="a"}', values: "0x5 5x5 8x5 stale"}
      - {series: 'heddle_trash_recordings{namespace="n",job="j",pod="b"}', values: "_x18 8x200"}
      - {series: 'heddle_trash_recordings{namespace="n",job="k",pod="c"}', values: "1400+1x218"}
    alert_rule_test:
      - {eval_time: 100m, alertname: HeddleTrashGrowing, exp_alerts: []}
      - eval_time: 130m
        alertname: HeddleTrashGrowing
        exp_alerts: &TrashGrowing
          - exp_labels: {severity: warning, namespace: n, job: j}
            exp_annotations:
              summary: The trash has grown unusually fast, to 8 recordings
              description: Run `heddle get recordings --deleted`, and undelete the recordings that should not have been deleted.
              runbook_url: docs/runbook.md#heddletrashgrowing
      - {eval_time: 12h, alertname: HeddleTrashGrowing, exp_alerts: *TrashGrowing}
      - {eval_time: 28h, alertname: HeddleTrashGrowing, exp_alerts: []}
  - name: overdue steps, through a failover and until they succeed; the policy slow has a longer interval
    interval: 1m
    input_series:
      - {series: 'heddle_coordinator_slots{namespace="n",job="j",pod="a"}', values: "2x29 stale"}
      - {series: 'heddle_coordinator_slots{namespace="n",job="j",pod="b"}', values: "_x33 2x30"}
      - {series: 'heddle_policy_interval_seconds{namespace="n",job="j",pod="a",policy="p"}', values: "300x29 stale"}
      - {series: 'heddle_policy_interval_seconds{namespace="n",job="j",pod="b",policy="p"}', values: "_x33 300x20"}
      - {series: 'heddle_policy_waiting_since_timestamp_seconds{namespace="n",job="j",pod="a",policy="p",step="backup"}', values: "0x29 stale"}
      - {series: 'heddle_policy_waiting_since_timestamp_seconds{namespace="n",job="j",pod="b",policy="p",step="backup"}', values: "_x33 0x6 2400x13"}
      - {series: 'heddle_policy_waiting_since_timestamp_seconds{namespace="n",job="j",pod="a",policy="p",step="audit"}', values: "0x29 stale"}
      - {series: 'heddle_policy_waiting_since_timestamp_seconds{namespace="n",job="j",pod="b",policy="p",step="audit"}', values: "_x33 0x6 2400x13"}
      - {series: 'heddle_policy_waiting_since_timestamp_seconds{namespace="n",job="j",pod="a",policy="p",step="archive"}', values: "0x29 stale"}
      - {series: 'heddle_policy_waiting_since_timestamp_seconds{namespace="n",job="j",pod="b",policy="p",step="archive"}', values: "_x33 0x6 2400x13"}
      - {series: 'heddle_policy_waiting_since_timestamp_seconds{namespace="n",job="j",pod="a",policy="p",step="verify"}', values: "0+60x29 stale"}
      - {series: 'heddle_policy_interval_seconds{namespace="n",job="j",pod="a",policy="slow"}', values: "86400x29 stale"}
      - {series: 'heddle_policy_waiting_since_timestamp_seconds{namespace="n",job="j",pod="a",policy="slow",step="backup"}', values: "0x29 stale"}
      - {series: 'heddle_policy_waiting_since_timestamp_seconds{namespace="n",job="j",pod="a",policy="slow",step="audit"}', values: "0x29 stale"}
      - {series: 'heddle_policy_waiting_since_timestamp_seconds{namespace="n",job="j",pod="a",policy="slow",step="archive"}', values: "0x29 stale"}
      - {series: 'heddle_policy_interval_seconds{namespace="n",job="k",pod="c",policy="p"}', values: "300x50"}
      - {series: 'heddle_policy_waiting_since_timestamp_seconds{namespace="n",job="k",pod="c",policy="p",step="backup"}', values: "0+60x50"}
    alert_rule_test:
      - {eval_time: 25m, alertname: HeddleBackupOverdue, exp_alerts: []}
      - eval_time: 29m
        alertname: HeddleBackupOverdue
        exp_alerts: &BackupOverdue
          - exp_labels: {severity: critical, namespace: n, job: j, policy: p}
            exp_annotations:
              summary: The backup of the policy p is overdue
              description: No backup has succeeded for two of the policy's intervals.
              runbook_url: docs/runbook.md#heddlebackupoverdue
      - {eval_time: 31m, alertname: HeddleBackupOverdue, exp_alerts: *BackupOverdue}
      - {eval_time: 34m, alertname: HeddleBackupOverdue, exp_alerts: *BackupOverdue}
      - {eval_time: 40m, alertname: HeddleBackupOverdue, exp_alerts: []}
      - {eval_time: 25m, alertname: HeddleAuditOverdue, exp_alerts: []}
      - eval_time: 29m
        alertname: HeddleAuditOverdue
        exp_alerts: &AuditOverdue
          - exp_labels: {severity: warning, namespace: n, job: j, policy: p}
            exp_annotations:
              summary: The audit of the policy p is overdue
              description: No audit has succeeded for two of the policy's intervals.
              runbook_url: docs/runbook.md#heddleauditoverdue
      - {eval_time: 31m, alertname: HeddleAuditOverdue, exp_alerts: *AuditOverdue}
      - {eval_time: 34m, alertname: HeddleAuditOverdue, exp_alerts: *AuditOverdue}
      - {eval_time: 40m, alertname: HeddleAuditOverdue, exp_alerts: []}
      - {eval_time: 25m, alertname: HeddlePolicyOverdue, exp_alerts: []}
      - eval_time: 29m
        alertname: HeddlePolicyOverdue
        exp_alerts: &PolicyOverdue
          - exp_labels: {severity: warning, namespace: n, job: j, policy: p}
            exp_annotations:
              summary: The policy p is overdue
              description: A verification, deletion, archiving or compaction has not succeeded for two of the policy's intervals.
              runbook_url: docs/runbook.md#heddlepolicyoverdue
      - {eval_time: 31m, alertname: HeddlePolicyOverdue, exp_alerts: *PolicyOverdue}
      - {eval_time: 34m, alertname: HeddlePolicyOverdue, exp_alerts: *PolicyOverdue}
      - {eval_time: 40m, alertname: HeddlePolicyOverdue, exp_alerts: []}
  - name: backlog; the policy busy always has one, but keeps up
    interval: 1m
    input_series:
      - {series: 'heddle_coordinator_slots{namespace="n",job="j",pod="a"}', values: "2x189 stale"}
      - {series: 'heddle_coordinator_slots{namespace="n",job="j",pod="b"}', values: "_x193 2x30"}
      - {series: 'heddle_archive_backlog{namespace="n",job="j",pod="a",policy="p"}', values: "7x189 stale"}
      - {series: 'heddle_archive_backlog{namespace="n",job="j",pod="b",policy="p"}', values: "_x193 7x6 0x9"}
      - {series: 'heddle_policy_waiting_since_timestamp_seconds{namespace="n",job="j",pod="a",policy="p",step="archive"}', values: "0x189 stale"}
      - {series: 'heddle_policy_waiting_since_timestamp_seconds{namespace="n",job="j",pod="b",policy="p",step="archive"}', values: "_x193 0x20"}
      - {series: 'heddle_archive_backlog{namespace="n",job="j",pod="a",policy="busy"}', values: "4x189 stale"}
      - {series: 'heddle_policy_waiting_since_timestamp_seconds{namespace="n",job="j",pod="a",policy="busy",step="archive"}', values: "0+60x189 stale"}
    alert_rule_test:
      - {eval_time: 180m, alertname: HeddleArchiveBacklog, exp_alerts: []}
      - eval_time: 189m
        alertname: HeddleArchiveBacklog
        exp_alerts: &ArchiveBacklog
          - exp_labels: {severity: warning, namespace: n, job: j, policy: p}
            exp_annotations:
              summary: The policy p has 7 recordings left to archive
              description: These recordings still use the replicas' disks.
              runbook_url: docs/runbook.md#heddlearchivebacklog
      - {eval_time: 191m, alertname: HeddleArchiveBacklog, exp_alerts: *ArchiveBacklog}
      - {eval_time: 194m, alertname: HeddleArchiveBacklog, exp_alerts: *ArchiveBacklog}
      - {eval_time: 200m, alertname: HeddleArchiveBacklog, exp_alerts: []}
  - name: backups by command; cluster k has a policy instead
    interval: 1m
    input_series:
      - {series: 'heddle_backup_last_timestamp_seconds{namespace="n",job="j",pod="a"}', values: "-345000x29 stale"}
      - {series: 'heddle_backup_last_timestamp_seconds{namespace="n",job="j",pod="b"}', values: "_x33 -345000x6 2400x13"}
      - {series: 'heddle_backup_last_timestamp_seconds{namespace="n",job="k",pod="c"}', values: "-345000x50"}
      - {series: 'heddle_policy_waiting_since_timestamp_seconds{namespace="n",job="k",pod="c",policy="p",step="backup"}', values: "0x50"}
    alert_rule_test:
      - {eval_time: 25m, alertname: HeddleBackupsStopped, exp_alerts: []}
      - eval_time: 29m
        alertname: HeddleBackupsStopped
        exp_alerts: &BackupsStopped
          - exp_labels: {severity: warning, namespace: n, job: j}
            exp_annotations:
              summary: The last backup is more than 4 days old
              description: The cluster was backed up before, and no policy backs it up now.
              runbook_url: docs/runbook.md#heddlebackupsstopped
      - {eval_time: 31m, alertname: HeddleBackupsStopped, exp_alerts: *BackupsStopped}
      - {eval_time: 34m, alertname: HeddleBackupsStopped, exp_alerts: *BackupsStopped}
      - {eval_time: 40m, alertname: HeddleBackupsStopped, exp_alerts: []}
  - name: certificates
    interval: 1m
    input_series:
      - {series: 'heddle_certificate_expiry_timestamp_seconds{namespace="n",job="j",pod="a",file="cert.pem"}', values: "1296000x9 1123200x9 172800x9 7776000x10"}
      - {series: 'heddle_certificate_expiry_timestamp_seconds{namespace="n",job="j",pod="b",file="cert.pem"}', values: "7776000x50"}
      - {series: 'heddle_certificate_expiry_timestamp_seconds{namespace="n",job="j",pod="a",file="ca.pem"}', values: "77760000x50"}
      - {series: 'heddle_certificate_expiry_timestamp_seconds{namespace="n",job="j",pod="a",file="crl.pem"}', values: "172800x34 0x15"}
      - {series: 'heddle_certificate_start_timestamp_seconds{namespace="n",job="j",pod="a",file="cert.pem"}', values: "-6480000x29 0x10"}
      - {series: 'heddle_certificate_start_timestamp_seconds{namespace="n",job="j",pod="b",file="cert.pem"}', values: "0x50"}
      - {series: 'heddle_certificate_start_timestamp_seconds{namespace="n",job="j",pod="a",file="ca.pem"}', values: "0x50"}
      - {series: 'heddle_certificate_start_timestamp_seconds{namespace="n",job="j",pod="a",file="crl.pem"}', values: "-86400x50"}
    alert_rule_test:
      - {eval_time: 9m, alertname: HeddleCertificateExpiresSoon, exp_alerts: []}
      - eval_time: 16m
        alertname: HeddleCertificateExpiresSoon
        exp_alerts:
          - exp_labels: {severity: warning, namespace: n, job: j, file: cert.pem}
            exp_annotations:
              summary: The file cert.pem of a component expires soon
              description: A certificate or revocation list is near the end of its lifetime and has not been renewed.
              runbook_url: docs/runbook.md#heddlecertificateexpiressoon
      - {eval_time: 19m, alertname: HeddleCertificateExpiryImminent, exp_alerts: []}
      - eval_time: 26m
        alertname: HeddleCertificateExpiryImminent
        exp_alerts:
          - exp_labels: {severity: critical, namespace: n, job: j, file: cert.pem}
            exp_annotations:
              summary: The file cert.pem of a component expires within 3 days or has expired
              description: Components and clients refuse connections with an expired certificate.
              runbook_url: docs/runbook.md#heddlecertificateexpiryimminent
      - {eval_time: 30m, alertname: HeddleCertificateExpiresSoon, exp_alerts: []}
      - {eval_time: 30m, alertname: HeddleCertificateExpiryImminent, exp_alerts: []}
      - eval_time: 45m
        alertname: HeddleCertificateExpiresSoon
        exp_alerts:
          - exp_labels: {severity: warning, namespace: n, job: j, file: crl.pem}
            exp_annotations:
              summary: The file crl.pem of a component expires soon
              description: A certificate or revocation list is near the end of its lifetime and has not been renewed.
              runbook_url: docs/runbook.md#heddlecertificateexpiressoon
      - {eval_time: 45m, alertname: HeddleCertificateExpiryImminent, exp_alerts: []}
  - name: certificates and revocation lists that last 24 hours, with 8, then 5, then 2 hours left
    interval: 1m
    input_series:
      - {series: 'heddle_certificate_start_timestamp_seconds{namespace="n",job="j",pod="a",file="cert.pem"}', values: "-57600x9 -68400x9 -79200x9"}
      - {series: 'heddle_certificate_expiry_timestamp_seconds{namespace="n",job="j",pod="a",file="cert.pem"}', values: "28800x9 18000x9 7200x9"}
      - {series: 'heddle_certificate_start_timestamp_seconds{namespace="n",job="j",pod="a",file="crl.pem"}', values: "-57600x9 -68400x9 -79200x9"}
      - {series: 'heddle_certificate_expiry_timestamp_seconds{namespace="n",job="j",pod="a",file="crl.pem"}', values: "28800x9 18000x9 7200x9"}
    alert_rule_test:
      - {eval_time: 9m, alertname: HeddleCertificateExpiresSoon, exp_alerts: []}
      - {eval_time: 9m, alertname: HeddleCertificateExpiryImminent, exp_alerts: []}
      - eval_time: 16m
        alertname: HeddleCertificateExpiresSoon
        exp_alerts:
          - &CertificateExpiresSoon
            exp_labels: {severity: warning, namespace: n, job: j, file: cert.pem}
            exp_annotations:
              summary: The file cert.pem of a component expires soon
              description: A certificate or revocation list is near the end of its lifetime and has not been renewed.
              runbook_url: docs/runbook.md#heddlecertificateexpiressoon
      - {eval_time: 19m, alertname: HeddleCertificateExpiryImminent, exp_alerts: []}
      - eval_time: 26m
        alertname: HeddleCertificateExpiresSoon
        exp_alerts:
          - *CertificateExpiresSoon
          - exp_labels: {severity: warning, namespace: n, job: j, file: crl.pem}
            exp_annotations:
              summary: The file crl.pem of a component expires soon
              description: A certificate or revocation list is near the end of its lifetime and has not been renewed.
              runbook_url: docs/runbook.md#heddlecertificateexpiressoon
      - eval_time: 26m
        alertname: HeddleCertificateExpiryImminent
        exp_alerts:
          - exp_labels: {severity: critical, namespace: n, job: j, file: cert.pem}
            exp_annotations:
              summary: The file cert.pem of a component expires within 3 days or has expired
              description: Components and clients refuse connections with an expired certificate.
              runbook_url: docs/runbook.md#heddlecertificateexpiryimminent
  - name: credentials; a single failure is not reported
    interval: 1m
    input_series:
      - {series: 'heddle_credentials_reload_failures_total{namespace="n",job="j",pod="a",file="tokens"}', values: "0+12x20 240x20"}
      - {series: 'heddle_credentials_reload_failures_total{namespace="n",job="j",pod="a",file="key.pem"}', values: "0 1x40"}
      - {series: 'heddle_issuer_key_fetch_failures_total{namespace="n",job="j",pod="a",issuer="https://ci.example.org"}', values: "0+1x40 40x20"}
      - {series: 'heddle_issuer_key_fetch_failures_total{namespace="n",job="j",pod="a",issuer="https://other.example.org"}', values: "0 1x60"}
    alert_rule_test:
      - {eval_time: 5m, alertname: HeddleCredentialsInvalid, exp_alerts: []}
      - eval_time: 15m
        alertname: HeddleCredentialsInvalid
        exp_alerts:
          - exp_labels: {severity: warning, namespace: n, job: j, pod: a, file: tokens}
            exp_annotations:
              summary: The credentials file tokens of a is invalid
              description: Changes to this file may not be in effect. The component's log names the error.
              runbook_url: docs/runbook.md#heddlecredentialsinvalid
      - {eval_time: 30m, alertname: HeddleCredentialsInvalid, exp_alerts: []}
      - {eval_time: 10m, alertname: HeddleIssuerKeysUnavailable, exp_alerts: []}
      - eval_time: 35m
        alertname: HeddleIssuerKeysUnavailable
        exp_alerts:
          - exp_labels: {severity: warning, namespace: n, job: j, issuer: "https://ci.example.org"}
            exp_annotations:
              summary: Heddle cannot fetch the keys of https://ci.example.org
              description: Tokens that the issuer signs with a new key are refused.
              runbook_url: docs/runbook.md#heddleissuerkeysunavailable
      - {eval_time: 60m, alertname: HeddleIssuerKeysUnavailable, exp_alerts: []}
