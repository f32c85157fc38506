# Six brokers in three zones, to tolerate a zone failure.
replicas: 6
zones: true
secrets:
  tls: malachi-certificates
  gossip: malachi-gossip
config:
  attributes:
    rack: r7
