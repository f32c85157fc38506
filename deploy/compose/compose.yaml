# Three brokers and an S3 server on one machine, for trying tiered storage. See README.md.
#
# The brokers run without TLS (MALACHI_INSECURE) on a private network. Only the API and operations
# ports are published, on loopback. For several machines, remove MALACHI_INSECURE and set tls_cert,
# tls_key, tls_ca and gossip_keys; see ../server.example.yaml.
name: malachi

x-broker: &broker
  # No shared image name: concurrent builds that export one tag can fail.
  build:
    context: ../..
    dockerfile: deploy/compose/Dockerfile
  restart: unless-stopped
  stop_grace_period: 30s
  networks: [inner]
  depends_on: # the profile's S3 server; brokers retry until the bucket exists
    minio-bucket: {condition: service_completed_successfully, required: false}
    versitygw: {condition: service_started, required: false}
  healthcheck:
    test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:4041/readyz"]
    interval: 5s
    start_period: 30s

x-settings: &settings
  MALACHI_DATA: /data
  MALACHI_API: 0.0.0.0:4040
  MALACHI_OPS: 0.0.0.0:4041
  MALACHI_RPC: 0.0.0.0:4042
  MALACHI_RAFT: 0.0.0.0:4043
  MALACHI_GOSSIP: 0.0.0.0:4044
  MALACHI_INSECURE: "true"
  MALACHI_ALLOWED_HOSTS: broker1,broker2,broker3 # prevents DNS rebinding
  MALACHI_ADMIN_KEYS: # from .env; without that line, a new cluster is open
  # Use the same lists on all three, so that a wiped broker rejoins instead of bootstrapping.
  MALACHI_BOOTSTRAP_EXPECT: "3"
  MALACHI_FOUNDERS: broker1:4042,broker2:4042,broker3:4042
  MALACHI_JOIN: broker1:4042,broker2:4042,broker3:4042
  MALACHI_BUCKET: s3://malachi?path_style=true&endpoint=http://s3:9000
  AWS_ACCESS_KEY_ID: malachi
  AWS_SECRET_ACCESS_KEY: ${S3_SECRET_KEY:?copy .env.example to .env and set it there}
  OTEL_EXPORTER_OTLP_ENDPOINT: ${OTEL_EXPORTER_OTLP_ENDPOINT:-}

services:
  broker1:
    <<: *broker
    environment: {<<: *settings, MALACHI_ADVERTISE: broker1, MALACHI_ATTRIBUTES: zone=a}
    ports: ["127.0.0.1:4040:4040", "127.0.0.1:4041:4041"]
    volumes: ["broker1:/data"]
  broker2:
    <<: *broker
    environment: {<<: *settings, MALACHI_ADVERTISE: broker2, MALACHI_ATTRIBUTES: zone=b}
    ports: ["127.0.0.1:4140:4040", "127.0.0.1:4141:4041"]
    volumes: ["broker2:/data"]
  broker3:
    <<: *broker
    environment: {<<: *settings, MALACHI_ADVERTISE: broker3, MALACHI_ATTRIBUTES: zone=c}
    ports: ["127.0.0.1:4240:4040", "127.0.0.1:4241:4041"]
    volumes: ["broker3:/data"]

  # The S3 server: MinIO, or versitygw with COMPOSE_PROFILES=versitygw. Both have the host name
  # "s3", and neither is published. MinIO's own images were withdrawn, so this is Silo, a fork.
  minio:
    profiles: [minio]
    image: &minio ${MINIO_IMAGE:-pgsty/silo:RELEASE.2026-11-12T00-00-00Z}
    command: [server, /buckets]
    restart: unless-stopped
    environment:
      MINIO_ROOT_USER: malachi
      MINIO_ROOT_PASSWORD: ${S3_SECRET_KEY:?copy .env.example to .env and set it there}
    networks: {inner: {aliases: [s3]}}
    volumes: ["minio:/buckets"]
  minio-bucket: # creates the private bucket
    profiles: [minio]
    image: *minio
    depends_on: [minio]
    entrypoint: [sh, -c, "until mc mb --ignore-existing s3/malachi; do sleep 1; done"]
    environment:
      MC_HOST_s3: http://malachi:${S3_SECRET_KEY:?copy .env.example to .env and set it there}@s3:9000
    networks: [inner]

  versitygw:
    profiles: [versitygw]
    image: &versitygw ${VERSITYGW_IMAGE:-ghcr.io/versity/versitygw:v1.8.0}
    command: [--port, ":9000", --region, us-east-1, posix, /buckets]
    restart: unless-stopped
    depends_on:
      versitygw-bucket: {condition: service_completed_successfully}
    environment:
      ROOT_ACCESS_KEY: malachi
      ROOT_SECRET_KEY: ${S3_SECRET_KEY:?copy .env.example to .env and set it there}
    networks: {inner: {aliases: [s3]}}
    volumes: ["versitygw:/buckets"]
  versitygw-bucket: # a bucket is a directory
    profiles: [versitygw]
    image: *versitygw
    entrypoint: [mkdir, -p, /buckets/malachi]
    network_mode: none
    volumes: ["versitygw:/buckets"]

  # With COMPOSE_PROFILES=minio,tables: keeps topics as Iceberg tables in s3://malachi/lake.
  iceberg:
    profiles: [tables]
    build:
      context: ../..
      dockerfile: deploy/compose/Dockerfile
      target: iceberg
    command: [sync, "${TABLES_TOPICS:-*}", --follow, "--to=s3://malachi/lake?path_style=true&endpoint=http://s3:9000"]
    restart: unless-stopped
    stop_grace_period: 30s
    networks: [inner]
    depends_on: [broker1, broker2, broker3]
    environment:
      MALACHI_SERVER: broker1:4040,broker2:4040,broker3:4040
      MALACHI_KEY: ${TABLES_KEY:-}
      MALACHI_ALLOW_PLAINTEXT: "true"
      AWS_ACCESS_KEY_ID: malachi
      AWS_SECRET_ACCESS_KEY: ${S3_SECRET_KEY:?copy .env.example to .env and set it there}
      OTEL_EXPORTER_OTLP_ENDPOINT: ${OTEL_EXPORTER_OTLP_ENDPOINT:-}

  # Monitoring, with COMPOSE_PROFILES=minio,obs: Grafana on port 3000 and Prometheus on 9090. The
  # collector prints traces and logs if OTEL_EXPORTER_OTLP_ENDPOINT is http://collector:4318.
  prometheus:
    profiles: [obs]
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.5.0}
    restart: unless-stopped
    networks: [inner]
    ports: ["127.0.0.1:9090:9090"]
    configs: [{source: metrics-key, target: /etc/prometheus/malachi.key}]
    volumes:
      - ./observe/prometheus.yaml:/etc/prometheus/prometheus.yml:ro
      - ../prometheus/alerts.yaml:/etc/prometheus/alerts.yaml:ro
      - prometheus:/prometheus
  collector:
    profiles: [obs]
    image: ${COLLECTOR_IMAGE:-otel/opentelemetry-collector:0.166.0}
    command: [--config=/etc/collector.yaml]
    restart: unless-stopped
    networks: [inner]
    volumes: ["./observe/collector.yaml:/etc/collector.yaml:ro"]
  grafana:
    profiles: [obs]
    image: ${GRAFANA_IMAGE:-grafana/grafana:12.1.0}
    restart: unless-stopped
    environment: {GF_AUTH_ANONYMOUS_ENABLED: "true", GF_AUTH_DISABLE_LOGIN_FORM: "true"}
    networks: [inner]
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./observe/datasources.yaml:/etc/grafana/provisioning/datasources/malachi.yaml:ro
      - ./observe/dashboards.yaml:/etc/grafana/provisioning/dashboards/malachi.yaml:ro
      - ../grafana:/dashboards:ro

configs:
  metrics-key: # an open cluster ignores the value
    content: ${METRICS_KEY:-none}

networks:
  inner: {}

volumes:
  broker1: {}
  broker2: {}
  broker3: {}
  minio: {}
  versitygw: {}
  prometheus: {}
