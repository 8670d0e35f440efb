# An OpenTelemetry Collector that passes the daemons' metrics on to VictoriaMetrics. For traces and logs add an exporter and a pipeline
# each, and take OTEL_TRACES_EXPORTER and OTEL_LOGS_EXPORTER out of compose.yaml.
receivers:
  otlp:
    protocols:
      grpc:
        endpoint: 0.0.0.0:4317
processors:
  batch: {}
exporters:
  otlphttp:
    metrics_endpoint: http://store:8428/opentelemetry/v1/metrics
service:
  pipelines:
    metrics:
      receivers: [otlp]
      processors: [batch]
      exporters: [otlphttp]
