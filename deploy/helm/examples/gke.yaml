# GKE with Google Cloud Storage. Enable Workload Identity Federation on the cluster and its node
# pool, and grant the role to the release's service account, as docs/deploy/object-stores.md describes.
secrets:
  tls: malachi-certificates
  gossip: malachi-gossip
config:
  # No key has this hash: replace it with the output of `malachi key new admin.key`.
  admin_keys: ["sha256:ffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff"]
  bucket: gs://my-logs/malachi
  allowed_buckets:
    - gs://my-logs
storage:
  class: premium-rwo
nodeSelector: # remove this on Autopilot
  iam.gke.io/gke-metadata-server-enabled: "true"
