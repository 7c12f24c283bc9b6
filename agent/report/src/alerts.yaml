# Alerts of Muster for Prometheus, by: muster metrics rules
# The paths in runbook are pages of Muster's documentation.
groups:
  - name: muster
    rules:
      - alert: MusterSilent
        expr: absent(muster_info)
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: No machine reports Muster's metrics.
          description: Either all machines are gone, or Prometheus does not reach them.
          runbook: docs/monitoring.md#metrics
      - alert: MusterStatusOld
        expr: time() - muster_status_written_seconds > 300
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Muster on {{ $labels.instance }} says nothing new.
          description: Muster hangs, or what writes its metrics to a file does.
          runbook: docs/monitoring.md#health-checks
      - alert: MusterQuorumLost
        expr: max by (cluster) (muster_why{rule="quorum-lost"}) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Most servers are gone, and the API takes no changes.
          description: muster why on a server names the missing ones. Start them.
          runbook: docs/recovery.md#lost-quorum
      - alert: MusterDatabaseFull
        expr: max by (cluster) (muster_etcd_alarm{alarm="NOSPACE"}) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The database of etcd is full, and the API takes no changes.
          description: Raise its limit, and restart k3s on all servers.
          runbook: docs/troubleshooting.md#a-full-database
      - alert: MusterStandsStill
        expr: max by (cluster) (muster_frozen) == 1
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: Muster changes nothing, because there may be two clusters.
          description: muster why names both, and the command that keeps one.
          runbook: docs/recovery.md#two-clusters
      - alert: MusterNeedsYou
        expr: max by (cluster, rule) (muster_finding{fixed_by="you"}) == 1
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: 'A person is needed: {{ $labels.rule }}.'
          description: muster health --all says what happened and what to do.
          runbook: docs/troubleshooting.md#the-clusters-health
      - alert: MusterFixTakesLong
        # A rolling change may take hours. Muster reports one that makes no progress.
        expr: max by (cluster, rule) (muster_finding{fixed_by="muster", rule!~"operation-pending|settings-changing"}) == 1
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: 'Muster has not fixed this within an hour: {{ $labels.rule }}.'
          description: muster health --all says what it does, and what it waits for.
          runbook: docs/troubleshooting.md#the-clusters-health
      - alert: MusterRepairsRepeat
        expr: muster_repairs > 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} was repaired more than once within a week.'
          description: Check its disk and its power supply. muster log names the causes.
          runbook: docs/recovery.md#a-damaged-machine
      - alert: MusterBackupOld
        expr: time() - max by (cluster) (muster_backup_timestamp_seconds) > 21600 or absent(muster_backup_timestamp_seconds)
        for: 1h
        labels:
          severity: critical
        annotations:
          summary: There is no backup of the last 6 hours.
          description: muster backup now on a server says what hinders it. Take this rule out where backups are off.
          runbook: docs/backups.md
