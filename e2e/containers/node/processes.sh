# shellcheck shell=bash
# Starts the node's processes, and waits for them.

# Repeats a command until it succeeds, for up to three minutes.
retry() {
  local deadline=$((SECONDS + 180)) output
  until output=$("$@" 2>&1); do
    if ((SECONDS > deadline)); then
      echo "gave up waiting for $*: $output" >&2
      return 1
    fi
    sleep 0.5
  done
}

# Starts a program that logs to the current directory.
daemon() { setsid -f "$@" </dev/null >"$1.log" 2>&1; }

# Outside the namespaces, the daemons would change the host's firewall.
require_isolation() {
  [ -e /run/malachi-node ] && return
  echo "$0 runs only through node.sh" >&2
  exit 2
}
