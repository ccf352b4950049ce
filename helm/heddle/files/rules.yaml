groups:
  - name: heddle
    rules:
      - alert: HeddleShardWithoutLeader
        expr: max by (namespace, shard) (heddle_store_shard_led) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Shard {{ $labels.shard }} has no leader
          description: Nothing can be stored in it, and nothing new read. A majority of the replicas must run and reach each other.
      - alert: HeddleReplicaFull
        expr: heddle_store_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.pod }} has no room for another segment
          description: The replica refuses what is to be stored. Delete recordings, or give it a larger volume.
      - alert: HeddleReplicaNearlyFull
        expr: heddle_store_free_size_bytes / (heddle_store_free_size_bytes + heddle_store_journal_size_bytes) < 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.pod }} is nearly full
          description: Less than a tenth of what the store and the free room take is left.
      - alert: HeddleSlowDisk
        expr: >-
          histogram_quantile(0.99, sum by (le, namespace, pod)
          (rate(heddle_store_commit_duration_seconds_bucket[5m]))) > 0.25
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Syncs of {{ $labels.pod }} take long
          description: One in a hundred takes more than a quarter of a second, and each recording waits for them.
      - alert: HeddleRoleMismatch
        expr: increase(heddle_replay_role_mismatches_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: A replay ran an event on the wrong thread role
          description: "`heddle get jobs` shows which."
      - alert: HeddleNothingReplays
        expr: sum by (namespace) (heddle_coordinator_tasks{state="waiting"}) > 0 and sum by (namespace) (heddle_coordinator_tasks{state="leased"}) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Tasks wait and none is worked on
          description: No node offers the emulator that they need, or none is there.
      - alert: HeddleCredentialsInvalid
        expr: increase(heddle_credentials_reload_failures_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The credentials file {{ $labels.file }} of {{ $labels.pod }} is invalid
          description: Changes to this file may not be in effect. The component's log names the error.
