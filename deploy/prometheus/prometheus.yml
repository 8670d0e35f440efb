# An example for Prometheus: fetches from every process of a cluster and judges the alerts of pflex-rules.yml.
# The alerts know the cluster by its job, `pflex`. Put in your hosts; an Alertmanager, too, if somebody shall be called.
global:
  scrape_interval: 10s
  evaluation_interval: 10s

rule_files:
  - pflex-rules.yml

# Processes that joined their cluster with a token answer other hosts by TLS only. Then the job needs these two, and each target as
# the process was given it in `--address`:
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
      # A console that listens there; by default it does so only on its own host.
      # - targets: ["node1:5000"]
      #   labels: { component: mgmt }
