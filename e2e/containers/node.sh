#!/bin/bash
# Runs a command beside a one-node Kubernetes cluster or a Docker engine. See README.md.
#
#   node.sh kubernetes|docker COMMAND...   start a node, run the command, and remove the node
#   node.sh check                          name every missing prerequisite
#
# To debug, keep a node. Its processes end after three hours.
#
#   node=$(node.sh up kubernetes|docker)   start a node, and print the directory with its logs
#   node.sh run "$node" COMMAND...         run a command as above, for example bash
#   node.sh enter "$node" COMMAND...       the same, in the network that reaches pods and Services
#   node.sh down "$node"                   remove the node
#
# A command runs in the current directory, and inherits only PATH, TERM, CI, TEST_* and the settings
# of Go. With Kubernetes, it reaches only the node's address, 192.0.2.1, and gets TEST_KUBECONFIG
# and TEST_LOAD_IMAGE. With Docker, it runs on the engine's host, and gets TEST_DOCKER_HOST.
set -euo pipefail
here=$(dirname "$(realpath "$0")")
tools=$(realpath -m "$here/../../.tools")
PATH=$PATH:/usr/sbin
for directory in node/usr/{bin,sbin} {containers,kube,conda-helm}/bin; do PATH=$tools/$directory:$PATH; done
# shellcheck source=e2e/containers/node/processes.sh
source "$here/node/processes.sh"

usage() {
  sed -n '2,/^set /s/^# \?//p' "$0" >&2
  exit 2
}

check() {
  local program missing=()
  [ "$(id -u)" = 0 ] || missing+=("root")
  [ -d /sys/fs/cgroup/memory ] || missing+=("Linux with cgroup v1")
  for program in go ip nsenter openssl pgrep setsid unshare; do
    command -v "$program" >/dev/null || missing+=("the program $program")
  done
  for program in node/usr/bin/containerd busybox/usr/bin/busybox containers/bin/kubectl kube/bin/kubelet helm; do
    [ -x "$tools/$program" ] || missing+=("the program ${program##*/}: run make container-programs")
  done
  ((${#missing[@]} > 0)) || return 0
  printf 'the built-in node needs %s\n' "${missing[@]}" >&2
  return 1
}

# The node's cgroups are children of the caller's, so the caller's limits apply to it.
create_cgroups() {
  local controller own parent group
  while IFS=: read -r _ controller own; do
    controller=${controller#name=}
    parent=/sys/fs/cgroup/${controller:-unified}${own%/}
    [ -n "$controller" ] || [ -d "$parent" ] || continue
    group=$parent/${node##*/}
    echo "$group" >>"$node/cgroups"
    mkdir "$group"
    if [ "$controller" = cpuset ]; then cp "$parent"/cpuset.{cpus,mems} "$group"; fi
  done </proc/self/cgroup
}

join_cgroups() {
  local group
  while read -r group; do echo $BASHPID >"$group/cgroup.procs" || exit; done <"$node/cgroups"
}

# Usage: create kubernetes|docker
# Sets $node, which is removed when this script exits.
create() {
  check
  node=$(mktemp -d /var/tmp/malachi-node-XXXXXX)
  touch "$node/cgroups" "$node/$1.kind"
  trap remove EXIT
  trap 'exit 130' HUP INT QUIT TERM
}

# Usage: start kubernetes|docker
start() {
  create_cgroups
  (
    join_cgroups
    exec setsid env -i -C "$node" "PATH=$PATH" unshare --net --mount --pid --ipc --uts --cgroup \
      --fork --kill-child --mount-proc --propagation private "$here/node/init.sh" "$tools/node"
  ) </dev/null >"$node/init.log" 2>&1 &
  disown
  if retry test -e "$node/isolated" && pgrep -P $! >"$node/pid" &&
    enter env -C "$node" "$here/node/$1.sh" >&2; then
    return
  fi
  tail -n 10 "$node"/*.log >&2
  return 1
}

enter() {
  local name variables=("HOME=$node" "TMPDIR=$node/tmp" AWS_EC2_METADATA_DISABLED=true)
  for name in $(compgen -e | grep -xE 'PATH|TERM|CI|TEST_.*|GOFLAGS|GOTOOLCHAIN|CGO_ENABLED'); do
    variables+=("$name=${!name}")
  done
  for name in GOCACHE GOMODCACHE GOPATH; do variables+=("$name=$(go env "$name")"); done
  if [ -e "$node/kubernetes.kind" ]; then
    variables+=({,TEST_}"KUBECONFIG=$node/kubeconfig" "TEST_LOAD_IMAGE=ctr --namespace k8s.io images import")
  else
    variables+=({,TEST_}"DOCKER_HOST=unix://$node/docker.sock" TEST_DOCKER_BUILT_IN=true)
  fi
  # Bash would delay the traps until a command in the foreground has ended.
  (
    join_cgroups
    exec nsenter --target "$(cat "$node/pid")" --net --mount --pid --ipc --uts --cgroup \
      env -i -C "$PWD" "${variables[@]}" "$@"
  ) <&0 &
  wait $!
}

run() {
  if [ -e "$node/kubernetes.kind" ]; then set -- nsenter --net=/run/netns/outside "$@"; fi
  enter "$@"
}

# Ending process 1 ends all others in the namespaces, and with them the mounts and the network.
# Process 1 has no recorded ID while the node starts, so this goes by membership in the cgroup.
remove_cgroup() {
  [ -d "$1" ] || return 0
  xargs -r kill -KILL <"$1/cgroup.procs"
  find "$1" -depth -type d -delete
}

remove() {
  local group
  trap '' HUP INT QUIT TERM
  while read -r group; do retry remove_cgroup "$group"; done <"$node/cgroups"
  rm -rf --one-file-system "$node"
}

# No trap sees SIGKILL, so another process waits for the end of this script.
remove_if_killed() {
  # shellcheck disable=SC2016 # the new shell expands them
  setsid -f sh -c 'tail --pid "$1" -f /dev/null; "$0" down "$2"' "$here/node.sh" $$ "$node" </dev/null &>/dev/null
}

select_node() {
  node=$1
  [[ $node == /var/tmp/malachi-node-?????? && -O $node && -e $node/cgroups ]] && return
  echo "$node is not the directory of a node" >&2
  exit 2
}

[[ $# -ge 2 || $* == check ]] || usage
case $1 in
check) check ;;
kubernetes | docker)
  create "$1"
  remove_if_killed
  start "$1"
  run "${@:2}"
  ;;
up)
  [[ $2 == kubernetes || $2 == docker ]] || usage
  create "$2"
  start "$2"
  trap - EXIT
  echo "$node"
  ;;
run | enter)
  (($# >= 3)) || usage
  select_node "$2"
  if ! grep -qs "${node##*/}" "/proc/$(cat "$node/pid")/cgroup"; then
    echo "the node has ended; remove it with: $0 down $node" >&2
    exit 1
  fi
  "$1" "${@:3}"
  ;;
down)
  select_node "$2"
  remove
  ;;
*) usage ;;
esac
