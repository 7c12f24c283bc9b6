# Each alert with series on which it fires, on which it does not, and without any: promtool test rules.
rule_files:
  - muster.yml
evaluation_interval: 1m
tests:
  - name: a cluster that is well
    interval: 1m
    input_series:
      - series: muster_info{instance="a", node="node1"}
        values: 1x300
      - series: muster_status_written_seconds{instance="a"}
        values: 0+60x300
      - series: muster_frozen{instance="a"}
        values: 0x300
      - series: muster_repairs{instance="a"}
        values: 1x300
      - series: muster_backup_timestamp_seconds{instance="a"}
        values: 0+60x300
    alert_rule_test:
      - {eval_time: 3h, alertname: MusterSilent}
      - {eval_time: 3h, alertname: MusterStatusOld}
      - {eval_time: 3h, alertname: MusterQuorumLost}
      - {eval_time: 3h, alertname: MusterDatabaseFull}
      - {eval_time: 3h, alertname: MusterStandsStill}
      - {eval_time: 3h, alertname: MusterNeedsYou}
      - {eval_time: 3h, alertname: MusterFixTakesLong}
      - {eval_time: 3h, alertname: MusterRepairsRepeat}
      - {eval_time: 3h, alertname: MusterBackupOld}
  - name: everything is wrong
    interval: 1m
    input_series:
      - series: muster_info{instance="a", node="node1"}
        values: 1x600
      - series: muster_status_written_seconds{instance="a"}
        values: 0x600
      - series: muster_frozen{instance="a"}
        values: 1x600
      - series: muster_repairs{instance="a"}
        values: 2x600
      - series: muster_why{instance="a", rule="quorum-lost"}
        values: 1x600
      - series: muster_etcd_alarm{instance="a", alarm="NOSPACE"}
        values: 1x600
      - series: muster_finding{instance="a", rule="server-silent", fixed_by="you"}
        values: 1x600
      - series: muster_finding{instance="b", rule="server-silent", fixed_by="you"}
        values: 1x600
      - series: muster_finding{instance="a", rule="servers-missing", fixed_by="muster"}
        values: 1x600
      - series: muster_backup_timestamp_seconds{instance="a"}
        values: 0x600
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9h
        exp_samples:
          - {labels: '{alertname="MusterStatusOld"}', value: 1}
          - {labels: '{alertname="MusterQuorumLost"}', value: 1}
          - {labels: '{alertname="MusterDatabaseFull"}', value: 1}
          - {labels: '{alertname="MusterStandsStill"}', value: 1}
          # Two machines report the same finding, which gives one alert.
          - {labels: '{alertname="MusterNeedsYou"}', value: 1}
          - {labels: '{alertname="MusterFixTakesLong"}', value: 1}
          - {labels: '{alertname="MusterRepairsRepeat"}', value: 1}
          - {labels: '{alertname="MusterBackupOld"}', value: 1}
  - name: no series at all
    interval: 1m
    input_series: []
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3h
        exp_samples:
          - {labels: '{alertname="MusterSilent"}', value: 1}
          - {labels: '{alertname="MusterBackupOld"}', value: 1}
