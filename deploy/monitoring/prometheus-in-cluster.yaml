# For a Prometheus that runs as a pod with the service account of rbac.yaml. It scrapes the API's port, so the servers need no flag.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yaml]
scrape_configs:
  - job_name: tricorn
    scheme: https
    authorization:
      credentials_file: /var/run/secrets/kubernetes.io/serviceaccount/token
    tls_config:
      ca_file: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt
      # Only servers have this name in their certificates.
      server_name: kubernetes
    kubernetes_sd_configs:
      # Not in Debian's build of Prometheus.
      - role: endpointslice
        namespaces:
          names: [default]
    relabel_configs:
      - source_labels: [__meta_kubernetes_endpointslice_name]
        regex: kubernetes
        action: keep
