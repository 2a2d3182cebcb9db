# For a Prometheus outside the cluster, which keeps alerting when the cluster is down.
# Each server needs --server-metrics-bind-address with an address that Prometheus can reach.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: tricorn
    static_configs:
      - targets: [10.0.0.1:10251, 10.0.0.2:10251, 10.0.0.3:10251]
