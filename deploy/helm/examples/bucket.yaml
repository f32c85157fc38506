# Tiered storage, with bucket credentials from a secret.
secrets:
  tls: malachi-certificates
  gossip: malachi-gossip
  bucket: malachi-bucket
config:
  # No key has this hash: replace it with the output of `malachi key new admin.key`.
  admin_keys: ["sha256:ffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff"]
  bucket: s3://my-logs/malachi?region=eu-central-1
  allowed_buckets:
    - s3://my-logs
  segment_max_age: 15m
  drain_grace: 30s
