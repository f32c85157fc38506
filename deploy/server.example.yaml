# Configuration of `malachi server --config FILE`.
#
# Every key there is stands here with its default, except where a line says otherwise. Only `data` is required. An environment variable
# MALACHI_<KEY> wins over the file: MALACHI_SEGMENT_MAX_AGE=30m. A key that does not exist, in the file or in the environment, keeps the
# broker from starting. `malachi server --config FILE --check` tells what a start on this machine would refuse, and starts nothing.
#
# Durations have a unit: 200ms, 15m, 1h 30m, 7 days. Sizes are bytes, or have a unit: k, M, G and T (or kB, MB, GB, TB) count in thousands; Ki, Mi, Gi and
# Ti (or KiB, MiB, GiB, TiB) count in 1024.

# The data folder (required; no default). It is made if missing, belongs to one broker, and is locked while that runs. This and every other path that
# does not begin with / or ~/ is relative to the folder that the broker is started in.
data: /var/lib/malachi

# The folder of the metadata's Raft log. It may lie on another volume. Default: "raft" in the data folder.
# raft_dir: /srv/malachi-raft

# Addresses to listen on: the public API, operations (health, metrics), and three for the other brokers. Port 0 takes a free one. Beyond loopback
# they are served only with transport security (below), or with insecure: true.
api: 127.0.0.1:4040
ops: 127.0.0.1:4041
rpc: 127.0.0.1:4042
raft: 127.0.0.1:4043
gossip: 127.0.0.1:4044

# The host under which others reach these ports. Required if one of them listens on every interface (0.0.0.0). Default: where they
# listen, and with tls_ca the name that all of them are given.
# advertise: broker1.example.net

# How an empty data folder comes to a cluster; a folder that belongs to one ignores all of this. Without any of the three it waits for
# `malachi cluster init 127.0.0.1:4042`, with its rpc address; between brokers with certificates add --tls-cert, --tls-key and --tls-ca. Its log has the
# whole command.
# - bootstrap: it founds a cluster of this one broker. Default: false.
# - bootstrap_expect and founders: so many brokers found one together; founders lists their rpc addresses, the same list on each of them.
# - join: rpc addresses of some brokers of the cluster that it joins.
# Once there are other brokers, name all of them in join beside bootstrap, too, each by its own name: a broker that has lost its disk then joins them
# instead of founding a second cluster. While one of them does not answer it waits, and /readyz says for whom. It asks the brokers that the bucket has on
# record, as well.
bootstrap: true
# bootstrap_expect: 3
# founders: [broker1:4042, broker2:4042, broker3:4042]
# join: [broker2:4042, broker3:4042]

# What placement may spread replicas over. No default.
# attributes: [zone=a, rack=r7]

# Transport security, from PEM files that are read again when they change, for new connections of every port. A
# certificate and its key: API and operations talk TLS. With authorities too: the brokers show each other certificates. No defaults.
# tls_cert: /etc/malachi/broker.pem
# tls_key: /etc/malachi/broker.key
# tls_ca: /etc/malachi/ca.pem

# The authorities of tls_ca sign for brokers: whoever shows a certificate of theirs that is good for a server may speak for one. So have some of their own, or
# list the names and addresses of which a broker's certificate must have one; * stands for one label. No default: any name.
# broker_names: ["*.brokers.example.net"]

# Keys that encrypt the gossip, one a line in base64 (16, 24 or 32 bytes); the first encrypts, all decrypt; read again when it changes.
# gossip_keys: /etc/malachi/gossip.keys

# Serve beyond loopback without them all the same. Anyone who reaches the ports then can do anything.
insecure: false

# Open the first segments of a topic when it is created. With false the first record of a topic waits for that, and topics that nobody writes to cost nothing.
eager_heads: true

# Metadata shards of a new cluster, 1 to 1024. Fixed at the founding.
vnodes: 16

# How long a metadata shard waits for its leader before it elects another, 100ms to 1m.
election_timeout: 1s

# How long a broker must be away before its votes in metadata shards are given to others, 1s or more. It gets new ones, or follows, when it is back. The same
# on all brokers: whichever leads a shard decides.
replace_after: 10m

# How long a range must get more than its policy's split rates before it is split by itself, 100ms or more.
split_after: 1m

# A segment is closed at this size (64KiB to 1TiB) or age (1s to 366d), whichever comes first. These go into the policy "default" when this start
# founds the cluster; afterwards `malachi policy update default` changes them.
segment_max_bytes: 256MiB
segment_max_age: 1h

# One file of the shared journal, 16MiB to 1GiB, and the space of all of them, at least four files. The file size counts for new journals.
journal_file_bytes: 64MiB
journal_max_bytes: 1GiB

# Appends are refused while less than this is free on the data folder's disk; reads go on. Default: the smaller of 5 % and 2GiB.
# disk_reserve: 2GiB

# Closed segments go to this bucket, unless a topic's policy names another: dir:/path (a folder that all brokers share),
# s3://bucket/prefix?region=eu-central-1, or minio://host:9000/bucket?tls=false. Credentials never stand in a URL: they come from
# AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or from whatever else the SDK knows. Without a bucket everything stays on the brokers' disks.
# One bucket and prefix are for one cluster: an empty broker joins the one that it finds there.
# bucket: s3://my-logs/malachi?region=eu-central-1

# The buckets and folders, each with all below it, that callers of the API may name, in policies, for restores and for moves; the bucket above is one of them. Brokers
# call what is named with their own credentials, and write to it. The same on all brokers. No default: any.
# allowed_buckets: ["s3://my-logs?region=eu-central-1", "dir:/srv/malachi"]

# Web origins whose pages may use the API from a browser, beside those of this machine. Nobody is asked who he is: such a page can do anything. No default.
# allowed_origins: ["https://app.example.net"]

# Host names that api and ops serve beside localhost and advertise, such as that of a proxy or load balancer. Others are refused, because a web site can point its own
# name at this machine. Listeners beyond loopback also serve IP addresses, and any name while this is not set. No default.
# allowed_hosts: [logs.example.net]

# How long the newest closed segment of a range keeps its local copies, whatever the policy says. Retried batches are
# recognized for this long; if it is less than an hour, still for an hour as long as the bucket answers.
producer_expiry: 1h

# How long objects stay in the bucket after their segment or topic was deleted.
delete_grace: 24h

# How long a stop waits for the calls under way.
drain_grace: 10s

# Metrics, traces and the log go to an OpenTelemetry collector there, by http/protobuf or grpc. The standard variables, such as OTEL_EXPORTER_OTLP_HEADERS, count as well,
# and before these. No default: none are sent.
# otlp_endpoint: http://collector:4318
# otlp_protocol: http/protobuf

# Serve profiles (/debug/pprof/ of the operations port) to callers of other machines, too. They show what is in a broker's memory.
profiling: false

# debug, info, warn or error.
log_level: info
