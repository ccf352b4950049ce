# The labels `namespace` and `job` identify a cluster, so all components of one cluster must have the same values.
#
# Only the leading coordinator exports the metrics of work, policies and the archive. A failover interrupts these series
# and moves them to another pod. The rules therefore drop the pod's labels, and use the values of the last 15 minutes
# while there is no current one. A leader always exports `heddle_coordinator_slots`; if that series exists, a missing
# policy was deleted.
groups:
  - name: heddle
    rules:
      - alert: HeddleShardWithoutLeader
        expr: max by (namespace, job, shard) (heddle_store_shard_led) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Shard {{ $labels.shard }} has no leader
          description: The shard cannot accept writes or serve up-to-date reads. Check that a majority of the replicas are running and can reach each other.
          runbook_url: docs/runbook.md#heddleshardwithoutleader
      - alert: HeddleReplicaFull
        expr: heddle_store_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.pod }} is full
          description: The replica cannot allocate another journal segment and rejects writes. Delete recordings, or enlarge its volume.
          runbook_url: docs/runbook.md#heddlereplicafull
      - alert: HeddleReplicaNearlyFull
        expr: heddle_store_free_size_bytes / (heddle_store_free_size_bytes + heddle_store_journal_size_bytes) < 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.pod }} is nearly full
          description: Less than 10% of the space available to the store is free.
          runbook_url: docs/runbook.md#heddlereplicanearlyfull
      - alert: HeddleSlowDisk
        expr: |-
          histogram_quantile(0.99, sum by (le, namespace, job, pod)
            (rate(heddle_store_commit_duration_seconds_bucket[5m]))) > 0.25
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.pod }} is slow
          description: The 99th percentile of the journal's sync latency is above 250 ms, which slows down every recording.
          runbook_url: docs/runbook.md#heddleslowdisk
      - alert: HeddleRoleMismatch
        expr: increase(heddle_replay_role_mismatches_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: A replay ran an event on the wrong thread role
          description: Run `heddle get jobs` to find the replay.
          runbook_url: docs/runbook.md#heddlerolemismatch
      - alert: HeddleNothingReplays
        expr: |-
          max by (namespace, job) (
            heddle_coordinator_tasks{state="waiting"}
            or on (namespace, job) last_over_time(heddle_coordinator_tasks{state="waiting"}[15m])) > 0
          and max by (namespace, job) (
            heddle_coordinator_tasks{state="leased"}
            or on (namespace, job) last_over_time(heddle_coordinator_tasks{state="leased"}[15m])) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Tasks are waiting, but none is running
          description: No node is running, or no node has the emulator that the tasks need.
          runbook_url: docs/runbook.md#heddlenothingreplays
      - alert: HeddleNoLeadingCoordinator
        expr: |-
          (
            group by (namespace, job) (last_over_time(heddle_store_segments[1h]))
            or group by (namespace, job) (last_over_time(heddle_store_segments[1d])) and on (namespace, job) up
          ) unless on (namespace, job) heddle_coordinator_slots
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The cluster has no leading coordinator
          description: No job or policy runs, and the alerts about policies, backups and the archive cannot fire.
          runbook_url: docs/runbook.md#heddlenoleadingcoordinator
      - alert: HeddleArchiveUnavailable
        expr: |-
          max by (namespace, job, state) (
            heddle_archive_state{state=~"missing|fenced|unreachable"}
            or on (namespace, job) last_over_time(heddle_archive_state{state=~"missing|fenced|unreachable"}[15m])) == 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: The archive is {{ $labels.state }}
          description: The cluster cannot archive recordings, and may be unable to read the archived ones.
          runbook_url: docs/runbook.md#heddlearchiveunavailable
      - alert: HeddleArchiveNearlyFull
        expr: |-
          max by (namespace, job) (
            heddle_archive_size_bytes or on (namespace, job) last_over_time(heddle_archive_size_bytes[15m]))
          / max by (namespace, job) (
            heddle_archive_quota_bytes or on (namespace, job) last_over_time(heddle_archive_quota_bytes[15m])) > 0.9
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The archive uses {{ $value | humanizePercentage }} of its quota
          description: Recordings that do not fit stay on the replicas' disks.
          runbook_url: docs/runbook.md#heddlearchivenearlyfull
      - alert: HeddleArchiveBacklog
        expr: |-
          max by (namespace, job, policy) (
            heddle_archive_backlog
            or last_over_time(heddle_archive_backlog[15m])
              unless on (namespace, job) heddle_coordinator_slots) > 0
          and time() - max by (namespace, job, policy) (
            heddle_policy_waiting_since_timestamp_seconds{step="archive"}
            or last_over_time(heddle_policy_waiting_since_timestamp_seconds{step="archive"}[15m])
              unless on (namespace, job) heddle_coordinator_slots) > 3600
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: The policy {{ $labels.policy }} has {{ $value }} recordings left to archive
          description: These recordings still use the replicas' disks.
          runbook_url: docs/runbook.md#heddlearchivebacklog
      - alert: HeddleBackupOverdue
        expr: |-
          time() - max by (namespace, job, policy) (
            heddle_policy_waiting_since_timestamp_seconds{step="backup"}
            or last_over_time(heddle_policy_waiting_since_timestamp_seconds{step="backup"}[15m])
              unless on (namespace, job) heddle_coordinator_slots)
          > 2 * max by (namespace, job, policy) (last_over_time(heddle_policy_interval_seconds[15m]))
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: The backup of the policy {{ $labels.policy }} is overdue
          description: No backup has succeeded for two of the policy's intervals.
          runbook_url: docs/runbook.md#heddlebackupoverdue
      - alert: HeddleBackupsStopped
        expr: |-
          time() - max by (namespace, job) (
            heddle_backup_last_timestamp_seconds or on (namespace, job) last_over_time(heddle_backup_last_timestamp_seconds[15m])) > 4 * 86400
          unless on (namespace, job) max by (namespace, job, policy) (
            heddle_policy_waiting_since_timestamp_seconds{step="backup"}
            or last_over_time(heddle_policy_waiting_since_timestamp_seconds{step="backup"}[15m])
              unless on (namespace, job) heddle_coordinator_slots)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The last backup is more than 4 days old
          description: The cluster was backed up before, and no policy backs it up now.
          runbook_url: docs/runbook.md#heddlebackupsstopped
      - alert: HeddleAuditOverdue
        expr: |-
          time() - max by (namespace, job, policy) (
            heddle_policy_waiting_since_timestamp_seconds{step="audit"}
            or last_over_time(heddle_policy_waiting_since_timestamp_seconds{step="audit"}[15m])
              unless on (namespace, job) heddle_coordinator_slots)
          > 2 * max by (namespace, job, policy) (last_over_time(heddle_policy_interval_seconds[15m]))
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The audit of the policy {{ $labels.policy }} is overdue
          description: No audit has succeeded for two of the policy's intervals.
          runbook_url: docs/runbook.md#heddleauditoverdue
      - alert: HeddlePolicyOverdue
        expr: |-
          time() - min by (namespace, job, policy) (
            heddle_policy_waiting_since_timestamp_seconds{step=~"verify|delete|archive|compact"}
            or last_over_time(heddle_policy_waiting_since_timestamp_seconds{step=~"verify|delete|archive|compact"}[15m])
              unless on (namespace, job) heddle_coordinator_slots)
          > 2 * max by (namespace, job, policy) (last_over_time(heddle_policy_interval_seconds[15m]))
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The policy {{ $labels.policy }} is overdue
          description: A verification, deletion, archiving or compaction has not succeeded for two of the policy's intervals.
          runbook_url: docs/runbook.md#heddlepolicyoverdue
      - alert: HeddlePolicyFailed
        expr: |-
          max by (namespace, job, policy) (
            heddle_policy_last_result{result="failed"}
            or last_over_time(heddle_policy_last_result{result="failed"}[15m])
              unless on (namespace, job) heddle_coordinator_slots) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The last run of the policy {{ $labels.policy }} failed
          description: Run `heddle describe policy {{ $labels.policy }}` to see the error.
          runbook_url: docs/runbook.md#heddlepolicyfailed
      - alert: HeddlePolicyStopped
        expr: |-
          max by (namespace, job, policy) (
            heddle_policy_last_result{result="stopped"}
            or last_over_time(heddle_policy_last_result{result="stopped"}[15m])
              unless on (namespace, job) heddle_coordinator_slots) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The policy {{ $labels.policy }} stopped at its deletion limit
          description: The policy deletes nothing until you confirm the deletion or correct the policy.
          runbook_url: docs/runbook.md#heddlepolicystopped
      - alert: HeddleTrashGrowing
        expr: |-
          max by (namespace, job) (last_over_time(heddle_trash_recordings[15m]))
          > 1.5 * min by (namespace, job) (min_over_time(heddle_trash_recordings[1d])) + 5
        labels: {severity: warning}
        annotations:
          summary: The trash has grown unusually fast, to {{ $value }} recordings
          description: Run `heddle get recordings --deleted`, and undelete the recordings that should not have been deleted.
          runbook_url: docs/runbook.md#heddletrashgrowing
      - alert: HeddleRecordingsDamaged
        expr: |-
          max by (namespace, job) (
            heddle_recordings_damaged or on (namespace, job) last_over_time(heddle_recordings_damaged[15m])) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} archived recordings are damaged"
          description: Heddle could not repair them from the replicas or from a backup.
          runbook_url: docs/runbook.md#heddlerecordingsdamaged
      - alert: HeddleRecordingsUnreplayable
        expr: |-
          max by (namespace, job) (
            heddle_recordings_unreplayable or on (namespace, job) last_over_time(heddle_recordings_unreplayable[15m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} recordings are unreplayable"
          description: The emulator that made these recordings cannot replay them.
          runbook_url: docs/runbook.md#heddlerecordingsunreplayable
      # A short-lived certificate always has little time left, so the share of its lifetime counts too. cert-manager
      # renews a certificate when a third is left.
      - alert: HeddleCertificateExpiresSoon
        expr: |-
          min by (namespace, job, file) (
            last_over_time(heddle_certificate_expiry_timestamp_seconds{file!="crl.pem"}[15m]) - time() < 14 * 86400
            unless 4 * (last_over_time(heddle_certificate_expiry_timestamp_seconds[15m]) - time())
            > last_over_time(heddle_certificate_expiry_timestamp_seconds[15m])
            - last_over_time(heddle_certificate_start_timestamp_seconds[15m]))
          or min by (namespace, job, file) (
            last_over_time(heddle_certificate_expiry_timestamp_seconds{file="crl.pem"}[15m]) - time() < 86400
            unless 10 * (last_over_time(heddle_certificate_expiry_timestamp_seconds[15m]) - time())
            > last_over_time(heddle_certificate_expiry_timestamp_seconds[15m])
            - last_over_time(heddle_certificate_start_timestamp_seconds[15m]))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The file {{ $labels.file }} of a component expires soon
          description: A certificate or revocation list is near the end of its lifetime and has not been renewed.
          runbook_url: docs/runbook.md#heddlecertificateexpiressoon
      - alert: HeddleCertificateExpiryImminent
        expr: |-
          min by (namespace, job, file) (
            last_over_time(heddle_certificate_expiry_timestamp_seconds{file!="crl.pem"}[15m]) - time() < 3 * 86400
            unless 10 * (last_over_time(heddle_certificate_expiry_timestamp_seconds[15m]) - time())
            > last_over_time(heddle_certificate_expiry_timestamp_seconds[15m])
            - last_over_time(heddle_certificate_start_timestamp_seconds[15m]))
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The file {{ $labels.file }} of a component expires within 3 days or has expired
          description: Components and clients refuse connections with an expired certificate.
          runbook_url: docs/runbook.md#heddlecertificateexpiryimminent
      - alert: HeddleCredentialsInvalid
        expr: increase(heddle_credentials_reload_failures_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The credentials file {{ $labels.file }} of {{ $labels.pod }} is invalid
          description: Changes to this file may not be in effect. The component's log names the error.
          runbook_url: docs/runbook.md#heddlecredentialsinvalid
      - alert: HeddleIssuerKeysUnavailable
        expr: sum by (namespace, job, issuer) (increase(heddle_issuer_key_fetch_failures_total[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Heddle cannot fetch the keys of {{ $labels.issuer }}
          description: Tokens that the issuer signs with a new key are refused.
          runbook_url: docs/runbook.md#heddleissuerkeysunavailable
