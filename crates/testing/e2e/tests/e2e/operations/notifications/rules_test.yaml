# For `promtool test rules`: each alert fires for the broken series, and not for the healthy one.
rule_files: [../../../../../../../examples/prometheus-rules.yaml]
evaluation_interval: 5m
tests:
  - interval: 5m
    input_series:
      - {series: 'up{job="kubelet", instance="broken"}', values: 0+0x700}
      - {series: 'up{job="shop", instance="unrelated"}', values: 0+0x700}
      - {series: 'up{job="kubelet", instance="healthy"}', values: 1+0x700}
      - {series: 'skiff_snapshot_last_success_timestamp_seconds{instance="broken"}', values: 1+0x700}
      - {series: 'skiff_snapshot_last_success_timestamp_seconds{instance="healthy"}', values: 0+300x700}
      - {series: 'skiff_snapshot_failures_total{instance="broken"}', values: 0+0.5x700}
      - {series: 'skiff_snapshot_failures_total{instance="healthy"}', values: 3+0x700}
      - {series: 'skiff_volume_backup_last_success_timestamp_seconds{instance="broken"}', values: 0+0x700}
      - {series: 'skiff_volume_backup_last_success_timestamp_seconds{instance="healthy"}', values: 0+300x700}
      - {series: 'skiff_volume_backup_failing{instance="broken"}', values: 1+0x700}
      - {series: 'skiff_volume_backup_failing{instance="healthy"}', values: 0+0x700}
      - {series: 'skiff_store_used_bytes{instance="broken"}', values: 90+0x700}
      - {series: 'skiff_store_used_bytes{instance="healthy"}', values: 10+0x700}
      - {series: 'skiff_store_quota_bytes{instance="broken"}', values: 100+0x700}
      - {series: 'skiff_store_quota_bytes{instance="healthy"}', values: 100+0x700}
      - {series: 'apiserver_audit_error_total{instance="broken"}', values: 0+1x700}
      - {series: 'apiserver_audit_error_total{instance="healthy"}', values: 2+0x700}
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertstate="firing"})
        eval_time: 55h
        exp_samples: [{labels: '{instance="broken"}', value: 7}]
