# promtool test rules helm/tests/rules.yaml
rule_files: [../heddle/files/rules.yaml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'heddle_store_shard_led{namespace="n",pod="a",shard="2"}', values: "1 1 0 0 0 0"}
      - {series: 'heddle_store_shard_led{namespace="n",pod="b",shard="2"}', values: "1 1 0 0 0 0"}
      - {series: 'heddle_store_shard_led{namespace="n",pod="a",shard="3"}', values: "0 0 0 0 0 0"}
      - {series: 'heddle_store_shard_led{namespace="n",pod="b",shard="3"}', values: "1 1 1 1 1 1"}
      - {series: 'heddle_store_full{namespace="n",pod="a"}', values: "0 0 0 1 1 1"}
    alert_rule_test:
      - {eval_time: 1m, alertname: HeddleShardWithoutLeader, exp_alerts: []}
      - eval_time: 4m
        alertname: HeddleShardWithoutLeader
        exp_alerts:
          - exp_labels: {severity: critical, namespace: n, shard: "2"}
            exp_annotations:
              summary: Shard 2 has no leader
              description: The shard cannot accept writes or serve up-to-date reads. Check that a majority of the replicas are running and can reach each other.
      - eval_time: 5m
        alertname: HeddleReplicaFull
        exp_alerts:
          - exp_labels: {severity: critical, namespace: n, pod: a}
            exp_annotations:
              summary: The disk of a is full
              description: The replica cannot allocate another journal segment and rejects writes. Delete recordings, or enlarge its volume.
  - interval: 1m
    input_series:
      - {series: 'heddle_coordinator_tasks{namespace="n",state="waiting"}', values: "5x20"}
      - {series: 'heddle_coordinator_tasks{namespace="n",state="leased"}', values: "0x20"}
    alert_rule_test:
      - {eval_time: 5m, alertname: HeddleNothingReplays, exp_alerts: []}
      - eval_time: 15m
        alertname: HeddleNothingReplays
        exp_alerts:
          - exp_labels: {severity: warning, namespace: n}
            exp_annotations:
              summary: Tasks are waiting, but none is running
              description: No node is running, or no node has the emulator that the tasks need.
