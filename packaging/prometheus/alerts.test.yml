# promtool test rules alerts.test.yml
# Each failure starts at minute 10. Its alert must not fire one minute before it is due, and must then fire once.
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - { series: 'longshore_problems{job="longshore",instance="c1",kind="task_unhealthy",severity="critical",name="web"}', values: _x10 2x60 }
      - { series: 'longshore_problems{job="longshore",instance="c1",kind="task_impaired",severity="warning",name="web"}', values: 1x70 }
    alert_rule_test:
      - { alertname: LongshoreProblem, eval_time: 9m }
      - alertname: LongshoreProblem
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: critical, job: longshore, kind: task_unhealthy, name: web }
            exp_annotations: { summary: "Critical problem task_unhealthy of web; see `longshore status`." }
  - interval: 1m
    input_series:
      - { series: 'longshore_problems{job="longshore",instance="c1",kind="task_crashing",severity="critical",name="till"}', values: 1x9 2x60 }
      - { series: 'longshore_problem_open{job="longshore",instance="c1",kind="task_crashing",severity="critical",name="till",worker="ulm-1",site="ulm"}', values: 1x70 }
      - { series: 'longshore_problem_open{job="longshore",instance="c1",kind="task_crashing",severity="critical",name="till",worker="kiel-1",service="web"}', values: _x10 1x60 }
      - { series: 'longshore_topics_quota_bytes{job="longshore",instance="c1"}', values: 1x70 }
    alert_rule_test:
      - alertname: LongshoreProblem
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: critical, job: longshore, kind: task_crashing, name: till, worker: ulm-1, site: ulm }
            exp_annotations: { summary: "Critical problem task_crashing of till on ulm-1 in ulm; see `longshore status`." }
          - exp_labels: { severity: critical, job: longshore, kind: task_crashing, name: till, worker: kiel-1, service: web }
            exp_annotations: { summary: "Critical problem task_crashing of till (service web) on kiel-1; see `longshore status`." }
  - interval: 1m
    input_series:
      - { series: 'longshore_problem_open{job="longshore",instance="c1",kind="task_lost",severity="critical",name="till",worker="ulm-1"}', values: 1x9 stale }
      - { series: 'up{job="longshore",instance="c1"}', values: 1x70 }
      - { series: 'longshore_topics_quota_bytes{job="longshore",instance="c1"}', values: 1x9 stale _x20 1x40 }
    alert_rule_test:
      - alertname: LongshoreProblem
        eval_time: 30m
        exp_alerts:
          - exp_labels: { severity: critical, job: longshore, kind: task_lost, name: till, worker: ulm-1 }
            exp_annotations: { summary: "Critical problem task_lost of till on ulm-1; see `longshore status`." }
      - { alertname: LongshoreProblem, eval_time: 32m }
  - interval: 1m
    input_series:
      - { series: 'longshore_problems{job="longshore",instance="c1",kind="voters_missing",severity="warning"}', values: _x10 1x60 }
      - { series: 'longshore_problems{job="longshore",instance="c1",kind="control_node_lagging",severity="warning",name="c2"}', values: _x10 1x60 }
      - { series: 'longshore_problems{job="longshore",instance="c1",kind="clock_jumped",severity="warning",name="clock"}', values: _x10 1x60 }
    alert_rule_test:
      - { alertname: LongshoreVotersMissing, eval_time: 14m }
      - alertname: LongshoreVotersMissing
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore }
            exp_annotations: { summary: "The cluster has fewer voters than it had; see `longshore cluster status`." }
      - { alertname: LongshoreControlNodeLagging, eval_time: 14m }
      - alertname: LongshoreControlNodeLagging
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore, name: c2 }
            exp_annotations: { summary: "Control node c2 is behind the others, and could not take a write." }
      - { alertname: LongshoreClockJumped, eval_time: 9m }
      - alertname: LongshoreClockJumped
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore }
            exp_annotations: { summary: "The control node's clock has jumped ahead. If it is wrong, correct it within a day." }
  - interval: 1m
    input_series:
      - { series: 'up{job="longshore",instance="c1"}', values: 1x9 0x60 }
      - { series: 'up{job="longshore",instance="c2"}', values: 1x70 }
    alert_rule_test:
      - { alertname: LongshoreControlNodeDown, eval_time: 11m }
      - alertname: LongshoreControlNodeDown
        eval_time: 12m
        exp_alerts:
          - exp_labels: { severity: critical, job: longshore, instance: c1 }
            exp_annotations: { summary: "Control node c1 cannot be scraped." }
  - interval: 1m
    input_series:
      - { series: 'longshore_raft_has_leader{job="longshore",instance="c1"}', values: 1x9 0x60 }
    alert_rule_test:
      - { alertname: LongshoreNoLeader, eval_time: 10m }
      - alertname: LongshoreNoLeader
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: critical, job: longshore, instance: c1 }
            exp_annotations: { summary: "Control node c1 has no leader and cannot write." }
  - interval: 1m
    input_series:
      - { series: 'longshore_disk_short{job="longshore",instance="c1"}', values: 0x9 1x60 }
    alert_rule_test:
      - { alertname: LongshoreControlDiskFull, eval_time: 10m }
      - alertname: LongshoreControlDiskFull
        eval_time: 11m
        exp_alerts:
          - exp_labels: { severity: critical, job: longshore, instance: c1 }
            exp_annotations: { summary: "Control node c1 rejects writes because its disk is nearly full." }
  - interval: 1m
    input_series:
      - { series: 'longshore_tls_certificate_not_after_seconds{job="longshore",instance="c1"}', values: 1210170x70 }
    alert_rule_test:
      - { alertname: LongshoreCertificateExpiring, eval_time: 9m }
      - alertname: LongshoreCertificateExpiring
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore, instance: c1 }
            exp_annotations: { summary: "The certificate of c1 expires in less than 14 days." }
  - interval: 1m
    input_series:
      - { series: 'longshore_worker_up{job="longshore",instance="c1",worker="shop-1",short_id="4"}', values: 1x9 0x60 }
      - { series: 'longshore_worker_up{job="longshore",instance="c2",worker="shop-1",short_id="4"}', values: 1x9 0 0 stale }
      - { series: 'longshore_worker_up{job="longshore",instance="c1",worker="shop-2",short_id="5"}', values: 1x9 0 0 1x60 }
    alert_rule_test:
      - { alertname: LongshoreWorkerDown, eval_time: 14m }
      - alertname: LongshoreWorkerDown
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore, worker: shop-1, short_id: 4 }
            exp_annotations: { summary: "Worker shop-1 is not connected." }
  - interval: 1m
    input_series:
      - { series: 'longshore_worker_disk_used{job="longshore",instance="c1",worker="shop-1",short_id="4"}', values: 0.5x9 0.95x4 stale }
      - { series: 'longshore_worker_disk_used{job="longshore",instance="c2",worker="shop-1",short_id="4"}', values: _x15 0.95x60 }
    alert_rule_test:
      - { alertname: LongshoreWorkerDiskFull, eval_time: 24m }
      - alertname: LongshoreWorkerDiskFull
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore, worker: shop-1, short_id: 4 }
            exp_annotations: { summary: "The data disk of worker shop-1 is over 90% full." }
  - interval: 1m
    input_series:
      - { series: 'longshore_clone_alarms{job="longshore",instance="c1"}', values: 0x9 1x60 }
    alert_rule_test:
      - { alertname: LongshoreClonedWorker, eval_time: 14m }
      - alertname: LongshoreClonedWorker
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore }
            exp_annotations: { summary: "Two machines share a node id; see `longshore node list`." }
  - interval: 1m
    input_series:
      - { series: 'longshore_tasks{job="longshore",instance="c1",flow_instance="web",state="failed"}', values: 0x9 1x60 }
      - { series: 'longshore_tasks{job="longshore",instance="c1",flow_instance="web",state="running"}', values: 3x70 }
    alert_rule_test:
      - { alertname: LongshoreTasksFailed, eval_time: 14m }
      - alertname: LongshoreTasksFailed
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore, flow_instance: web, state: failed }
            exp_annotations: { summary: "Tasks of web have failed." }
  - interval: 1m
    input_series:
      - { series: 'longshore_tasks_unplaced{job="longshore",instance="c1",flow_instance="web"}', values: 0x9 1x60 }
    alert_rule_test:
      - { alertname: LongshoreTasksUnplaced, eval_time: 24m }
      - alertname: LongshoreTasksUnplaced
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore, flow_instance: web }
            exp_annotations: { summary: "Tasks of web have no worker." }
  - interval: 1m
    input_series:
      - { series: 'longshore_task_restarts{job="longshore",instance="c1",flow_instance="web"}', values: 0x9 1+1x60 }
      - { series: 'longshore_task_restarts{job="longshore",instance="c1",flow_instance="once"}', values: 0x9 100x60 }
    alert_rule_test:
      - { alertname: LongshoreTasksRestarting, eval_time: 24m }
      - alertname: LongshoreTasksRestarting
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore, flow_instance: web }
            exp_annotations: { summary: "Tasks of web keep restarting." }
  - interval: 1m
    input_series:
      - { series: 'longshore_rollout_failed{job="longshore",instance="c1",flow_instance="web"}', values: 0x9 1x60 }
    alert_rule_test:
      - { alertname: LongshoreRolloutFailed, eval_time: 14m }
      - alertname: LongshoreRolloutFailed
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore, flow_instance: web }
            exp_annotations: { summary: "A rollout of web has failed." }
  - interval: 1m
    input_series:
      - { series: 'longshore_rollout_held{job="longshore",instance="c1",flow_instance="web"}', values: 0x9 1x1450 }
    alert_rule_test:
      - { alertname: LongshoreRolloutHeld, eval_time: 1449m }
      - alertname: LongshoreRolloutHeld
        eval_time: 1450m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore, flow_instance: web }
            exp_annotations: { summary: "A rollout of web has been waiting for `longshore flow promote` for a day." }
  - interval: 1m
    input_series:
      - { series: 'longshore_tasks_change_failed{job="longshore",instance="c1",flow_instance="web"}', values: 0x9 1x60 }
    alert_rule_test:
      - { alertname: LongshoreChangeFailed, eval_time: 14m }
      - alertname: LongshoreChangeFailed
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore, flow_instance: web }
            exp_annotations: { summary: "The latest change of web failed on some workers." }
  - interval: 1m
    input_series:
      - { series: 'longshore_tasks_outdated_secrets{job="longshore",instance="c1",flow_instance="web"}', values: 0x9 1x70 }
    alert_rule_test:
      - { alertname: LongshoreSecretOutdated, eval_time: 69m }
      - alertname: LongshoreSecretOutdated
        eval_time: 70m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore, flow_instance: web }
            exp_annotations: { summary: "Tasks of web lack the newest value of a secret." }
  - interval: 1m
    input_series:
      - { series: 'longshore_kv_bytes{job="longshore",instance="c1"}', values: 50x9 95x60 }
      - { series: 'longshore_kv_quota_bytes{job="longshore",instance="c1"}', values: 100x70 }
    alert_rule_test:
      - { alertname: LongshoreKeyQuota, eval_time: 14m }
      - alertname: LongshoreKeyQuota
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore }
            exp_annotations: { summary: "Keys use over 90% of their quota." }
  - interval: 1m
    input_series:
      - { series: 'longshore_topics_bytes{job="longshore",instance="c1"}', values: 50x9 95x60 }
      - { series: 'longshore_topics_quota_bytes{job="longshore",instance="c1"}', values: 100x70 }
    alert_rule_test:
      - { alertname: LongshoreTopicQuota, eval_time: 14m }
      - alertname: LongshoreTopicQuota
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore }
            exp_annotations: { summary: "Topics use over 90% of their quota." }
  - interval: 1m
    input_series:
      - { series: 'longshore_topic_group_lag{job="longshore",instance="c1",topic="orders",group="billing"}', values: 10x9 20000x60 }
    alert_rule_test:
      - { alertname: LongshoreConsumerLag, eval_time: 24m }
      - alertname: LongshoreConsumerLag
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore, topic: orders, group: billing }
            exp_annotations: { summary: "Group billing is over 10,000 records behind in topic orders." }
  - interval: 1m
    input_series:
      - { series: 'longshore_tasks_blocked{job="longshore",instance="c1",flow_instance="logs"}', values: 0x9 1x60 }
    alert_rule_test:
      - { alertname: LongshoreFlowBlocked, eval_time: 14m }
      - alertname: LongshoreFlowBlocked
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore, flow_instance: logs }
            exp_annotations: { summary: "Tasks of logs are blocked; `longshore flow show logs` says why." }
  - interval: 1m
    input_series:
      - { series: 'longshore_flow_dropped_events{job="longshore",instance="c1",flow_instance="logs"}', values: 0x9 3x60 }
    alert_rule_test:
      - { alertname: LongshoreEventsDropped, eval_time: 9m }
      - alertname: LongshoreEventsDropped
        eval_time: 10m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore, flow_instance: logs }
            exp_annotations: { summary: "Tasks of logs have dropped events." }
      - { alertname: LongshoreEventsDropped, eval_time: 30m }
  - interval: 1m
    input_series:
      - { series: 'longshore_flow_backlog_bytes{job="longshore",instance="c1",flow_instance="logs"}', values: 0x9 20000000+1000000x70 }
    alert_rule_test:
      - { alertname: LongshoreBacklogGrowing, eval_time: 69m }
      - alertname: LongshoreBacklogGrowing
        eval_time: 70m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore, flow_instance: logs }
            exp_annotations: { summary: "The backlog of logs has been growing for an hour." }
  - interval: 1m
    input_series:
      - { series: 'longshore_flow_lag{job="longshore",instance="c1",flow_instance="logs"}', values: 0x9 20000+1000x70 }
    alert_rule_test:
      - { alertname: LongshoreBacklogGrowing, eval_time: 69m }
      - alertname: LongshoreBacklogGrowing
        eval_time: 70m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore, flow_instance: logs }
            exp_annotations: { summary: "The backlog of logs has been growing for an hour." }
  - interval: 1m
    input_series:
      - { series: 'longshore_service_providers_ready{job="longshore",instance="c1",service="shop/sql"}', values: 1x9 0x60 }
      - { series: 'longshore_service_providers_ready{job="longshore",instance="c1",service="shop/unused"}', values: 0x70 }
      - { series: 'longshore_service_users{job="longshore",instance="c1",service="shop/sql",flow_instance="till"}', values: 2x70 }
    alert_rule_test:
      - { alertname: LongshoreServiceDown, eval_time: 14m }
      - alertname: LongshoreServiceDown
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore, service: shop/sql }
            exp_annotations: { summary: "The service shop/sql has users, but no ready provider." }
  - interval: 1m
    input_series:
      - { series: 'longshore_service_users_failing{job="longshore",instance="c1",service="shop/sql",flow_instance="till"}', values: 0x9 1x60 }
    alert_rule_test:
      - { alertname: LongshoreServiceConnectionsFailing, eval_time: 24m }
      - alertname: LongshoreServiceConnectionsFailing
        eval_time: 25m
        exp_alerts:
          - exp_labels: { severity: warning, job: longshore, service: shop/sql, flow_instance: till }
            exp_annotations: { summary: "Tasks of till cannot connect; `longshore service show shop/sql` says why." }
  - interval: 1m
    input_series:
      - { series: 'longshore_scheduled_runs_overdue{job="longshore",instance="c1",flow_instance="backup"}', values: 0x9 1x60 }
    alert_rule_test:
      - { alertname: LongshoreRunOverdue, eval_time: 14m }
      - alertname: LongshoreRunOverdue
        eval_time: 15m
        exp_alerts:
          - exp_labels: { severity: critical, job: longshore, flow_instance: backup }
            exp_annotations: { summary: "Tasks of backup have had no successful run for too long." }
