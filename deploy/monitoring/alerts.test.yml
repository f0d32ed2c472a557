# Run with: promtool test rules alerts.test.yml
# Each fault starts after 10 minutes.
rule_files: [alerts.yml]
evaluation_interval: 1m

tests:
  - interval: 1m
    input_series:
      - { series: 'swarm_raft_term', values: 1x9 stale }
    alert_rule_test:
      - { alertname: SwarmMetricsMissing, eval_time: 14m, exp_alerts: [] }
      - alertname: SwarmMetricsMissing
        eval_time: 21m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: Prometheus cannot scrape any manager. }

  - interval: 1m
    input_series:
      - { series: 'up{job="swarm",instance="m1"}', values: 1x9 0x20 }
    alert_rule_test:
      - { alertname: SwarmManagerScrapeFailing, eval_time: 14m, exp_alerts: [] }
      - alertname: SwarmManagerScrapeFailing
        eval_time: 21m
        exp_alerts:
          - exp_labels: { instance: m1, severity: warning }
            exp_annotations: { summary: Prometheus cannot scrape the manager at m1. }

  - interval: 1m
    input_series:
      - { series: 'swarm_raft_has_leader{instance="m1"}', values: 1x9 0x20 }
      - { series: 'swarm_raft_has_leader{instance="m2"}', values: 0x30 }
    alert_rule_test:
      - { alertname: SwarmNoLeader, eval_time: 10m, exp_alerts: [] }
      - alertname: SwarmNoLeader
        eval_time: 21m
        exp_alerts:
          - exp_labels: { severity: critical }
            exp_annotations: { summary: The cluster has no leader and accepts no changes. }

  - interval: 1m
    input_series:
      - { series: 'swarm_raft_term', values: 1x9 2+1x20 }
    alert_rule_test:
      - { alertname: SwarmFrequentElections, eval_time: 10m, exp_alerts: [] }
      - alertname: SwarmFrequentElections
        eval_time: 21m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: The managers held more than 3 elections in 15 minutes. }

  - interval: 1m
    input_series:
      - { series: 'swarm_node_manager_reachable{node="n1"}', values: 1x9 0x20 }
    alert_rule_test:
      - { alertname: SwarmManagerUnreachable, eval_time: 11m, exp_alerts: [] }
      - alertname: SwarmManagerUnreachable
        eval_time: 21m
        exp_alerts:
          - exp_labels: { node: n1, severity: critical }
            exp_annotations: { summary: Manager n1 does not count towards the quorum. }

  - interval: 1m
    input_series:
      - { series: 'swarm_node_ready{node="n1"}', values: 1x9 0x20 }
    alert_rule_test:
      - { alertname: SwarmNodeDown, eval_time: 11m, exp_alerts: [] }
      - alertname: SwarmNodeDown
        eval_time: 21m
        exp_alerts:
          - exp_labels: { node: n1, severity: critical }
            exp_annotations: { summary: Node n1 is down. }

  - interval: 1m
    input_series:
      - { series: 'swarm_node_check_failing{node="n1",check="disk"}', values: 0x9 1x20 }
    alert_rule_test:
      - { alertname: SwarmNodeCheckFailing, eval_time: 14m, exp_alerts: [] }
      - alertname: SwarmNodeCheckFailing
        eval_time: 21m
        exp_alerts:
          - exp_labels: { node: n1, check: disk, severity: warning }
            exp_annotations: { summary: The disk check fails on node n1. }

  - interval: 1m
    input_series:
      - { series: 'swarm_node_memory_usage_bytes{node="n1"}', values: 80x9 95x20 }
      - { series: 'swarm_node_memory_capacity_bytes{node="n1"}', values: 100x30 }
    alert_rule_test:
      - { alertname: SwarmNodeMemoryHigh, eval_time: 19m, exp_alerts: [] }
      - alertname: SwarmNodeMemoryHigh
        eval_time: 21m
        exp_alerts:
          - exp_labels: { node: n1, severity: warning }
            exp_annotations: { summary: Tasks use more than 90% of the memory of node n1. }

  - interval: 1m
    input_series:
      - { series: 'swarm_service_running_replicas{service="web"}', values: 1x9 0x20 }
      - { series: 'swarm_service_desired_replicas{service="web"}', values: 2x30 }
      - { series: 'swarm_service_running_replicas{service="stopped"}', values: 0x30 }
      - { series: 'swarm_service_desired_replicas{service="stopped"}', values: 0x30 }
    alert_rule_test:
      - { alertname: SwarmServiceDown, eval_time: 11m, exp_alerts: [] }
      - alertname: SwarmServiceDown
        eval_time: 21m
        exp_alerts:
          - exp_labels: { service: web, severity: critical }
            exp_annotations: { summary: Service web has no running replica. }

  - interval: 1m
    input_series:
      - { series: 'swarm_service_running_replicas{service="web",instance="old-leader"}', values: 2x9 1x4 stale }
      - { series: 'swarm_service_desired_replicas{service="web",instance="old-leader"}', values: 2x14 stale }
      - { series: 'swarm_service_running_replicas{service="web",instance="new-leader"}', values: _x15 1x15 }
      - { series: 'swarm_service_desired_replicas{service="web",instance="new-leader"}', values: _x15 2x15 }
    alert_rule_test:
      - { alertname: SwarmServiceDegraded, eval_time: 19m, exp_alerts: [] }
      - alertname: SwarmServiceDegraded
        eval_time: 21m
        exp_alerts:
          - exp_labels: { service: web, severity: warning }
            exp_annotations: { summary: Service web has fewer replicas than desired. }

  - interval: 1m
    input_series:
      - { series: 'swarm_service_restarts_total{service="web"}', values: 0x9 1+1x20 }
    alert_rule_test:
      - { alertname: SwarmServiceRestarting, eval_time: 10m, exp_alerts: [] }
      - alertname: SwarmServiceRestarting
        eval_time: 21m
        exp_alerts:
          - exp_labels: { service: web, severity: warning }
            exp_annotations: { summary: Service web restarted more than 3 times in 15 minutes. }

  - interval: 1m
    input_series:
      - { series: 'swarm_volume_backup_age_seconds{volume="db"}', values: 0+60x30 }
      - { series: 'swarm_volume_backup_interval_seconds{volume="db"}', values: 300x30 }
    alert_rule_test:
      - { alertname: SwarmBackupOverdue, eval_time: 14m, exp_alerts: [] }
      - alertname: SwarmBackupOverdue
        eval_time: 21m
        exp_alerts:
          - exp_labels: { volume: db, severity: warning }
            exp_annotations: { summary: The backup of volume db is overdue. }

  - interval: 1m
    input_series:
      - { series: 'swarm_problems{severity="warning"}', values: 0x9 1x20 }
      - { series: 'swarm_problems{severity="critical"}', values: 0x30 }
    alert_rule_test:
      - { alertname: SwarmProblems, eval_time: 19m, exp_alerts: [] }
      - alertname: SwarmProblems
        eval_time: 21m
        exp_alerts:
          - exp_labels: { severity: warning }
            exp_annotations: { summary: The cluster has a problem. Run swarmctl status. }
