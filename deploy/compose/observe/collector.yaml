# Prints the brokers' traces and logs: `docker compose logs collector`. To forward them, add your
# exporters and list them in the pipelines.
receivers:
  otlp:
    protocols:
      grpc: {endpoint: "0.0.0.0:4317"}
      http: {endpoint: "0.0.0.0:4318"}
exporters:
  debug: {verbosity: detailed, sampling_initial: 100}
  debug/short: {}
service:
  telemetry: {metrics: {level: none}}
  pipelines:
    traces: {receivers: [otlp], exporters: [debug]}
    logs: {receivers: [otlp], exporters: [debug]}
    metrics: {receivers: [otlp], exporters: [debug/short]} # Prometheus scrapes the brokers
