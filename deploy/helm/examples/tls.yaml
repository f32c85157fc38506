# Three brokers with certificates and gossip keys from secrets. Only pods with the label may call the API.
secrets:
  tls: malachi-certificates
  gossip: malachi-gossip
networkPolicy:
  clients:
    - podSelector:
        matchLabels:
          malachi-client: "true"
config:
  # No key has this hash: replace it with the output of `malachi key new admin.key`.
  admin_keys: ["sha256:ffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff"]
