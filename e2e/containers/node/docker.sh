#!/bin/bash
# Starts a Docker engine. It runs in the node's namespaces and directory.
set -euo pipefail
here=$(dirname "$0")
# shellcheck source=e2e/containers/node/processes.sh
source "$here/processes.sh"
require_isolation

mkdir -p .docker/cli-plugins
ln -s "$(command -v docker-compose)" .docker/cli-plugins/
daemon containerd --config "$here/containerd.toml"
retry ctr version
daemon dockerd --host "$DOCKER_HOST" --containerd /run/containerd/containerd.sock --oom-score-adjust 0
retry docker version
