# Kafka clients inside the cluster use logs:9092. Those outside use a load balancer for each broker,
# whose name ExternalDNS publishes.
ports:
  kafka: 9092
kafkaExternal:
  advertise: $(POD_NAME).kafka.example.net:9094
  annotations:
    external-dns.alpha.kubernetes.io/hostname: $(POD_NAME).kafka.example.net
  loadBalancerSourceRanges: [192.0.2.0/24]
secrets:
  tls: malachi-certificates # also for *.kafka.example.net
  gossip: malachi-gossip
config:
  # No key has this hash: replace it with the output of `malachi key new admin.key`.
  admin_keys: ["sha256:ffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff"]
