#!/bin/bash
# Usage: standins.sh COMPILER_HOST COMPILER_PORT
# Gives local images the names that deploy/compose would pull. It runs in a copy of the repository.
set -euo pipefail
[ "$TEST_DOCKER_BUILT_IN" = true ] # another engine may have the real images
here=$(dirname "$0")
tools=localhost/malachi-test-tools:1

# Usage: stand_in REPOSITORY INSTRUCTION...
stand_in() {
  local name
  name=$(grep -ohE "$1:[[:alnum:].-]+" deploy/compose/{Dockerfile,compose.yaml})
  printf '%s\n' "${@:2}" | docker build --quiet --tag "$name" -
}

"$here/../../image.sh" localhost/base:1 /dev/stdout "$here/adduser" "$here/go" install | docker load
stand_in alpine "FROM localhost/base:1" "ENTRYPOINT []"
stand_in golang "FROM localhost/base:1" "ENTRYPOINT []" "ENV COMPILER_HOST=$1 COMPILER_PORT=$2"
stand_in pgsty/silo "FROM $tools" "ENV MINIO_UPDATE=off MINIO_BROWSER=off"
stand_in prom/prometheus "FROM $tools" "RUN mkdir /prometheus && chown 65534 /prometheus" "USER 65534" \
  'ENTRYPOINT ["prometheus", "--config.file=/etc/prometheus/prometheus.yml", "--storage.tsdb.path=/prometheus"]'
