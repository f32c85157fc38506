# Separate local NVMe disks for data and the Raft log. A broker that loses its disk rejoins empty:
# see "Local disks and node pool upgrades" in docs/kubernetes.md.
storage:
  class: local-nvme
  size: 1500Gi
raftStorage:
  class: local-nvme
  size: 20Gi
secrets:
  tls: malachi-certificates
  gossip: malachi-gossip
nodeSelector:
  disk: nvme
tolerations:
  - key: dedicated
    operator: Equal
    value: malachi
    effect: NoSchedule
resources:
  requests:
    cpu: "4"
    memory: 16Gi
  limits:
    memory: 16Gi
config:
  # No key has this hash: replace it with the output of `malachi key new admin.key`.
  admin_keys: ["sha256:ffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff"]
  journal_file_bytes: 256MiB
  journal_max_bytes: 4GiB
