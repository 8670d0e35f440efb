# An example Prometheus configuration: scrapes every process of a cluster and evaluates pflex-rules.yml. The alerts
# expect the job name `pflex`. Fill in your hosts, and add an Alertmanager for notifications.
global:
  scrape_interval: 10s
  evaluation_interval: 10s

rule_files:
  - pflex-rules.yml

# Processes that joined with a token serve other hosts over TLS only. The job then needs these two settings, and each
# target must match the process's `--address`:
#     scheme: https
#     tls_config: { ca_file: /etc/pflex/tls/ca-cert.pem }
scrape_configs:
  - job_name: pflex
    static_configs:
      - targets: ["node1:8001", "node2:8001", "node3:8001"]
        labels: { component: mdm }
      - targets: ["node1:9200", "node2:9200", "node3:9200"]
        labels: { component: sds }
      - targets: ["node1:8004"]
        labels: { component: sdc }
      # Only for a console that listens on this address; by default it listens on loopback.
      # - targets: ["node1:5000"]
      #   labels: { component: mgmt }
