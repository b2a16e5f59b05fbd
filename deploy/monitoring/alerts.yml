# Alert rules for Prometheus. They expect a scrape job named `quorate`, see prometheus.yml. `promtool test rules
# alerts-test.yml` tests them. The metrics of groups exist only in a fleet.
groups:
  - name: quorate
    rules:
      - alert: QuorateNodeDown
        expr: up{job="quorate"} == 0 or quorate_up == 0
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} does not run (see its log), or its scrape fails, for example without an access token"

      # A replica that a move adds knows no leader at first.
      - alert: QuorateNoLeader
        expr: quorate_leader == 0 or quorate_groups_without_leader > quorate_groups_moving
        for: 1m
        annotations:
          summary: "{{ $labels.instance }} knows no leader: too few voters are up, or the nodes cannot reach each other"

      # The nodes know most causes themselves: a silent member, a full disk, an overdue backup, a certificate that expires.
      # A node also knows its schedule, so no rule here limits the age of a backup: a daily one is overdue after 30 hours.
      - alert: QuorateAlarm
        expr: quorate_alarm{kind!="no_successor", kind!="ill_groups", kind!="diverged"} == 1
        for: 5m
        annotations:
          summary: "{{ $labels.instance }} raises the alarm {{ $labels.kind }}; `quorate status` explains it"

      # Clients notice nothing yet. A restart takes less time than this. A cluster that never has a successor, such as one of
      # two nodes, raises no alarm.
      - alert: QuorateNoSuccessor
        expr: quorate_alarm{kind="no_successor"} == 1 or ignoring (kind) quorate_groups_without_successor > 0
        for: 3m
        annotations:
          summary: "If the leader {{ $labels.instance }} fails, no other node can be elected, and writes fail"

      # Only nodes with many groups raise it. The other groups go on, so totals of errors may hide it.
      - alert: QuorateIllGroups
        expr: quorate_alarm{kind="ill_groups"} == 1
        for: 2m
        annotations:
          summary: "Groups on {{ $labels.instance }} are unhealthy; the command `status` names them"

      # Clients may read wrong data, and waiting does not help.
      - alert: QuorateDiverged
        expr: quorate_diverged_replicas > 0
        annotations:
          summary: "{{ $labels.instance }} has computed other results from the same log; the command `status` names the index and the remedy"

      - alert: QuorateFailedOperations
        expr: rate(quorate_failed_writes_total[5m]) + rate(quorate_failed_reads_total[5m]) > 0
        for: 5m
        annotations:
          summary: "Clients of {{ $labels.instance }} get errors"

      - alert: QuorateElections
        expr: increase(quorate_elections_total[1h]) > 3 or increase(quorate_group_failovers_total[1h]) > 3
        annotations:
          summary: "{{ $labels.instance }} saw several elections in an hour: the network or a disk stalls"

      - alert: QuorateSlowDisk
        expr: >
          histogram_quantile(0.99, rate(quorate_sync_seconds_bucket[5m])) > 0.05
          or histogram_quantile(0.99, rate(quorate_group_sync_seconds_bucket[5m])) > 0.05
        for: 10m
        annotations:
          summary: "One in a hundred syncs of {{ $labels.instance }} takes longer than 50 ms"

      - alert: QuorateLag
        expr: quorate_peer_lag_entries > 10000 or quorate_group_peer_lag_entries > 10000
        for: 10m
        annotations:
          summary: "Node {{ $labels.peer }} does not keep up with the leader"

      # Over all nodes, so that the restart of one node does not begin the day again.
      - alert: QuorateClusterVersionBehind
        expr: max by (job) (quorate_cluster_version_newest) > max by (job) (quorate_cluster_version)
        for: 1d
        annotations:
          summary: "The cluster version has not risen for a day after an upgrade; `quorate status` says what it waits for"

      - alert: QuorateRefusedConnections
        expr: increase(quorate_refused_connections_total[10m]) > 0
        for: 10m
        annotations:
          summary: "{{ $labels.instance }} or another node refuses connections: {{ $labels.reason }}"
