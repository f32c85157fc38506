# One of three brokers on one machine; ../server.example.yaml documents the settings. On separate
# machines, use the same ports everywhere, put host names in founders and join, and set advertise,
# the tls_ files and gossip_keys. The data path is relative to the working directory.
data: malachi-cluster/node1
api: 127.0.0.1:4040
ops: 127.0.0.1:4041
rpc: 127.0.0.1:4042
raft: 127.0.0.1:4043
gossip: 127.0.0.1:4044
# Use the same lists on all three, so that a wiped broker rejoins instead of bootstrapping.
bootstrap_expect: 3
founders: [127.0.0.1:4042, 127.0.0.1:4142, 127.0.0.1:4242]
join: [127.0.0.1:4042, 127.0.0.1:4142, 127.0.0.1:4242]
attributes: [zone=a]
