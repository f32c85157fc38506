#!/usr/bin/env bash
# Runs the equivalent of deploy/compose as local processes: three brokers, MinIO, an OpenTelemetry
# collector and, if installed, Prometheus, which gets the metrics only through the collector.
# `make stack` runs until Ctrl-C; SMOKE=1 runs a smoke test and exits. Data stays in malachi-stack.
set -euo pipefail
cd "$(dirname "$0")/.."
data=${DATA:-$PWD/malachi-stack} api=${API_PORT:-4040} s3=${S3_PORT:-7071} prometheus=${PROMETHEUS_PORT:-9090} otlp=${OTLP_PORT:-4318}
export AWS_ACCESS_KEY_ID=malachi-dev AWS_SECRET_ACCESS_KEY=malachi-dev-secret MALACHI_SERVER=127.0.0.1:$api,127.0.0.1:$((api + 100)),127.0.0.1:$((api + 200))

pids= # the newest first: the brokers must stop first, so that they can finish their uploads
ended() {
  for pid in $pids; do
    if kill "$pid" 2>/dev/null; then wait "$pid" || true; fi
  done
}
trap ended EXIT
trap 'exit 0' INT TERM

soon() { # retry a command until it succeeds
  for _ in $(seq 300); do
    "$@" >/dev/null 2>&1 && return
    for pid in $pids; do
      kill -0 "$pid" 2>/dev/null || { echo "a program of the stack has exited; see the logs in $data" >&2 && exit 1; }
    done
    sleep 0.2
  done
  echo "timed out waiting for: $*; see the logs in $data" >&2
  exit 1
}

# Another server on one of these ports would answer in place of the stack's own.
require_free() { # PORT VARIABLE
  if (exec 3<>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; then
    echo "port $1 is in use: stop that program, or set $2" >&2
    exit 1
  fi
}
for offset in 0 1 100 101 200 201; do require_free $((api + offset)) API_PORT; done
require_free "$s3" S3_PORT
for offset in 0 1; do require_free $((otlp - offset)) OTLP_PORT; done
if command -v prometheus >/dev/null; then require_free "$prometheus" PROMETHEUS_PORT; fi

mkdir -p "$data/buckets/malachi"
MINIO_ROOT_USER=$AWS_ACCESS_KEY_ID MINIO_ROOT_PASSWORD=$AWS_SECRET_ACCESS_KEY MINIO_UPDATE=off MINIO_BROWSER=off \
  .tools/minio server "$data/buckets" --address "127.0.0.1:$s3" --quiet >"$data/minio.log" 2>&1 &
pids="$! $pids"
soon curl -fs "http://127.0.0.1:$s3/minio/health/ready"

export MALACHI_KEY_FILE=$data/admin.key
unset MALACHI_KEY
[ -e "$data/admin.key" ] || ./bin/malachi key new "$data/admin.key" >/dev/null

collector=(--config deploy/compose/observe/collector.yaml)
if command -v prometheus >/dev/null; then
  collector+=(--config deploy/compose/observe/collector-metrics.yaml
    --config "yaml:exporters::prometheus_remote_write::http::endpoint: http://127.0.0.1:$prometheus/api/v1/write")
  cat >"$data/prometheus.yaml" <<END
global: {evaluation_interval: 15s}
rule_files: ["$PWD/deploy/prometheus/alerts.yaml"]
END
  prometheus --config.file="$data/prometheus.yaml" --storage.tsdb.path="$data/prometheus" \
    --web.listen-address="127.0.0.1:$prometheus" --web.enable-remote-write-receiver >"$data/prometheus.log" 2>&1 &
  pids="$! $pids"
  echo "Prometheus: http://127.0.0.1:$prometheus"
else
  echo "There is no Prometheus on the PATH, so the dashboards get no data: see docs/start/local-development.md"
fi

./bin/collector "${collector[@]}" --config "yaml:receivers::otlp::protocols: {grpc: {endpoint: 127.0.0.1:$((otlp - 1))}, http: {endpoint: 127.0.0.1:$otlp}}" >"$data/collector.log" 2>&1 &
pids="$! $pids"
echo "Traces and logs: $data/collector.log"

OTEL_EXPORTER_OTLP_ENDPOINT=http://127.0.0.1:$otlp ./bin/malachi dev --nodes 3 --admin-keys "$(./bin/malachi key hash "$data/admin.key")" --data "$data/brokers" --api "127.0.0.1:$api" --bucket "s3://malachi?path_style=true&endpoint=http://127.0.0.1:$s3" >"$data/brokers.log" 2>&1 &
pids="$! $pids"
for i in 0 1 2; do soon curl -fs "http://127.0.0.1:$((api + 100 * i + 1))/readyz"; done
./bin/malachi cluster status
if [ -z "${SMOKE:-}" ]; then
  cat <<END

The brokers are ready. To generate traffic for the dashboards, run this in another terminal:

  export MALACHI_SERVER=$MALACHI_SERVER
  export MALACHI_KEY_FILE=$(printf %q "$MALACHI_KEY_FILE")
  $(printf %q "$PWD/bin/malachi") bench --server http://127.0.0.1:$api --rate 100/s --consumers 1 --duration 10m --no-floor

Console: http://127.0.0.1:$api/ (sign in with the key in that file)
Press Ctrl-C to stop.
END
  wait $!
  exit
fi

test "$(curl -s -o /dev/null -w '%{http_code}' "http://127.0.0.1:$((api + 1))/metrics")" = 401
./bin/malachi topic create stack --ranges 2
seq 1000 | ./bin/malachi produce stack
./bin/malachi tiering flush stack
test "$(./bin/malachi consume stack --exit-at-end 2>/dev/null | wc -l)" -eq 1000
find "$data/buckets/malachi" -name '*.seg' | grep -q .
reported() { curl -fsG "http://127.0.0.1:$prometheus/api/v1/query" --data-urlencode 'query=sum(malachi_ready_ratio)' | grep -q '"3"\]'; }
! command -v prometheus >/dev/null || soon reported
soon grep -q "Body: Str(cluster bootstrapped)" "$data/collector.log"
echo "the stack works"
