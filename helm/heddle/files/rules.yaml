groups:
  - name: heddle
    rules:
      - alert: HeddleShardWithoutLeader
        expr: max by (namespace, shard) (heddle_store_shard_led) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Shard {{ $labels.shard }} has no leader
          description: The shard cannot accept writes or serve up-to-date reads. Check that a majority of the replicas are running and can reach each other.
      - alert: HeddleReplicaFull
        expr: heddle_store_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The disk of {{ $labels.pod }} is full
          description: The replica cannot allocate another journal segment and rejects writes. Delete recordings, or enlarge its volume.
      - alert: HeddleReplicaNearlyFull
        expr: heddle_store_free_size_bytes / (heddle_store_free_size_bytes + heddle_store_journal_size_bytes) < 0.1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.pod }} is nearly full
          description: Less than 10% of the space available to the store is free.
      - alert: HeddleSlowDisk
        expr: >-
          histogram_quantile(0.99, sum by (le, namespace, pod)
          (rate(heddle_store_commit_duration_seconds_bucket[5m]))) > 0.25
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.pod }} is slow
          description: The 99th percentile of the journal's sync latency is above 250 ms, which slows down every recording.
      - alert: HeddleRoleMismatch
        expr: increase(heddle_replay_role_mismatches_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: A replay ran an event on the wrong thread role
          description: "Run `heddle get jobs` to find the replay."
      - alert: HeddleNothingReplays
        expr: sum by (namespace) (heddle_coordinator_tasks{state="waiting"}) > 0 and sum by (namespace) (heddle_coordinator_tasks{state="leased"}) == 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Tasks are waiting, but none is running
          description: No node is running, or no node has the emulator that the tasks need.
      - alert: HeddleCredentialsInvalid
        expr: increase(heddle_credentials_reload_failures_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The credentials file {{ $labels.file }} of {{ $labels.pod }} is invalid
          description: Changes to this file may not be in effect. The component's log names the error.
