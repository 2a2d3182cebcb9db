# Tests of alerts.yaml: promtool test rules alerts-test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: one of three servers dies after five minutes
    interval: 1m
    input_series:
      - {series: 'up{job="tricorn", instance="a"}', values: 1x60}
      - {series: 'up{job="tricorn", instance="c"}', values: 1x4 0x30}
      - {series: 'tricorn_cluster_peer_reachable{job="tricorn", instance="a", peer="c"}', values: 1x4 0x30}
      - {series: 'tricorn_cluster_failure_tolerance{job="tricorn", instance="a"}', values: 1x4 0x30}
      - {series: 'tricorn_cluster_voters{job="tricorn", instance="a"}', values: 3x30}
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="TricornServerDown"}', value: 1}
      - expr: *firing
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="TricornServerDown"}', value: 1}
          - {labels: '{alertname="TricornScrapeFailing"}', value: 1}
          - {labels: '{alertname="TricornQuorumAtRisk"}', value: 1}
  - name: a server that is cut off does not report the others as down
    interval: 1m
    input_series:
      - {series: 'up{job="tricorn", instance="a"}', values: 1x60}
      - {series: 'tricorn_cluster_peer_reachable{job="tricorn", instance="a", peer="b"}', values: 0x30}
      - {series: 'tricorn_cluster_peer_reachable{job="tricorn", instance="c", peer="b"}', values: 1x30}
      - {series: 'etcd_server_has_leader{job="tricorn", instance="a"}', values: 0x30}
      - {series: 'tricorn_server_ready{job="tricorn", instance="a"}', values: 0x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="TricornNoLeader"}', value: 1}
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="TricornNoLeader"}', value: 1}
          - {labels: '{alertname="TricornServerNotReady"}', value: 1}
  - name: a healthy single server without scheduled backups
    interval: 1m
    input_series:
      - {series: 'up{job="tricorn", instance="a"}', values: 1x60}
      - {series: 'tricorn_cluster_failure_tolerance{job="tricorn", instance="a"}', values: 0x60}
      - {series: 'tricorn_cluster_voters{job="tricorn", instance="a"}', values: 1x60}
      - {series: 'tricorn_vip_held{job="tricorn", instance="a"}', values: 1x60}
      - {series: 'tricorn_backup_interval_seconds{job="tricorn", instance="a"}', values: 0x60}
      - {series: 'tricorn_backup_last_success_timestamp_seconds{job="tricorn", instance="a"}', values: 0x60}
    promql_expr_test:
      - expr: *firing
        eval_time: 50m
        exp_samples: []
  - name: no server can be discovered
    interval: 1m
    input_series:
      - {series: 'up{job="tricorn", instance="a"}', values: 1 stale}
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
        exp_samples: []
      - expr: *firing
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="TricornAllServersDown"}', value: 1}
  - name: an unstable leader, and two holders of the virtual IP
    interval: 1m
    input_series:
      - {series: 'up{job="tricorn", instance="a"}', values: 1x60}
      - {series: 'etcd_server_leader_changes_seen_total{job="tricorn", instance="a"}', values: 0+1x30}
      - {series: 'tricorn_vip_held{job="tricorn", instance="a"}', values: 1x30}
      - {series: 'tricorn_vip_held{job="tricorn", instance="b"}', values: 1x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="TricornFrequentLeaderChanges"}', value: 1}
          - {labels: '{alertname="TricornVirtualIPNotHeldOnce"}', value: 1}
  - name: a slow disk fills up and damages the store
    interval: 1m
    input_series:
      - {series: 'up{job="tricorn", instance="a"}', values: 1x60}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="tricorn", instance="a"}', values: 90x30}
      - {series: 'etcd_server_quota_backend_bytes{job="tricorn", instance="a"}', values: 100x30}
      - {series: 'tricorn_store_disk_headroom_bytes{job="tricorn", instance="a"}', values: 10x30}
      - {series: 'tricorn_store_alarm{job="tricorn", instance="a", alarm="NOSPACE"}', values: 0x14 1x10}
      - {series: 'tricorn_store_is_damaged{job="tricorn", instance="a"}', values: 0x14 1x10}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="tricorn", instance="a", le="0.512"}', values: 0+90x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="tricorn", instance="a", le="1.024"}', values: 0+100x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="tricorn", instance="a", le="+Inf"}', values: 0+100x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
        exp_samples: []
      - expr: *firing
        eval_time: 14m
        exp_samples:
          - {labels: '{alertname="TricornStoreAlmostFull"}', value: 1}
          - {labels: '{alertname="TricornDiskAlmostFull"}', value: 1}
          - {labels: '{alertname="TricornSlowFsync"}', value: 1}
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="TricornStoreAlmostFull"}', value: 1}
          - {labels: '{alertname="TricornDiskAlmostFull"}', value: 1}
          - {labels: '{alertname="TricornSlowFsync"}', value: 1}
          - {labels: '{alertname="TricornStoreNoSpace"}', value: 1}
          - {labels: '{alertname="TricornStoreCorrupt"}', value: 1}
  - name: certificates with 30 days and 365 days left, plus ten minutes
    interval: 1m
    input_series:
      - {series: 'up{job="tricorn", instance="a"}', values: 1x60}
      - {series: 'tricorn_certificate_expiration_timestamp_seconds{job="tricorn", instance="a", authority="false"}', values: 2592600x30}
      - {series: 'tricorn_certificate_expiration_timestamp_seconds{job="tricorn", instance="a", authority="true"}', values: 31536600x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 20m
        exp_samples: []
      - expr: *firing
        eval_time: 21m
        exp_samples:
          - {labels: '{alertname="TricornCertificateExpiresSoon"}', value: 1}
          - {labels: '{alertname="TricornAuthorityExpiresSoon"}', value: 1}
  - name: backups that are due every ten minutes fail
    interval: 1m
    input_series:
      - {series: 'up{job="tricorn", instance="a"}', values: 1x60}
      - {series: 'tricorn_backup_interval_seconds{job="tricorn", instance="a"}', values: 600x60}
      - {series: 'tricorn_backup_last_success_timestamp_seconds{job="tricorn", instance="a"}', values: 0x60}
      - {series: 'tricorn_backup_last_attempt_failed{job="tricorn", instance="a"}', values: 0x9 1x50}
    promql_expr_test:
      - expr: *firing
        eval_time: 24m
        exp_samples: []
      - expr: *firing
        eval_time: 50m
        exp_samples:
          - {labels: '{alertname="TricornBackupFailed"}', value: 1}
      - expr: *firing
        eval_time: 51m
        exp_samples:
          - {labels: '{alertname="TricornBackupFailed"}', value: 1}
          - {labels: '{alertname="TricornBackupTooOld"}', value: 1}
  - name: a tenth of all requests fail, and a node stays not ready across a change of leader
    interval: 1m
    input_series:
      - {series: 'up{job="tricorn", instance="a"}', values: 1x60}
      - {series: 'apiserver_request_total{job="tricorn", instance="a", code="200"}', values: 0+90x30}
      - {series: 'apiserver_request_total{job="tricorn", instance="a", code="503"}', values: 0+10x30}
      - {series: 'tricorn_node_ready{job="tricorn", instance="a", node="w"}', values: 0x2 stale}
      - {series: 'tricorn_node_ready{job="tricorn", instance="b", node="w"}', values: _x3 0x30}
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
        exp_samples: []
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="TricornNodeNotReady"}', value: 1}
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="TricornNodeNotReady"}', value: 1}
          - {labels: '{alertname="TricornAPIErrors"}', value: 1}
