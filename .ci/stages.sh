# shellcheck shell=bash disable=SC2154 # .ci/run sets $logs, $tree, $left_to_full_check and $name
# The stages of .ci/run. Each installs what it needs, so that it can run alone.

# Usage: need WHAT COMMAND...
# Runs a command that provides a prerequisite. If it fails outside CI, WHAT is listed as skipped.
need() {
  local what=$1
  shift
  "$@" >"$logs/$BASHPID.need" 2>&1 && return
  tail -n 20 "$logs/$BASHPID.need"
  echo "a prerequisite of $what is missing: $*"
  [ "${CI:-}" != true ] || exit 1
  skip "$what"
}

skip() { echo "SKIPPED in $name: $1" >>"$logs/skipped"; }

# Usage: package COMMAND PACKAGE
package() {
  command -v "$1" && return
  [ "${CI:-}" = true ] || return 1
  DEBIAN_FRONTEND=noninteractive with_apt apt-get install -yq --no-install-recommends "$2"
}

# Runs one command at a time, in CI with current package lists.
with_apt() (
  flock 9
  if [[ ${CI:-} == true && ! -e $logs/apt-updated ]]; then apt-get update -q && touch "$logs/apt-updated"; fi
  "$@"
) 9>"$logs/apt-lock"

browser() { package chromium chromium && package firefox-esr firefox-esr && package nginx nginx-light; }

fault_tools() { [ "$(id -u)" = 0 ] && package strace strace && package tc iproute2; }

# Debian's JDK is too old, so Java 25 must be installed already.
java_tools() { [ "$(javac --version | grep -oE '[0-9]+' | head -n 1)" -ge 25 ] && package mvn maven; }

# The rolling upgrade tests build earlier releases from the history.
fetch_history() { [ "$(git rev-parse --is-shallow-repository)" = false ] || git fetch -q --unshallow; }

# Trades memory for less garbage collection in the compiler and the linters.
compile() { GOGC=800 GOMEMLIMIT=4GiB "$@"; }

# Uses mostly the CPU time that tests leave, so that their brokers do not miss heartbeats. The
# stage "sim" has a still lower priority, because no other stage waits for it.
in_background() { compile nice -n 10 "$@"; }

# The stages of the merge gate.

# Downloads overlap with the first compilation.
stage_packages() {
  need "the browser tests" browser
  need "the chaos tests" fault_tools
  need "the Kafka client tests" package kcat kcat
  need "the shell script linter" package shellcheck shellcheck
  compile make .tools/gotestsum .tools/sdk-python e2e/oidc/node_modules
}

stage_generated() { compile make checkgenerate; }

stage_build() { compile make precompile build; }

stage_test() {
  need "the Kafka client tests" package kcat kcat
  make test
}

stage_e2e() {
  need "the Kafka client tests" package kcat kcat
  make e2e
}

stage_tables() { make iceberg-test; }

stage_lint() { in_background make lint; }

stage_lint_sdks() { in_background make sdk-lint console-lint; }

stage_lint_scripts() {
  need "the shell script linter" package shellcheck shellcheck
  if command -v shellcheck >/dev/null; then make shellcheck; fi
  in_background make actionlint
}

# The S3 server takes minutes to compile, so the bucket is a directory.
stage_chaos() {
  need "the chaos tests" fault_tools
  fault_tools >/dev/null || return 0
  timeout --foreground 10m make chaos SEED=1 DURATION=1s FAULTS=kill,pause,isolate,rolling-restart NO_S3=1
}

stage_sdks() {
  need "the browser tests" browser
  make sdk-test conformance
}

stage_console() {
  need "the browser tests" browser
  need "the Kafka client tests" package kcat kcat
  if command -v chromium >/dev/null; then make console-test; fi
}

# Prints the commit that the working tree is compared with: where it left $CI_BASE or the main
# branch or, if it does not differ from that, the previous commit.
find_base() {
  local branch base
  for branch in ${CI_BASE:-} origin/main main HEAD HEAD~; do
    base=$(git merge-base HEAD "$branch" 2>/dev/null) || continue
    [ "$(git rev-parse "$base^{tree}")" = "$tree" ] || break
  done
  echo "${base:-HEAD}"
}

# The long tests and the switches that the change touches. The full check runs all of them instead.
stage_touched() {
  local base packages directory
  base=$(find_base)
  echo "comparing with $base"
  [ "$(git rev-parse "$base^{tree}")" != "$tree" ] || skip "everything, because no earlier commit differs"
  need "the Kafka client tests" package kcat kcat
  make invariants SINCE="$base"
  packages=$(make -s long-packages SINCE="$base")
  for directory in $packages; do
    if [[ $directory =~ $left_to_full_check ]]; then
      echo "only the full check runs the long tests of $directory"
      continue
    fi
    test_programs "$directory"
    make test-long SINCE="$base" ONLY="$directory"
  done
}

# Usage: test_programs DIRECTORY...
# Installs the programs that the long tests in the directories mention.
test_programs() {
  local tests=("${@/%//*_test.go}")
  mention() { git grep -qE --untracked "$1" -- "${tests[@]}"; }
  need "the drills" fault_tools
  need "the Kafka client tests" package kcat kcat
  if mention '^package upgrade'; then need "the rolling upgrade tests" fetch_history; fi
  if mention 'objecttest|versitygw'; then bucket_servers; fi
  if mention mkfs; then need "the power-cut drill" package mkfs.xfs xfsprogs; fi
  if mention minio-client; then need "the test of a second region" make .tools/minio-client; fi
  if mention duckdb; then need "the export tests" make .tools/duckdb; fi
  if mention promtool; then need "the alert and dashboard tests" package promtool prometheus; fi
  if mention syslog-ng; then need "the syslog-ng test" package syslog-ng syslog-ng-mod-http; fi
  if mention 'LookPath."terraform'; then need "the Terraform tests" command -v terraform; fi
  if mention '^package risks'; then
    need "the browser tests" browser
    need "the browser tests" make console/node_modules
  fi
  if mention aws-provider; then need "the AWS module tests" make .tools/aws-provider .tools/moto; fi
  if mention '(kafka|schema)-programs|java-worker'; then
    need "the Java program tests" java_tools
    need "the test of the migration guide" package jq jq
  fi
  if mention kafka-programs; then need "the Kafka program tests" make kafka-programs; fi
  if mention java-worker; then need "the Java worker's test" make .tools/java-worker; fi
  if mention schema-programs; then need "the schema program tests" make schema-programs; fi
  if mention pg_isready; then need "the Debezium test" package pg_ctlcluster postgresql; fi
}

bucket_servers() {
  compile make .tools/versitygw .tools/fake-gcs-server
  need "the MinIO tests" make .tools/minio
  need "the Azure tests" make .tools/azurite
}

deployment_programs() {
  need "the Helm chart tests" make .tools/helm .tools/kube
  need "the alert and dashboard tests" package promtool prometheus
  need "the package tests" package systemd-nspawn systemd-container
  need "the .rpm test" package rpm rpm
  need "the needrestart test" package needrestart needrestart
  need "the local stack" package curl curl
  need "the local stack" make .tools/minio
}

iceberg_programs() {
  need "the Iceberg tests" java_tools
  need "the Iceberg tests" make .tools/minio .tools/iceberg-readers .tools/iceberg-spark .tools/iceberg-catalog
}

laptop_programs() {
  package zsh zsh && package curl curl && package prometheus prometheus && command -v terraform && make .tools/tofu
}

# Names everything that is missing. A machine that cannot run the node downloads nothing for it.
container_programs() {
  local pair status=0
  for pair in curl:curl ip:iproute2 kcat:kcat pgrep:procps prometheus:prometheus; do
    package "${pair%:*}" "${pair#*:}" >/dev/null || { echo "the tests need the program ${pair%:*}" && status=1; }
  done
  fetch_history || status=1
  if [[ $EUID == 0 && -d /sys/fs/cgroup/memory ]]; then with_apt make -s container-programs || status=1; fi
  e2e/containers/node.sh check && return $status
}

# The stages that `.ci/run full` adds.

stage_programs() {
  test_programs .
  deployment_programs
  iceberg_programs
  need "the documentation site" make .tools/mdbook
  need "the container tests" container_programs
  need "the README's test" laptop_programs
}

stage_long() {
  test_programs .
  make test-long
}

stage_deployments() {
  deployment_programs
  make modules
  if [ -x .tools/minio ]; then make stack-test; fi
}

stage_iceberg() {
  iceberg_programs
  if grep -qs "^SKIPPED in $name:" "$logs/skipped"; then make iceberg-test; else make iceberg-test ALL=1; fi
}

stage_containers() {
  need "the container tests" container_programs
  if grep -qs "^SKIPPED in $name:" "$logs/skipped"; then return; fi
  compile make container-images
  make --jobs 2 --keep-going --output-sync kubernetes-test compose-test
}

stage_laptop() {
  compile make other-systems
  need "the README's test" laptop_programs
  if grep -qs "^SKIPPED in $name:" "$logs/skipped"; then return; fi
  make laptop-test
}

# The targets that no other stage runs, each as briefly as it allows. Their figures mean nothing
# here.
stage_targets() {
  need "the drills" fault_tools
  need "the Keycloak test" java_tools
  need "the soak" make .tools/minio
  need "the seeded Kafka tests" make .tools/kafka .tools/kafka-java
  if grep -qs "^SKIPPED in $name:" "$logs/skipped"; then return; fi
  make help iceberg check keycloak-test zone-traffic long-packages
  make --dry-run sdk >/dev/null # other stages run its prerequisites
  make test-seeded SEED=1
  make hunt MINUTES=0 SEARCHES=scenarios SEED=1 NAME=KillEachBroker # make passes NAME to sim-scenarios
  make sim SEED=1 STEPS=50
  make scale NAME=Burst SEEDS=1
  grep -m 1 '^[a-z]' e2e/sim/testdata/switches.txt >"$logs/switch"
  make sim-mutations SEED=1 SWITCHES="$logs/switch"
  make drill NAME=PausedBrokerYieldsToClone
  make fuzz FUZZTIME=1x
  make soak DURATION=20s
  make bench ARGS='--only latency'
  make benchpeers PLAN=w1:malachi,loop,nats RUNS=1 ARGS='-duration 1s -warmup 0s -settle 0s'
  make benchsdk NAME=Throughput RUNS=1 RECORDS=1000
  make bench-model ROWS='^gigabyte-writes$'
  make release TARGETS="linux/$(go env GOARCH)" DIST="$logs/dist"
  git clone --quiet . "$logs/clone"
  make -C "$logs/clone" mutation-patches
  # These rewrite files, and must find nothing to change.
  make fmt console-fmt sdk-fmt dashboards
  [ "$(hash_tree)" = "$tree" ] || { git status --short && false; }
}

stage_site() {
  need "the documentation site" make .tools/mdbook
  if [ -x .tools/mdbook ]; then make docs; fi
}

stage_quickstarts() {
  need "the browser tests" browser
  need "the Java worker's test" java_tools
  need "the Java worker's test" make .tools/java-worker
  make quickstarts sdk-package-check python-apps sdk-compat
}

# Each run injects every selected fault once.
stage_chaos_long() {
  need "the chaos tests" fault_tools
  fault_tools >/dev/null || return 0
  timeout --foreground 12m make chaos SEED=1 DURATION=1s
  timeout --foreground 8m make chaos SEED=1 DURATION=1s TOPOLOGY=a,b,c,a,b FAULTS=wipe-zone,throttle-zone
}

# Needs a C compiler. Left out: single-threaded state machines and codecs, and tests that drive
# other programs.
race_packages() {
  local no_races='gen/.*|core/group|storage/(producers|replication)|controlplane/(root|voters)|manifest'
  no_races+='|e2e/(arch|drill|kill|oidc|sim|upgrade)|terraform/.*'
  go list ./... | grep -vE "/($no_races)$" | xargs
}

stage_build_race() { in_background make precompile RACE=1 PKGS="$(race_packages)"; }

stage_race() {
  need "the Kafka client tests" package kcat kcat
  bucket_servers
  make test RACE=1 PKGS="$(race_packages)"
}

# Each failure prints its seed, which `make sim-cluster SEED=n` repeats exactly. Its clock is
# simulated, so it can use the CPU time that other stages leave.
stage_sim() {
  compile nice -n 12 make sim-cluster SCRIPT='e2e/sim/testdata/*.sim' SHRINK=0s
  compile nice -n 12 make sim-cluster SEED=1 SEEDS=200 SHRINK=0s
}

stage_mutations() {
  need "the Kafka client tests" package kcat kcat
  make invariants
}
