# AKS with Azure Blob Storage. Enable the OIDC issuer and workload identity on the cluster, and
# federate a managed identity with the release's service account, as docs/deploy/object-stores.md describes.
secrets:
  tls: malachi-certificates
  gossip: malachi-gossip
config:
  # No key has this hash: replace it with the output of `malachi key new admin.key`.
  admin_keys: ["sha256:ffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff"]
  bucket: az://my-logs/malachi?account=myaccount
  allowed_buckets:
    - az://my-logs?account=myaccount
storage:
  class: managed-csi-premium
serviceAccount:
  annotations:
    azure.workload.identity/client-id: 00000000-0000-0000-0000-000000000000 # the identity's
podLabels:
  azure.workload.identity/use: "true"
env:
  AZURE_TOKEN_CREDENTIALS: WorkloadIdentityCredential # never fall back to the node's identity
