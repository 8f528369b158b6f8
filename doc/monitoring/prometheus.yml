# Example Prometheus configuration for one lxd-node cluster. See ../monitoring.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: lxd-node
    scheme: https
    metrics_path: /1.0/metrics
    static_configs:
      - targets: ["192.0.2.11:8443", "192.0.2.12:8443", "192.0.2.13:8443"]  # Every member.
    tls_config:
      cert_file: metrics.crt
      key_file: metrics.key
      ca_file: lxd-node.crt
      server_name: NAME  # A DNS name in lxd-node.crt.
