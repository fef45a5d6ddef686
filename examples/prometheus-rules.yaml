# Alerts for a Prometheus that scrapes Skiff as prometheus.yaml does. Add this file to its rule_files.
groups:
  - name: skiff
    rules:
      - alert: SkiffComponentDown
        expr: up{job=~"apiserver|kube-scheduler|kube-controller-manager|kube-proxy|kubelet"} == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} on {{ $labels.instance }} does not respond."
          description: "Run: skiff why -A"

      # The default schedule is every 12 hours. A server that has never saved one reports 0.
      - alert: SkiffSnapshotOld
        expr: time() - (skiff_snapshot_last_success_timestamp_seconds > 0) > 25 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has saved no snapshot for {{ $value | humanizeDuration }}."
          description: "Run there: skiff snapshot save"

      # A failure is retried after 10 minutes.
      - alert: SkiffSnapshotsFailing
        expr: increase(skiff_snapshot_failures_total[30m]) > 1.5
        labels: {severity: warning}
        annotations:
          summary: "The step {{ $labels.step }} of snapshots keeps failing on {{ $labels.instance }}."
          description: "Run: skiff why -A"

      # For the default schedule, which is daily. A volume without any backup reports 0.
      - alert: SkiffVolumeBackupOld
        expr: time() - skiff_volume_backup_last_success_timestamp_seconds > 26 * 3600
        for: 25h
        labels: {severity: warning}
        annotations:
          summary: "The PVC {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} has no backup from the last two days."
          description: "Run: skiff volume list -A"

      - alert: SkiffVolumeBackupFailing
        expr: skiff_volume_backup_failing == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Backups of the PVC {{ $labels.namespace }}/{{ $labels.persistentvolumeclaim }} fail."
          description: "Run: skiff why -A"

      - alert: SkiffStoreNearlyFull
        expr: skiff_store_used_bytes / (skiff_store_quota_bytes > 0) > 0.8
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The store of {{ $labels.instance }} has used {{ $value | humanizePercentage }} of its quota."
          description: Delete objects, or raise --store-quota.

      - alert: SkiffAuditEventsLost
        expr: increase(apiserver_audit_error_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has lost audit events."
          description: Check the audit log's disk, or its webhook.
