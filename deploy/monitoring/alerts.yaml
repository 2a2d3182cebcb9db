# Prometheus alert rules for Tricorn's servers, scraped as the job "tricorn". docs/monitoring.md shows how to load them.
groups:
  - name: tricorn-servers
    rules:
      - alert: TricornServerDown
        expr: max without (instance) (tricorn_cluster_peer_reachable{job="tricorn"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No other server reaches the server {{ $labels.peer }}."
          description: "Start it. If it is gone for good, run `tricorn member remove {{ $labels.peer }}` and join a new one."
      - alert: TricornScrapeFailing
        expr: up{job="tricorn"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          description: "Check that the server runs, its --server-metrics-bind-address, and the firewall."
      - alert: TricornAllServersDown
        expr: absent(up{job="tricorn"} == 1)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus can scrape no server."
          description: "Run `tricorn status` on a server. No other alert of this file can fire meanwhile."
      - alert: TricornServerNotReady
        expr: tricorn_server_ready{job="tricorn"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The API server at {{ $labels.instance }} is not ready."
          description: "On that server, `kubectl get --raw '/readyz?verbose'` names the check."
      - alert: TricornNoLeader
        expr: etcd_server_has_leader{job="tricorn"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The server at {{ $labels.instance }} has no leader, so its writes fail."
          description: "`tricorn status` shows which servers it reaches. A majority must be running and connected."
      - alert: TricornQuorumAtRisk
        expr: |
          max without (instance) (tricorn_cluster_failure_tolerance{job="tricorn"}) == 0
          and max without (instance) (tricorn_cluster_voters{job="tricorn"}) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "One more failed server stops all writes."
          description: "Bring the missing server back, or join a third. Do not restart or upgrade a server now."
      - alert: TricornFrequentLeaderChanges
        expr: max without (instance) (increase(etcd_server_leader_changes_seen_total{job="tricorn"}[15m])) > 4
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The leader has changed more than four times in 15 minutes."
          description: "Look for a slow disk, an overloaded host or packet loss between the servers."
      - alert: TricornVirtualIPNotHeldOnce
        expr: sum without (instance) (tricorn_vip_held{job="tricorn"}) != 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} scraped servers hold the virtual IP {{ $labels.address }}."
          description: "The leader should hold it. Check its log, and that no other program assigns the address."
  - name: tricorn-store
    rules:
      - alert: TricornStoreNoSpace
        expr: max without (instance) (tricorn_store_alarm{job="tricorn", alarm="NOSPACE"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "The store has raised NOSPACE and refuses writes."
          description: "Free disk space or raise the limit with `tricorn quota`."
      - alert: TricornStoreCorrupt
        expr: tricorn_store_alarm{job="tricorn", alarm="CORRUPT"} == 1 or tricorn_store_is_damaged{job="tricorn"} == 1
        labels: {severity: critical}
        annotations:
          summary: "The server at {{ $labels.instance }} reports corrupt data."
          description: "`tricorn status` names the damaged server. Check its disk."
      - alert: TricornStoreAlmostFull
        expr: etcd_mvcc_db_total_size_in_bytes{job="tricorn"} / etcd_server_quota_backend_bytes{job="tricorn"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The store at {{ $labels.instance }} has reached {{ $value | humanizePercentage }} of its limit."
          description: "Delete objects, free disk space or raise the limit with `tricorn quota`."
      - alert: TricornDiskAlmostFull
        expr: tricorn_store_disk_headroom_bytes{job="tricorn"} < 2 * 2^30
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk at {{ $labels.instance }} lets the store grow by only {{ $value | humanize1024 }}B."
          description: "Free space on the file system of the data directory."
      - alert: TricornSlowFsync
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="tricorn"}[5m])) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One in a hundred fsyncs at {{ $labels.instance }} takes {{ $value | humanizeDuration }} or more."
          description: "Every write waits for an fsync. Move other load off that disk, or the data directory to a faster one."
  - name: tricorn-certificates
    rules:
      - alert: TricornCertificateExpiresSoon
        expr: tricorn_certificate_expiration_timestamp_seconds{job="tricorn", authority="false"} - time() < 30 * 86400
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The certificate {{ $labels.name }} at {{ $labels.instance }} expires within 30 days."
          description: "Its renewal, due 90 days before it expires, is failing. The server's log says why."
      - alert: TricornAuthorityExpiresSoon
        expr: min without (instance) (tricorn_certificate_expiration_timestamp_seconds{job="tricorn", authority="true"}) - time() < 365 * 86400
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The certificate authority {{ $labels.name }} expires within a year."
          description: "Nothing renews it automatically. Rotate it: see docs/certificates.md."
  - name: tricorn-backups
    rules:
      - alert: TricornBackupTooOld
        expr: time() - tricorn_backup_last_success_timestamp_seconds{job="tricorn"} > 2 * (tricorn_backup_interval_seconds{job="tricorn"} > 0)
        for: 30m
        labels: {severity: critical}
        annotations:
          summary: "The server at {{ $labels.instance }} knows of no backup to {{ $labels.destination }} from the last two intervals."
          description: "The server's log says why. `tricorn status` shows the last backup."
      - alert: TricornBackupFailed
        expr: tricorn_backup_last_attempt_failed{job="tricorn"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The server at {{ $labels.instance }} reports that the last backup to {{ $labels.destination }} failed."
          description: "The server's log and `tricorn status` have the error."
  - name: tricorn-kubernetes
    rules:
      - alert: TricornAPIErrors
        expr: |
          sum by (job, instance) (rate(apiserver_request_total{job="tricorn", code=~"5.."}[5m]))
          / sum by (job, instance) (rate(apiserver_request_total{job="tricorn"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.instance }} fail with a server error."
          description: "Its log names each. Common causes are a lost quorum and an unreachable webhook or aggregated API."
      - alert: TricornNodeNotReady
        expr: max without (instance) (tricorn_node_ready{job="tricorn"}) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The node {{ $labels.node }} is not Ready."
          description: "`kubectl describe node {{ $labels.node }}` shows its conditions."
