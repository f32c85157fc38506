# One broker to try things out, without certificates or access control.
replicas: 1
config:
  insecure: true
storage:
  size: 10Gi
