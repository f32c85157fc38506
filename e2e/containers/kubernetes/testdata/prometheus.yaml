apiVersion: v1
kind: ConfigMap
metadata: {name: prometheus}
data:
  # The equivalent of the chart's ServiceMonitor.
  prometheus.yaml: |
    global: {scrape_interval: 3s, evaluation_interval: 3s}
    rule_files: [/files/alerts.yaml]
    scrape_configs:
      - job_name: malachi
        scheme: https
        authorization: {credentials_file: /files/metrics.key}
        tls_config: {ca_file: /files/trusted.crt, server_name: logs-0.logs-brokers.NAMESPACE.svc}
        dns_sd_configs: [{names: [logs-brokers], type: A, port: 4041}]
        relabel_configs: [{target_label: malachi_cluster, replacement: NAMESPACE/logs}]
---
apiVersion: v1
kind: Pod
metadata: {name: prometheus}
spec:
  volumes:
    - {name: config, configMap: {name: prometheus}}
    - {name: files, secret: {secretName: prometheus}}
  containers:
    - name: prometheus
      image: localhost/malachi-test-tools:1
      imagePullPolicy: Never
      command: [prometheus, --config.file=/config/prometheus.yaml, --storage.tsdb.path=/tmp/data]
      resources: {requests: {cpu: 50m}}
      volumeMounts: [{name: config, mountPath: /config}, {name: files, mountPath: /files}]
