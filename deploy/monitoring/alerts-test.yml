# Tests of alerts.yml, each with times before, during and after the alert: promtool test rules alerts-test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - name: a node that does not run
    interval: 1m
    input_series:
      - series: 'up{instance="a:80", job="quorate"}'
        values: '1x4 0x5 1x5'
    alert_rule_test:
      - eval_time: 4m
        alertname: QuorateNodeDown
      - eval_time: 7m
        alertname: QuorateNodeDown
        exp_alerts:
          - exp_labels: {instance: "a:80", job: "quorate"}
            exp_annotations:
              summary: "a:80 does not run (see its log), or its scrape fails, for example without an access token"
      - eval_time: 11m
        alertname: QuorateNodeDown
  - name: a process whose node has stopped
    interval: 1m
    input_series:
      - series: 'quorate_up{instance="a:80", job="quorate"}'
        values: '1x4 0x5 1x5'
    alert_rule_test:
      - eval_time: 4m
        alertname: QuorateNodeDown
      - eval_time: 7m
        alertname: QuorateNodeDown
        exp_alerts:
          - exp_labels: {instance: "a:80", job: "quorate"}
            exp_annotations:
              summary: "a:80 does not run (see its log), or its scrape fails, for example without an access token"
      - eval_time: 11m
        alertname: QuorateNodeDown
  - name: a cluster version that does not rise
    interval: 1m
    input_series:
      - series: 'quorate_cluster_version_newest{instance="a:80", job="quorate"}'
        values: '6x1460'
      - series: 'quorate_cluster_version{instance="a:80", job="quorate"}'
        values: '5x1450 6x10'
    alert_rule_test:
      - eval_time: 23h
        alertname: QuorateClusterVersionBehind
      - eval_time: 24h5m
        alertname: QuorateClusterVersionBehind
        exp_alerts:
          - exp_labels: {job: "quorate"}
            exp_annotations:
              summary: "The cluster version has not risen for a day after an upgrade; `quorate status` says what it waits for"
      - eval_time: 24h15m
        alertname: QuorateClusterVersionBehind
  - name: an election that does not end
    interval: 1m
    input_series:
      - series: 'quorate_leader{instance="a:80", job="quorate"}'
        values: '1x4 0x5 2x5'
    alert_rule_test:
      - eval_time: 4m
        alertname: QuorateNoLeader
      - eval_time: 7m
        alertname: QuorateNoLeader
        exp_alerts:
          - exp_labels: {instance: "a:80", job: "quorate"}
            exp_annotations:
              summary: "a:80 knows no leader: too few voters are up, or the nodes cannot reach each other"
      - eval_time: 11m
        alertname: QuorateNoLeader
  - name: an alarm of a node
    interval: 1m
    input_series:
      - series: 'quorate_alarm{instance="a:80", job="quorate", kind="no_space"}'
        values: '0x4 1x10 0x5'
    alert_rule_test:
      - eval_time: 8m
        alertname: QuorateAlarm
      - eval_time: 12m
        alertname: QuorateAlarm
        exp_alerts:
          - exp_labels: {instance: "a:80", job: "quorate", kind: "no_space"}
            exp_annotations:
              summary: "a:80 raises the alarm no_space; `quorate status` explains it"
      - eval_time: 17m
        alertname: QuorateAlarm
  - name: a leader that no voter can replace
    interval: 1m
    input_series:
      - series: 'quorate_alarm{instance="a:80", job="quorate", kind="no_successor"}'
        values: '0x4 1x2 0x4 1x10 0x5'
    alert_rule_test:
      - eval_time: 7m
        alertname: QuorateNoSuccessor
      - eval_time: 17m
        alertname: QuorateNoSuccessor
        exp_alerts:
          - exp_labels: {instance: "a:80", job: "quorate", kind: "no_successor"}
            exp_annotations:
              summary: "If the leader a:80 fails, no other node can be elected, and writes fail"
      - eval_time: 20m
        alertname: QuorateAlarm
      - eval_time: 26m
        alertname: QuorateNoSuccessor
  - name: writes that fail
    interval: 1m
    input_series:
      - series: 'quorate_failed_writes_total{instance="a:80", job="quorate"}'
        values: '0x4 0+9x15 135x15'
      - series: 'quorate_failed_reads_total{instance="a:80", job="quorate"}'
        values: '0x40'
    alert_rule_test:
      - eval_time: 8m
        alertname: QuorateFailedOperations
      - eval_time: 15m
        alertname: QuorateFailedOperations
        exp_alerts:
          - exp_labels: {instance: "a:80", job: "quorate"}
            exp_annotations:
              summary: "Clients of a:80 get errors"
      - eval_time: 30m
        alertname: QuorateFailedOperations
  - name: elections again and again
    interval: 1m
    input_series:
      - series: 'quorate_elections_total{instance="a:80", job="quorate"}'
        values: '1x10 1+1x10 11x90'
    alert_rule_test:
      - eval_time: 12m
        alertname: QuorateElections
      - eval_time: 18m
        alertname: QuorateElections
        exp_alerts:
          - exp_labels: {instance: "a:80", job: "quorate"}
            exp_annotations:
              summary: "a:80 saw several elections in an hour: the network or a disk stalls"
      - eval_time: 90m
        alertname: QuorateElections
  - name: a disk that stalls
    interval: 1m
    input_series:
      - series: 'quorate_sync_seconds_bucket{instance="a:80", job="quorate", le="0.01"}'
        values: '0+100x5 500x20 500+1000x30'
      - series: 'quorate_sync_seconds_bucket{instance="a:80", job="quorate", le="0.5"}'
        values: '0+100x5 500+100x20 2500+1000x30'
      - series: 'quorate_sync_seconds_bucket{instance="a:80", job="quorate", le="+Inf"}'
        values: '0+100x5 500+100x20 2500+1000x30'
    alert_rule_test:
      - eval_time: 5m
        alertname: QuorateSlowDisk
      - eval_time: 22m
        alertname: QuorateSlowDisk
        exp_alerts:
          - exp_labels: {instance: "a:80", job: "quorate"}
            exp_annotations:
              summary: "One in a hundred syncs of a:80 takes longer than 50 ms"
      - eval_time: 45m
        alertname: QuorateSlowDisk
  - name: a member that lags
    interval: 1m
    input_series:
      - series: 'quorate_peer_lag_entries{instance="a:80", job="quorate", peer="3"}'
        values: '50000x5 0x5 20000x20 0x5'
    alert_rule_test:
      - eval_time: 5m
        alertname: QuorateLag
      - eval_time: 25m
        alertname: QuorateLag
        exp_alerts:
          - exp_labels: {instance: "a:80", job: "quorate", peer: "3"}
            exp_annotations:
              summary: "Node 3 does not keep up with the leader"
      - eval_time: 33m
        alertname: QuorateLag
  - name: a connection that is refused
    interval: 1m
    input_series:
      - series: 'quorate_refused_connections_total{instance="a:80", job="quorate", reason="certificate"}'
        values: '0x5 0+1x15 15x20'
    alert_rule_test:
      - eval_time: 8m
        alertname: QuorateRefusedConnections
      - eval_time: 20m
        alertname: QuorateRefusedConnections
        exp_alerts:
          - exp_labels: {instance: "a:80", job: "quorate", reason: "certificate"}
            exp_annotations:
              summary: "a:80 or another node refuses connections: certificate"
      - eval_time: 40m
        alertname: QuorateRefusedConnections
  - name: a group that is unhealthy
    interval: 1m
    input_series:
      - series: 'quorate_alarm{instance="a:80", job="quorate", kind="ill_groups"}'
        values: '0x2 1x10 0x5'
    alert_rule_test:
      - eval_time: 4m
        alertname: QuorateIllGroups
      - eval_time: 10m
        alertname: QuorateIllGroups
        exp_alerts:
          - exp_labels: {instance: "a:80", job: "quorate", kind: "ill_groups"}
            exp_annotations:
              summary: "Groups on a:80 are unhealthy; the command `status` names them"
      - eval_time: 10m
        alertname: QuorateAlarm
      - eval_time: 16m
        alertname: QuorateIllGroups
  - name: a member that differs
    interval: 1m
    input_series:
      - series: 'quorate_diverged_replicas{instance="a:80", job="quorate"}'
        values: '0x2 1x10 0x5'
      - series: 'quorate_alarm{instance="a:80", job="quorate", kind="diverged"}'
        values: '0x2 1x10 0x5'
    alert_rule_test:
      - eval_time: 2m
        alertname: QuorateDiverged
      - eval_time: 3m
        alertname: QuorateDiverged
        exp_alerts:
          - exp_labels: {instance: "a:80", job: "quorate"}
            exp_annotations:
              summary: "a:80 has computed other results from the same log; the command `status` names the index and the remedy"
      - eval_time: 10m
        alertname: QuorateAlarm
      - eval_time: 16m
        alertname: QuorateDiverged
  - name: a fleet whose catalog is healthy, and whose groups are not
    interval: 1m
    input_series:
      - series: 'quorate_leader{instance="a:80", job="quorate"}'
        values: '1x30'
      - series: 'quorate_groups_without_leader{instance="a:80", job="quorate"}'
        values: '2x30'
      - series: 'quorate_groups_moving{instance="a:80", job="quorate"}'
        values: '2x5 0x25'
      - series: 'quorate_groups_without_successor{instance="a:80", job="quorate"}'
        values: '0x5 3x25'
      - series: 'quorate_group_failovers_total{instance="a:80", job="quorate"}'
        values: '0x5 1+1x25'
      - series: 'quorate_group_sync_seconds_bucket{instance="a:80", job="quorate", le="0.01"}'
        values: '0x30'
      - series: 'quorate_group_sync_seconds_bucket{instance="a:80", job="quorate", le="0.5"}'
        values: '0+100x30'
      - series: 'quorate_group_sync_seconds_bucket{instance="a:80", job="quorate", le="+Inf"}'
        values: '0+100x30'
      - series: 'quorate_group_peer_lag_entries{instance="a:80", job="quorate", peer="3"}'
        values: '0x5 20000x25'
    alert_rule_test:
      - eval_time: 4m
        alertname: QuorateNoLeader
      - eval_time: 25m
        alertname: QuorateNoLeader
        exp_alerts:
          - exp_labels: {instance: "a:80", job: "quorate"}
            exp_annotations:
              summary: "a:80 knows no leader: too few voters are up, or the nodes cannot reach each other"
      - eval_time: 25m
        alertname: QuorateNoSuccessor
        exp_alerts:
          - exp_labels: {instance: "a:80", job: "quorate"}
            exp_annotations:
              summary: "If the leader a:80 fails, no other node can be elected, and writes fail"
      - eval_time: 25m
        alertname: QuorateElections
        exp_alerts:
          - exp_labels: {instance: "a:80", job: "quorate"}
            exp_annotations:
              summary: "a:80 saw several elections in an hour: the network or a disk stalls"
      - eval_time: 25m
        alertname: QuorateSlowDisk
        exp_alerts:
          - exp_labels: {instance: "a:80", job: "quorate"}
            exp_annotations:
              summary: "One in a hundred syncs of a:80 takes longer than 50 ms"
      - eval_time: 25m
        alertname: QuorateLag
        exp_alerts:
          - exp_labels: {instance: "a:80", job: "quorate", peer: "3"}
            exp_annotations:
              summary: "Node 3 does not keep up with the leader"
