# Three brokers, and a copier that mirrors topics of a Kafka cluster. See "Mirrors" in
# docs/kubernetes.md for its secrets.
config:
  # No key has this hash: replace it with the output of `malachi key new admin.key`.
  admin_keys: ["sha256:ffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff"]
secrets:
  tls: malachi-certificates
  gossip: malachi-gossip
ports:
  kafka: 9092
copiers:
  - name: east
    topics: ["orders*", payments]
    rate: 50MiB
    sourceSecret: kafka-east
    keySecret: malachi-copier
    # For ssl.ca.location=/etc/kafka-ca/ca.crt, if another secret has the source's CA.
    extraVolumes:
      - {name: kafka-ca, secret: {secretName: kafka-east-ca}}
    extraVolumeMounts:
      - {name: kafka-ca, mountPath: /etc/kafka-ca}
