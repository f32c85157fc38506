# Valid for this chart and for that of the previous release.
image: {pullPolicy: Never}
sharedNodes: true
ports: {kafka: 9092}
secrets: {bucket: malachi-bucket}
env: {AWS_EC2_METADATA_DISABLED: "true"}
storage: {size: 1Gi}
resources: # several clusters share a small node
  requests: {cpu: 100m, memory: 256Mi}
  limits: {memory: 512Mi}
config:
  bucket: s3://logs/a?region=us-east-1&path_style=true&endpoint=http://minio:9000
  journal_file_bytes: 16MiB
  journal_max_bytes: 128MiB
  vnodes: 2
