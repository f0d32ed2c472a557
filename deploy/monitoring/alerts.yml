# Alert rules for one cluster. The expressions drop the leader's target labels, so an alert survives a leader change.
groups:
  - name: swarm
    rules:
      - alert: SwarmMetricsMissing
        expr: absent(swarm_raft_term)
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: Prometheus cannot scrape any manager.

      - alert: SwarmManagerScrapeFailing
        expr: max by (instance) (up{job="swarm"}) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: Prometheus cannot scrape the manager at {{ $labels.instance }}.

      - alert: SwarmNoLeader
        expr: max(swarm_raft_has_leader) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: The cluster has no leader and accepts no changes.

      - alert: SwarmFrequentElections
        expr: max(changes(swarm_raft_term[15m])) > 3
        labels: { severity: warning }
        annotations:
          summary: The managers held more than 3 elections in 15 minutes.

      - alert: SwarmManagerUnreachable
        expr: max by (node, node_id) (swarm_node_manager_reachable) == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Manager {{ $labels.node }} does not count towards the quorum.

      - alert: SwarmNodeDown
        expr: max by (node, node_id) (swarm_node_ready) == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Node {{ $labels.node }} is down.

      - alert: SwarmNodeCheckFailing
        expr: max by (node, node_id, check) (swarm_node_check_failing) == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The {{ $labels.check }} check fails on node {{ $labels.node }}.

      - alert: SwarmNodeMemoryHigh
        expr: max by (node, node_id) (swarm_node_memory_usage_bytes / swarm_node_memory_capacity_bytes) > 0.9
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Tasks use more than 90% of the memory of node {{ $labels.node }}.

      - alert: SwarmServiceDown
        expr: max by (service, stack) (swarm_service_running_replicas == 0 and swarm_service_desired_replicas > 0)
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: Service {{ $labels.service }} has no running replica.

      - alert: SwarmServiceDegraded
        expr: max by (service, stack) (swarm_service_running_replicas < swarm_service_desired_replicas) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: Service {{ $labels.service }} has fewer replicas than desired.

      - alert: SwarmServiceRestarting
        expr: sum by (service, stack) (increase(swarm_service_restarts_total[15m])) > 3
        labels: { severity: warning }
        annotations:
          summary: Service {{ $labels.service }} restarted more than 3 times in 15 minutes.

      - alert: SwarmBackupOverdue
        expr: max by (volume) (swarm_volume_backup_age_seconds / swarm_volume_backup_interval_seconds) > 2
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: The backup of volume {{ $labels.volume }} is overdue.

      - alert: SwarmProblems
        expr: max by (severity) (swarm_problems) > 0
        for: 10m
        annotations:
          summary: The cluster has a problem. Run swarmctl status.
