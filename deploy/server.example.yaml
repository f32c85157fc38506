# Broker configuration for `malachi server --config FILE`. Add `--check` to validate it without
# starting the broker.
#
# Only `data` is required. An environment variable `MALACHI_<KEY>` overrides the file, as in
# `MALACHI_LOG_LEVEL=debug`; separate list items with commas. Unknown keys and variables are errors.
# Only the variables of the CLI and `malachi-iceberg` are ignored, and those that commonly serve
# other purposes, such as `MALACHI_VERSION`, `MALACHI_IMAGE` and `MALACHI_URL`.
# A change takes effect after a restart, unless the description of its setting says otherwise.
#
# Durations need a unit: 200ms, 15m, 1h 30m, 7 days. Sizes are in bytes, or have a decimal (kB, MB,
# GB, TB) or binary (KiB, MiB, GiB, TiB) unit. Relative paths start at the working directory, and
# `~/` is the home directory.

# The values below are the defaults, unless a comment gives another. Commented-out values are
# examples.
#
# IMPORTANT: set `admin_keys` before the first start, so that the cluster enforces access control.
# Otherwise it is open to every client, and a broker that listens beyond loopback logs a warning.

## A new cluster

# Data directory. It is created if missing, and locked while the broker runs. Default: none
# (required).
data: /var/lib/malachi

# Listen address of the public API. For all listeners, port 0 picks a free port, and an address
# other than loopback requires TLS or `insecure`.
api: 127.0.0.1:4040

# Listen address for health checks and metrics.
ops: 127.0.0.1:4041

# Listen address for replication and other calls between brokers.
rpc: 127.0.0.1:4042

# Listen address for Raft traffic.
raft: 127.0.0.1:4043

# Listen address for gossip, over TCP and UDP.
gossip: 127.0.0.1:4044

# Host name at which clients and brokers reach this broker. Required if a listener binds 0.0.0.0.
# Default: the listen address or, with `tls_ca`, the host name that all listeners share.
# advertise: broker1.example.net

# Number of brokers that bootstrap a cluster together. Ignored once the broker belongs to a cluster.
# bootstrap_expect: 3

# The `rpc` addresses of the brokers that bootstrap together. Use the same list on each of them.
# founders: [broker1:4042, broker2:4042, broker3:4042]

# The `rpc` addresses of brokers to join if the data directory is empty. On a broker with
# `bootstrap`, list all other brokers once they exist, so that it rejoins them after losing its disk
# instead of creating a second cluster. It waits while any of them is unreachable.
# join: [broker2:4042, broker3:4042]

# Failure domains of this broker, for the policy setting `spread_by`.
# attributes: [zone=a, rack=r7]

# Bucket for tiered storage, unless a policy names another: an `s3://`, `gs://`, `az://` or
# `minio://` URL, or `dir:/path` for a shared directory. Credentials come from the cloud's default
# chain. Give each cluster its own prefix: an empty broker joins the cluster that it finds there.
# bucket: s3://my-logs/malachi?region=eu-central-1

# Hashes of API keys that are admins on this broker, from `malachi key new admin.key`. A cluster
# that is bootstrapped with this setting enforces access control from its first request. Without it,
# anyone who reaches `api` can read and delete everything. It must agree on all brokers.
# admin_keys: ["sha256:9f86d081884c7d659a2feaa0c55ad015a3bf4f1b2b0b822cd15d6c15b0f00a08"]

## TLS

# PEM certificate. With `tls_key`, it enables TLS on `api` and `ops`. All TLS files are reloaded
# when they change, and apply to new connections.
# tls_cert: /etc/malachi/broker.pem

# PEM private key of `tls_cert`.
# tls_key: /etc/malachi/broker.key

# PEM CA certificates. Enables mTLS between brokers. Any server certificate from these CAs is
# accepted as a broker, unless `broker_names` is set.
# tls_ca: /etc/malachi/ca.pem

# File of gossip encryption keys (16, 24 or 32 bytes), in base64, one per line. The first key
# encrypts and all keys decrypt. The file is reloaded when it changes.
# gossip_keys: /etc/malachi/gossip.keys

# Names or addresses, one of which a broker's certificate must contain. `*` matches one label.
# Default: any name.
# broker_names: ["*.brokers.example.net"]

# PEM CA certificates of clients. A client certificate from these CAs identifies the user that has
# its subject, on the API and Kafka ports. Default: no certificate is requested.
# tls_client_ca: /etc/malachi/client-ca.pem

# PEM certificate chain for clients, such as one from Let's Encrypt. The API and Kafka ports serve
# it for its DNS names, and `tls_cert` for all others. It is reloaded when it changes.
# tls_public_cert: /etc/malachi/public.pem

# PEM private key of `tls_public_cert`.
# tls_public_key: /etc/malachi/public.key

# Allow addresses other than loopback without TLS and gossip keys. Anyone who can reach the ports
# can then act as a broker.
insecure: false

## Membership and metadata

# Bootstrap a single-broker cluster if the data directory is empty. Without `bootstrap`,
# `bootstrap_expect` or `join`, an empty broker waits for `malachi cluster init` and logs the full
# command. Default: `false`.
bootstrap: true

# A name such as `production`, shown in the console and by `malachi cluster status`. It has at most
# 64 bytes. It must agree on all brokers.
# cluster_name: production

# Name of this broker's place in the deployment, such as its pod name. A broker that starts with an
# empty data directory replaces the offline broker with the same slot and zone. Use a different name
# on each broker.
# slot: broker-1

# The Kubernetes StatefulSet of this broker's pod, whose name must be the `slot`. The broker then
# decommissions itself within `stop_wait` if a scale-in removes its pod, and clears its directories
# if the pod returns afterwards. Pods beyond the number of `founders` only join. The pod's service
# account must be allowed to get the StatefulSet, whose ordinals must start at 0. The Helm chart
# sets it for `scaling.enabled`.
# statefulset: logs

# Downtime after which a broker's Raft votes and sealed replicas move to other brokers, at least 1s.
# It rejoins automatically when it returns. A tenth of this is the settling delay, after which open
# segments are replaced and a new broker takes over its `slot`. It must agree on all brokers.
replace_after: 10m

# Number of metadata shards at the bootstrap, 1 to 1024. Add more later with `malachi vnode add`.
vnodes: 16

# Raft election timeout, 100ms to 1m.
election_timeout: 1s

# Open a topic's first segments when it is created. With `false`, unused topics are cheaper and the
# first write is slower.
eager_heads: true

# How long a range must exceed its policy's split rate, or a consumer group must fall behind, before
# the range splits. At least 100ms, and the same on all brokers.
split_after: 1m

## Disks and memory

# Directory of the Raft log, which may be on another volume. Default: `raft` in the data directory.
# raft_dir: /srv/malachi-raft

# Memory of this broker, at least 480MiB. It sizes the heap limit, the budgets and the caches. Set it
# if the broker shares its machine and has no limit of its own.
# Default: the container's limit, or else 2GiB in Kubernetes and 75% of the machine elsewhere.
# memory: 8GiB

# Refuse writes while the data disk has less free space than this. Reads continue. Default: 5% of
# the disk, at most 2GiB.
# disk_reserve: 2GiB

# Size of each journal (write-ahead log) file, 16MiB to 1GiB. Applies only to a new journal.
journal_file_bytes: 64MiB

# Maximum size of the journal, at least four files.
journal_max_bytes: 1GiB

# Size at which a segment is sealed, 64KiB to 1TiB. Used only at bootstrap; afterwards, run `malachi
# policy update default`.
segment_max_bytes: 256MiB

# Age at which a segment is sealed, 1s to 366d. Used only at bootstrap; afterwards, run `malachi
# policy update default`.
segment_max_age: 1h

# Bytes per second at which this broker receives repaired or moved replicas, at least 16MiB. Its
# writes count against the rate, but repairs keep a quarter. Set it below the speed of the network
# to protect write latency. It also limits how far a backlog speeds up uploads. A change in the file
# applies within seconds, without a restart.
repair_rate: 1GiB

## Tiered storage and retention

# Locations, including everything below them, that API callers may name in policies, restores and
# moves. Brokers read and write them with their own credentials. `bucket` is always allowed. It must
# agree on all brokers. Default: any location.
# allowed_buckets: ["s3://my-logs?region=eu-central-1", "dir:/srv/malachi"]

# Age at which segments of tiered topics are sealed, so that the bucket has their records: 1s to 1h,
# `off` or `auto`. `auto` is 5m, or longer if there are many ranges or a long local retention. It
# must agree on all brokers.
backup_interval: auto

# How long objects stay in the bucket after their segment or topic is deleted. It must agree on all
# brokers.
delete_grace: 24h

# Minimum time to keep local copies of each range's newest sealed segment, which deduplication reads
# after a failover. Despite its name, it does not expire producers: with a value below one hour,
# retries are still deduplicated for an hour, from the bucket. A nearly full disk evicts sooner. It
# must agree on all brokers.
producer_expiry: 1h

# Count a single broker's downtime toward the age of records, as a cluster always does. Set it only
# if the clock is right at every start: a clock that is ahead then expires records early.
count_downtime: false

# How many metadata entries of evicted segments are folded into a page together, 2 to 2048. Unless
# the policy sets a local retention, it is also how many of each range's newest small segments keep
# their local copies. Lower values save memory and cost more requests.
fold_segments: 64

# Minimum time from a segment's seal until its metadata entry is folded into a page.
fold_after: 1h

## Kafka

# Listen address for Kafka clients. It uses TLS if the API does. Default: none.
# kafka: 127.0.0.1:9092

# Host and port at which Kafka clients reach this broker. Each broker needs its own. Default:
# `advertise` with the port of `kafka`.
# kafka_advertise: broker1.example.net:9092

# Further Kafka listeners for other networks, each as `NAME://HOST:PORT`. The options are
# `advertise`, and `tls` with `on` or `off`. The names must agree on all brokers. Default: none.
# kafka_listeners: ["outside://127.0.0.1:9094?advertise=kafka1.example.net:9094"]

# Create a missing topic when a Kafka client with the `manage` grant asks for it. It must agree on
# all brokers.
kafka_auto_create: false

# Partitions of a topic that a Kafka client creates without a count, like Kafka's `num.partitions`.
# It must agree on all brokers.
kafka_default_partitions: 1

# Accept a Kafka topic that asks for more replicas, or a longer tombstone retention, than its policy
# gives. The topic gets only what the policy gives. It must agree on all brokers.
kafka_ignore_guarantees: false

# Time after which a Kafka consumer with `group.protocol=consumer` that sends no heartbeat loses its
# partitions, from 1s to 30m. A static member must restart within it. It must agree on all brokers.
kafka_session_timeout: 45s

# Highest `transaction.timeout.ms` that a Kafka producer may ask for. Flink's default is one hour.
# An open transaction holds disk space until it ends. It must agree on all brokers.
transaction_max_timeout: 1h

# Staged bytes of one Kafka transaction, above which its batches are refused. A commit takes longer
# the more it has to publish. It must agree on all brokers.
transaction_max_bytes: 2GiB

## Browsers and the console

# CORS origins that may call the API, in addition to localhost. In an open cluster, their pages get
# full access.
# allowed_origins: ["https://app.example.net"]

# Host names that `api` and `ops` accept in addition to localhost and `advertise`, such as that of a
# proxy. This prevents DNS rebinding. Listeners that are not on loopback also accept IP addresses.
# If this is unset, they check only browsers' requests, and only without TLS and access control.
# allowed_hosts: [logs.example.net]

# Do not serve the web console on `api`.
disable_console: false

## OIDC

# URL of an OpenID Connect issuer whose tokens are accepted as credentials. It must agree on all
# brokers.
# oidc_issuer: https://login.example.net

# The audience that OIDC tokens must have. It must agree on all brokers. Default: `oidc_client_id`.
# oidc_audience: malachi

# Audiences that tokens of `oidc_issuer` may have in place of `oidc_audience`.
# oidc_extra_audiences: [malachi-jobs]

# Accept tokens of `oidc_issuer` that have no `aud` claim. If such a token has `client_id` or `azp`,
# that must be one of the audiences.
# oidc_allow_no_audience: true

# A JSON Web Key Set with the signing keys of `oidc_issuer`, which brokers then never contact. The
# file is read again every five minutes, and for an unknown key.
# oidc_keys_file: /etc/malachi/jwks.json

# More OIDC issuers, as URLs with the options `audience` (required, repeatable), `keys_file` and
# `allow_no_audience`. Their tokens meet only conditions that name the issuer with `iss`.
# oidc_extra_issuers: ["https://token.actions.githubusercontent.com?audience=malachi"]

# ID of the public OIDC client with which `malachi login` and the console sign in.
# oidc_client_id: malachi-cli

# The secret of `oidc_client_id`, for issuers that require one even of a public client. Anyone who
# reaches the API can read it, so never use the secret of a confidential client.
# oidc_public_client_secret: not-confidential

# The `prompt` parameter of the console's sign-in. By default none is sent. Set `consent` if the
# issuer grants `offline_access` only with it.
# oidc_prompt: consent

# The scopes that `malachi login` requests. Default: openid, profile, email and offline_access.
# oidc_scopes: [openid, profile, email, offline_access, groups]

## Schemas

# A schema registry with Confluent's API, in which brokers look up the schemas of records. It must
# agree on all brokers. Default: the built-in one.
# schema_registry_url: https://registry.example.net:8081

# The user for that registry's Basic authentication.
# schema_registry_user: malachi

# That user's password. Prefer `schema_registry_password_file`.
# schema_registry_password: example

# A file that overrides `schema_registry_user`. A change needs no restart.
# schema_registry_user_file: /etc/malachi/registry/user

# A file that overrides `schema_registry_password`. A change needs no restart.
# schema_registry_password_file: /etc/malachi/registry/password

## Shutdown

# How long a shutdown waits for calls in flight. Up to half of it is for moving primaries to other
# brokers, so raise it for a broker with thousands.
drain_grace: 10s

# How long a broker keeps serving after SIGTERM while its stop would block writes, for example
# because another broker is down. A second signal ends the wait. Add this time to the stop timeout
# of the service manager.
stop_wait: 0s

## Monitoring

# OpenTelemetry collector for metrics, traces and logs. The standard `OTEL_` environment variables
# also apply, and take precedence.
# otlp_endpoint: http://collector:4318

# OTLP protocol, `http/protobuf` or `grpc`. Default: `http/protobuf`.
# otlp_protocol: http/protobuf

# Log level: `debug`, `info`, `warn` or `error`.
log_level: info

# Serve `/debug/pprof/` on the operations port to remote callers. Profiles expose broker internals.
profiling: false

# Record `/debug/pprof/mutex` and `/debug/pprof/block`, which costs some CPU time.
profile_contention: false
