# Certificates from cert-manager, metrics for the Prometheus operator.
certManager:
  issuer: malachi
secrets:
  gossip: malachi-gossip
  metrics: malachi-metrics
serviceMonitor:
  enabled: true
  labels:
    release: prometheus
networkPolicy:
  monitoring:
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: monitoring
config:
  # No key has this hash: replace it with the output of `malachi key new admin.key`.
  admin_keys: ["sha256:ffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff"]
