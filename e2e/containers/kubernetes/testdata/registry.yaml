# The values of a single broker that serves as another cluster's schema registry.
replicas: 1
image: {pullPolicy: Never}
secrets: {tls: registry-certificates, gossip: malachi-gossip}
envFrom: [{secretRef: {name: registry-admin}}]
storage: {size: 1Gi}
config: {journal_file_bytes: 16MiB, vnodes: 1}
