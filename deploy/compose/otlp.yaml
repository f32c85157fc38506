# With the obs profile, sends metrics through the collector instead of scraping them. Enable it with
# COMPOSE_FILE=compose.yaml:otlp.yaml in .env.
services:
  broker1: &broker
    environment: {OTEL_EXPORTER_OTLP_ENDPOINT: "http://collector:4318"}
  broker2: *broker
  broker3: *broker
  collector:
    command: [--config=/etc/collector.yaml, --config=/etc/collector-metrics.yaml]
    volumes: ["./observe/collector-metrics.yaml:/etc/collector-metrics.yaml:ro"]
  prometheus:
    command:
      - --config.file=/etc/prometheus/prometheus.yml
      - --storage.tsdb.path=/prometheus
      - --web.enable-remote-write-receiver
    volumes: ["./observe/prometheus-otlp.yaml:/etc/prometheus/prometheus.yml:ro"]
