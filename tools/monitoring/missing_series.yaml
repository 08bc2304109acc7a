# Cases for promtool test rules. They cover the alerts about series that are missing, which depend on the time that has
# passed.
rule_files: [../../docs/monitoring/alerts.yaml]
evaluation_interval: 1m
tests:
  # A restart of 5 minutes, and later a pod that stays Pending.
  - interval: 1m
    input_series:
      - series: understudy_replica_role{understudy_group="g",pod="a",understudy_replica_role="primary"}
        values: 1+0x60
      - series: understudy_replica_in_sync{understudy_group="g",pod="a"}
        values: 3+0x4 2+0x4 3+0x9 2+0x40
    alert_rule_test:
      - {alertname: UnderstudyReplicaMissing, eval_time: 9m, exp_alerts: []}
      - {alertname: UnderstudyReplicaMissing, eval_time: 25m, exp_alerts: []}
      - alertname: UnderstudyReplicaMissing
        eval_time: 35m
        exp_alerts:
          - exp_labels: {severity: warning, understudy_group: g, pod: a}
            exp_annotations:
              summary: Group g has only 2 in-sync replicas.
              runbook: docs/runbooks/replica.md#too-few-replicas-are-in-sync

  # One pod of a group ends, and later the other, while another group continues.
  - interval: 1m
    input_series:
      - series: understudy_replica_in_sync{understudy_group="g",pod="a"}
        values: 3+0x5 stale
      - series: understudy_replica_in_sync{understudy_group="g",pod="b"}
        values: 2+0x20 stale
      - series: understudy_replica_in_sync{understudy_group="other",pod="c"}
        values: 3+0x60
    alert_rule_test:
      - {alertname: UnderstudyGroupAbsent, eval_time: 15m, exp_alerts: []}
      - alertname: UnderstudyGroupAbsent
        eval_time: 25m
        exp_alerts:
          - exp_labels: {severity: critical, understudy_group: g}
            exp_annotations:
              summary: No replica of group g is running, or none is scraped.
              runbook: docs/runbooks/group-down.md

  # The only group has been gone for more than an hour.
  - interval: 1m
    input_series:
      - series: understudy_replica_in_sync{understudy_group="g",pod="a"}
        values: 3+0x5 stale
    alert_rule_test:
      - {alertname: UnderstudyGroupAbsent, eval_time: 4m, exp_alerts: []}
      - alertname: UnderstudyGroupAbsent
        eval_time: 2h
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: No replica of group  is running, or none is scraped.
              runbook: docs/runbooks/group-down.md

  # A replica without an archive takes over from one that has an archive.
  - interval: 1m
    input_series:
      - series: understudy_replica_role{understudy_group="g",pod="a",understudy_replica_role="primary"}
        values: 1+0x19 0+0x20
      - series: understudy_replica_role{understudy_group="g",pod="b",understudy_replica_role="primary"}
        values: 0+0x19 1+0x20
      - series: understudy_replica_archive_failing{understudy_group="g",pod="a"}
        values: 0+0x40
    alert_rule_test:
      - {alertname: UnderstudyPrimaryWithoutArchive, eval_time: 15m, exp_alerts: []}
      - alertname: UnderstudyPrimaryWithoutArchive
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: warning, understudy_group: g}
            exp_annotations:
              summary: The primary of g has no archive, although a backup has one.
              runbook: docs/runbooks/archive.md

  # No replica has an archive.
  - interval: 1m
    input_series:
      - series: understudy_replica_role{understudy_group="g",pod="a",understudy_replica_role="primary"}
        values: 1+0x30
    alert_rule_test:
      - {alertname: UnderstudyPrimaryWithoutArchive, eval_time: 20m, exp_alerts: []}
