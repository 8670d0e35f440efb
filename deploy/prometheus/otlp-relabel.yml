# For a VictoriaMetrics that receives metrics over OTLP (`-relabelConfig`). Dashboards and alerts identify processes by
# scrape labels; these rules derive the same labels from each process's resource attributes.
- source_labels: [service_instance_id]
  regex: (.+)
  target_label: instance
- source_labels: [service_name]
  regex: (.+)
  target_label: job
