# An example configuration for a cluster with TLS and authentication. Relative paths start at this file's directory.
global:
  scrape_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: quorate
    scheme: https
    tls_config:
      ca_file: ca.crt
    authorization:
      credentials_file: quorate.token
    static_configs:
      - targets: [n1.example:7480, n2.example:7480, n3.example:7480]
        labels: {cluster: production}
