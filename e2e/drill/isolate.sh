#!/bin/sh
# Runs a command in its own mount, network and process namespaces. However it
# ends, the kernel then removes its brokers, tracers, mounts and interfaces.
exec unshare --mount --net --pid --fork --kill-child --mount-proc sh -ec '
  mkdir -p /run/netns
  mount -t tmpfs tmpfs /run/netns
  ip link set lo up
  exec "$@"' isolate "$@"
