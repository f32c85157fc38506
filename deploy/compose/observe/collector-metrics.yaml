# Merged into collector.yaml: writes the brokers' metrics to Prometheus.
exporters:
  prometheus_remote_write:
    http: {endpoint: "http://prometheus:9090/api/v1/write"}
service:
  pipelines:
    metrics: {receivers: [otlp], exporters: [prometheus_remote_write]}
