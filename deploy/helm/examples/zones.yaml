# Six brokers in three zones, to tolerate a zone failure.
replicas: 6
zones: true
minZones: 3
secrets:
  tls: malachi-certificates
  gossip: malachi-gossip
config:
  # No key has this hash: replace it with the output of `malachi key new admin.key`.
  admin_keys: ["sha256:ffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff"]
  attributes:
    rack: r7
zoneAffinity: true
