# Alert rules for Prometheus. They expect all control nodes in the scrape job `longshore`.
# Every control node reports the whole cluster, so `max without (instance)` merges their series into one alert.
groups:
  - name: longshore
    rules:
      - alert: LongshoreProblem
        # Control nodes before 0.9.0 have only the second metric, which does not tell workers apart.
        # While no control node reports the cluster, as without a quorum, the alerts that are firing stay.
        expr: >-
          max without (instance) (longshore_problem_open{severity="critical"})
          or on (job, kind, name) max without (instance) (longshore_problems{severity="critical"}) > 0
          or max without (alertname, alertstate) (ALERTS{alertname="LongshoreProblem"}) unless on (job) longshore_topics_quota_bytes and on (job) up
        annotations:
          summary: "Critical problem {{ $labels.kind }}{{ with $labels.name }} of {{ . }}{{ end }}{{ with $labels.service }} (service {{ . }}){{ end }}{{ with $labels.worker }} on {{ . }}{{ end }}{{ with $labels.site }} in {{ . }}{{ end }}; see `longshore status`."
      - alert: LongshoreControlNodeDown
        expr: up{job="longshore"} == 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Control node {{ $labels.instance }} cannot be scraped."
      - alert: LongshoreNoLeader
        expr: longshore_raft_has_leader == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Control node {{ $labels.instance }} has no leader and cannot write."
      - alert: LongshoreVotersMissing
        expr: max without (instance, kind, name, severity) (longshore_problems{kind="voters_missing"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The cluster has fewer voters than it had; see `longshore cluster status`."
      - alert: LongshoreControlNodeLagging
        expr: max without (instance, kind, severity) (longshore_problems{kind="control_node_lagging"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Control node {{ $labels.name }} is behind the others, and could not take a write."
      - alert: LongshoreClockJumped
        expr: max without (instance, kind, name, severity) (longshore_problems{kind="clock_jumped"}) > 0
        labels: { severity: warning }
        annotations:
          summary: "The control node's clock has jumped ahead. If it is wrong, correct it within a day."
      - alert: LongshoreControlDiskFull
        expr: longshore_disk_short == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Control node {{ $labels.instance }} rejects writes because its disk is nearly full."
      - alert: LongshoreCertificateExpiring
        expr: longshore_tls_certificate_not_after_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in less than 14 days."
      - alert: LongshoreWorkerDown
        expr: max without (instance) (longshore_worker_up) == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Worker {{ $labels.worker }} is not connected."
      - alert: LongshoreWorkerDiskFull
        expr: max without (instance) (longshore_worker_disk_used) > 0.9
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "The data disk of worker {{ $labels.worker }} is over 90% full."
      - alert: LongshoreClonedWorker
        expr: max without (instance) (longshore_clone_alarms) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Two machines share a node id; see `longshore node list`."
      - alert: LongshoreTasksFailed
        expr: max without (instance) (longshore_tasks{state="failed"}) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Tasks of {{ $labels.flow_instance }} have failed."
      - alert: LongshoreTasksUnplaced
        expr: max without (instance) (longshore_tasks_unplaced) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Tasks of {{ $labels.flow_instance }} have no worker."
      - alert: LongshoreTasksRestarting
        expr: max without (instance) (delta(longshore_task_restarts[10m])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Tasks of {{ $labels.flow_instance }} keep restarting."
      - alert: LongshoreFlowBlocked
        expr: max without (instance) (longshore_tasks_blocked) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Tasks of {{ $labels.flow_instance }} are blocked; `longshore flow show {{ $labels.flow_instance }}` says why."
      - alert: LongshoreEventsDropped
        expr: max without (instance) (delta(longshore_flow_dropped_events[15m])) > 0
        labels: { severity: warning }
        annotations:
          summary: "Tasks of {{ $labels.flow_instance }} have dropped events."
      - alert: LongshoreBacklogGrowing
        expr: >-
          max without (instance) (longshore_flow_backlog_bytes > 10 * 1024 * 1024 and delta(longshore_flow_backlog_bytes[1h]) > 0)
          or max without (instance) (longshore_flow_lag > 10000 and delta(longshore_flow_lag[1h]) > 0)
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "The backlog of {{ $labels.flow_instance }} has been growing for an hour."
      - alert: LongshoreRunOverdue
        expr: max without (instance) (longshore_scheduled_runs_overdue) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Tasks of {{ $labels.flow_instance }} have had no successful run for too long."
      - alert: LongshoreRolloutFailed
        expr: max without (instance) (longshore_rollout_failed) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A rollout of {{ $labels.flow_instance }} has failed."
      - alert: LongshoreRolloutHeld
        expr: max without (instance) (longshore_rollout_held) > 0
        for: 1d
        labels: { severity: warning }
        annotations:
          summary: "A rollout of {{ $labels.flow_instance }} has been waiting for `longshore flow promote` for a day."
      - alert: LongshoreChangeFailed
        expr: max without (instance) (longshore_tasks_change_failed) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The latest change of {{ $labels.flow_instance }} failed on some workers."
      - alert: LongshoreSecretOutdated
        expr: max without (instance) (longshore_tasks_outdated_secrets) > 0
        for: 1h
        labels: { severity: warning }
        annotations:
          summary: "Tasks of {{ $labels.flow_instance }} lack the newest value of a secret."
      - alert: LongshoreKeyQuota
        expr: max without (instance) (longshore_kv_bytes / longshore_kv_quota_bytes) > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Keys use over 90% of their quota."
      - alert: LongshoreTopicQuota
        expr: max without (instance) (longshore_topics_bytes / longshore_topics_quota_bytes) > 0.9
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Topics use over 90% of their quota."
      - alert: LongshoreConsumerLag
        expr: max without (instance) (longshore_topic_group_lag) > 10000
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Group {{ $labels.group }} is over 10,000 records behind in topic {{ $labels.topic }}."
      - alert: LongshoreServiceDown
        expr: >-
          max without (instance) (longshore_service_providers_ready) == 0
          and max without (instance, flow_instance) (longshore_service_users) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The service {{ $labels.service }} has users, but no ready provider."
      - alert: LongshoreServiceConnectionsFailing
        expr: max without (instance) (longshore_service_users_failing) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Tasks of {{ $labels.flow_instance }} cannot connect; `longshore service show {{ $labels.service }}` says why."
