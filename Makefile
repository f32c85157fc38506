# Malachi. `make run` and `make test` do all the set-up they need: the Go toolchain and modules come through the go command.
SHELL := /bin/bash -o pipefail
.DEFAULT_GOAL := help
.DELETE_ON_ERROR:
export GOTOOLCHAIN := go1.27.5
# Builds, tests and tools use the settings of a release, so each dependency is compiled only once.
# A release has no DWARF data; a debugger such as dlv makes its own build.
export GOFLAGS := -buildvcs=false -trimpath -gcflags=all=-dwarf=false
export CGO_ENABLED := 0
# The path of a clone can contain spaces and quotes. Recipes therefore use relative paths, or else
# this variable of the shell in double quotes, and never $(CURDIR).
export REPO_ROOT := $(CURDIR)

VERSION := $(shell cat internal/version/VERSION)
COMMIT := $(shell git describe --always --dirty --abbrev=12 --exclude='*' 2>/dev/null)
LDFLAGS_COMMIT := -X github.com/malachilog/malachi/internal/version.commit=$(COMMIT)
PKGS := ./...
RACE ?=

# In tests, a panic of a background job ends its broker, so that the test fails.
test test-long test-seeded e2e quickstarts modules drill chaos sdk-test conformance console-test: export TEST_MALACHI_EXIT_ON_PANIC := 1

# Tests use fixed seeds: see internal/testutil/testseed.
SEED ?= 0
test test-long test-seeded check e2e modules: export RAPID_SEED = $(patsubst 0,1,$(SEED))

# Go's test cache does not see other programs. Every result depends on GODEBUG, whose unknown
# settings are ignored. Those of tests that run the broker also depend on TEST_MALACHI_BUILD.
WITH_TOOLS = GODEBUG=$${GODEBUG:+$$GODEBUG,}environment=$$(.ci/environment)
WITH_BROKER = TEST_MALACHI_BUILD=$$(go list -export -deps -f '{{.BuildID}}' ./cmd/malachi | git hash-object --stdin)

# A comment of the form "## Group: text" lists a target here. Steps of the checks have none.
.PHONY: help
help:
	@for group in Run Build Test 'Find faults' Measure Maintain; do echo "$$group"; \
	  awk -F ":[^#]*## $$group: " '/^[a-z0-9-]+:/ && NF == 2 { printf "  %-19s %s\n", $$1, $$2 }' $(MAKEFILE_LIST); done

.PHONY: build
build: ## Build: build bin/malachi
	@mkdir -p bin
	go build -trimpath -ldflags "$(LDFLAGS_COMMIT)" -o bin/malachi ./cmd/malachi

ICEBERG := cmd/malachi/iceberg
.PHONY: iceberg
iceberg: ## Build: build bin/malachi-iceberg, which keeps topics as Iceberg tables
	@mkdir -p bin
	go build -C $(ICEBERG) -trimpath -ldflags "$(LDFLAGS_COMMIT)" -o ../../../bin/malachi-iceberg .

.PHONY: iceberg-test
iceberg-test: .tools/gotestsum $(if $(ALL),.tools/minio .tools/iceberg-readers .tools/iceberg-spark .tools/iceberg-catalog) ## Test: test malachi-iceberg; ALL=1 adds MinIO, DuckDB, PyIceberg, Spark and a catalog (python3, Java 25, Maven)
	export $(WITH_TOOLS) $(GC_ENV) && cd $(ICEBERG) && $(GO_TEST) $(if $(ALL),,-short) ./...

.PHONY: run
run: build ## Run: run a broker on this machine: data in ./malachi-data, API and console on 127.0.0.1:4040
	./bin/malachi dev --data malachi-data

S3_SERVER ?= $(or $(shell command -v minio),.tools/versitygw)
.PHONY: run-s3
run-s3: build bin/demo $(filter .tools/%,$(S3_SERVER)) ## Run: run a broker that uploads to a local S3 server (minio if on PATH, else versitygw), data in ./malachi-s3
	./bin/demo s3 -malachi ./bin/malachi -s3-server "$(S3_SERVER)"

.PHONY: stack
stack: build bin/collector .tools/minio ## Run: run three brokers with access control, MinIO, Prometheus and a collector as processes, data in ./malachi-stack; SMOKE=1 tests them and exits
	./deploy/stack.sh

.PHONY: stack-test
stack-test: build bin/collector .tools/minio ## Test: test the stack on free ports, and all dashboards and alerts over OTLP and by scraping
	go test -count=1 -vet=off ./e2e/stack -args -stack
	go test -count=1 -vet=off -timeout 20m -run '^TestDashboards$$' ./e2e/ops -args -programs="$$REPO_ROOT"/bin

MDBOOK ?= .tools/mdbook
.PHONY: docs
docs: $(filter .tools/%,$(MDBOOK)) ## Build: build the manual as a site with search, bin/site/index.html (micromamba, or MDBOOK=/path/to/mdbook)
	rm -rf .cache/site
	go run ./cmd/site .cache/site
	"$(MDBOOK)" build docs 2>&1 | awk '{ print } /WARN/ { failed = 1 } END { exit failed }'
	@echo "Open $$REPO_ROOT/bin/site/index.html in a browser."

.PHONY: dashboards
dashboards: ## Maintain: generate deploy/grafana from deploy/dashboards
	cd deploy && go run ./dashboards

.PHONY: bin/collector
bin/collector:
	@mkdir -p bin
	cd deploy && go build -o ../bin/collector ./collector

.PHONY: burst
burst: build bin/demo ## Run: send a burst to three brokers, and show how its topic splits; PICTURE=docs/burst.svg draws it
	./bin/demo burst -malachi ./bin/malachi -picture '$(PICTURE)'

.PHONY: bin/demo
bin/demo:
	@mkdir -p bin
	go build -o bin/demo ./cmd/demo

# Terraform ignores a pre-release unless a configuration names it exactly, so -dev becomes build
# metadata. The commit count gives each commit its own entry in a lock file.
PROVIDER_VERSION := $(VERSION:-dev=+dev.$(shell git rev-list --count HEAD 2>/dev/null || echo 0))
# Builds the Terraform provider into bin/plugins, for terraform init -plugin-dir.
.PHONY: terraform-provider
terraform-provider:
	rm -rf bin/plugins
	go build -trimpath -ldflags "$(LDFLAGS_COMMIT)" \
	  -o "bin/plugins/registry.terraform.io/malachilog/malachi/$(PROVIDER_VERSION)/$$(go env GOOS)_$$(go env GOARCH)/terraform-provider-malachi_v$(PROVIDER_VERSION)" \
	  ./terraform/provider/cmd/terraform-provider-malachi

.PHONY: terraform-install
terraform-install: terraform-provider ## Build: install the Terraform provider for this user, where a plain terraform init finds it
	bin/plugins/*/*/*/*/*/terraform-provider-malachi_v* install

# gotestsum prints only the output of failed tests. .ci/run sets TEST_REPORTS to find the slowest.
GO_TEST = "$$REPO_ROOT"/.tools/gotestsum --format pkgname --format-hide-empty-pkg --hide-summary skipped \
  $(if $(TEST_REPORTS),--jsonfile "$$(mktemp $(TEST_REPORTS)/XXXXXX)") -- -vet=off -timeout 20m $(TEST_FLAGS)
# On a busy machine, the Java programs of e2e/kafka alone take over ten minutes.
GO_TEST += $(if $(ALL),$(if $(findstring -timeout,$(TEST_FLAGS)),,-timeout 40m))
# Most tests wait for elections and timeouts, so more run at once than there are cores.
PARALLEL := -p 4 -parallel 4
# By default, the race detector maps new shadow memory for each large allocation. The page faults
# that follow cost more than clearing the old memory.
RACE_ENV := CGO_ENABLED=1 GORACE='atexit_sleep_ms=0 clear_shadow_mmap_threshold=67108864'
# Most tests have small heaps, and would spend a quarter of their time collecting garbage.
# internal/testutil/testhost hides these variables from the brokers that tests start.
GC_ENV := GOGC=400 GOMEMLIMIT=3GiB

# A package's tests are end-to-end if they link the broker, or if they start real Raft groups or
# brokers in another way. This prints those packages or, with -v, all others that have tests.
list_e2e = $$(go list -test -f '{{.ImportPath}} {{.Deps}}' ./... | grep -E '^[^ ]+\.test ' | \
  grep $(1) -E '/services/broker[] ]|^[^ ]+/(cmd/demo|services/controlplane(/raft.*|/recovery)?)\.test ' | sed 's/\.test .*//')

.PHONY: test e2e
test: PKGS = $(if $(ALL),./...,$(call list_e2e,-v))
e2e: PKGS = $(call list_e2e)
test: ## Test: run the tests that start no broker; ALL=1 adds the end-to-end and long ones, RACE=1 the race detector, TEST_FLAGS=-count=1 skips the cache
e2e: ## Test: run the tests that start brokers or Raft groups, such as those of the CLI and the simulated cluster; ALL=1 adds the long ones
test e2e: .tools/gotestsum $(if $(ALL),.tools/versitygw .tools/fake-gcs-server)
	$(WITH_TOOLS) $(WITH_BROKER) $(if $(RACE),$(RACE_ENV),$(GC_ENV)) $(GO_TEST) $(PARALLEL) $(if $(RACE),-race -p 2 -timeout 60m) \
	  $(if $(ALL),,-short) $(PKGS)

# Each package has its own command, so that a new long test does not discard the results of others.
# So does each test of e2e/kafka, whose programs are slow. Those run one at a time, and -o lets them
# share one binary. The slowest packages start first.
.PHONY: test-long
test-long: .tools/gotestsum precompile ## Test: run only the tests that make test and make e2e skip or shorten; SINCE=commit selects those that later changes touch, ONLY=./dir one package
	go run ./e2e/inv/invcheck -long -since '$(SINCE)' | $(if $(ONLY),grep -F '$(ONLY) ' |) \
	  awk '{ print !/e2e.(kafka|drill|upgrade)|terraform/, $$0 }' | sort | cut -c 3- | \
	  sed '/^..e2e.kafka /s/|/)$$ -run=^(/g' | \
	  $(WITH_TOOLS) $(WITH_BROKER) $(GC_ENV) xargs -r -L 1 -P 4 sh -c 'status=0; for tests; do \
	    $(GO_TEST) -timeout 40m -parallel 4 $${2:+-timeout 20m -o .cache/tests/} "$$0" "$$tests" || status=1; done; exit $$status'

.PHONY: long-packages
long-packages:
	@go run ./e2e/inv/invcheck -long -since '$(SINCE)' | cut -d ' ' -f 1

.PHONY: test-seeded
test-seeded: .tools/gotestsum ## Find faults: run only the tests that depend on SEED=n
	go run ./e2e/inv/invcheck -seeded | xargs -L 1 -P 2 sh -c '$(GO_TEST) -count=1 "$$@"' sh

MINUTES ?= 30
.PHONY: hunt
hunt: ## Find faults: look for new faults with fresh seeds and fuzzing: MINUTES=30 SEARCHES='cluster properties fuzz scenarios chaos'
	.ci/hunt $(MINUTES) $(SEARCHES)

# Compiles all packages and their tests.
.PHONY: precompile
precompile:
	$(if $(RACE),$(RACE_ENV)) go list $(if $(RACE),-race) -export -test -deps $(PKGS) >/dev/null

.PHONY: check
check: test ## Test: make test, and vet
	go vet ./...

.PHONY: fmt
fmt: .tools/golangci-lint ## Maintain: format the code, and wrap it at 120 columns
	.tools/golangci-lint fmt

.PHONY: lint
lint: .tools/golangci-lint ## Maintain: check format, vet and lint rules
	.tools/golangci-lint run ./...
	cd e2e/bench && ../../.tools/golangci-lint run ./...
	cd $(ICEBERG) && ../../../.tools/golangci-lint run ./...
	.tools/golangci-lint fmt --diff deploy tools/release

# Lints the shell scripts (needs shellcheck).
.PHONY: shellcheck
shellcheck:
	git ls-files '*.sh' .ci | xargs shellcheck

# Lints the GitHub workflow.
.PHONY: actionlint
actionlint: .tools/actionlint
	.tools/actionlint

.PHONY: generate
generate: .tools/protoc-gen-go .tools/protoc-gen-connect-go .tools/protoc-gen-openapiv2 .tools/protoc-gen-py tools/node_modules/.bin/buf ## Maintain: generate gen/ from proto/ and console/
	tools/node_modules/.bin/buf lint
	tools/node_modules/.bin/buf generate
	$(MAKE) console-bundle

# Fails if gen/ does not match its sources.
.PHONY: checkgenerate
checkgenerate: generate
	@git diff --exit-code --stat -- gen proto && test -z "$$(git status --porcelain -- gen)" || { echo "gen/ is stale: run make generate"; exit 1; }

.PHONY: bench
bench: build ## Measure: measure against this machine's limits (minutes): ARGS='--only latency'
	./bin/malachi bench suite $(ARGS)

KEYCLOAK_VERSION := 26.7.3
KEYCLOAK_HOME ?= .tools/keycloak-$(KEYCLOAK_VERSION)
.PHONY: keycloak-test
keycloak-test: $(KEYCLOAK_HOME)/.built ## Test: sign in at a real Keycloak on loopback (Java 25, Maven, npm; minutes)
	KEYCLOAK_HOME="$(abspath $(KEYCLOAK_HOME))" go test -count=1 -timeout 15m -run TestKeycloak ./e2e/oidc

$(KEYCLOAK_HOME)/.built:
	mvn -B -q dependency:copy -Dartifact=org.keycloak:keycloak-quarkus-dist:$(KEYCLOAK_VERSION):tar.gz -DoutputDirectory="$(abspath $(@D))"
	cd $(@D) && tar -xzf *.tar.gz --strip-components=1 && rm *.tar.gz && bin/kc.sh build --db=dev-file
	@touch $@

# Runs examples/ and the quick starts of docs/develop/clients.md (python3, node, npm, chromium).
.PHONY: quickstarts
quickstarts: .tools/gotestsum .tools/grpcurl sdk-packages
	PATH="$$REPO_ROOT/.tools:$$PATH" SDK_PACKAGES="$(abspath $(SDK_OUT))" $(GO_TEST) -count=1 ./e2e/clients

# Reads the files of `malachi export` in its tests. Needs python3.
DUCKDB_VERSION := 2.0.1
.tools/duckdb: .tools/versions/duckdb/$(DUCKDB_VERSION)
	python3 -m venv $@ && $@/bin/pip install -q --only-binary :all: duckdb==$(DUCKDB_VERSION) || { rm -rf $@; exit 1; }
	@touch $@

# No Mac or Windows machine is needed. Vet also compiles the tests.
.PHONY: other-systems
other-systems: .tools/sdk-python ## Test: type-check everything for macOS, and the provider and the SDKs for Windows
	GOOS=darwin GOARCH=arm64 go vet ./...
	GOOS=darwin GOARCH=arm64 go vet -C $(ICEBERG) ./...
	GOOS=windows GOARCH=amd64 go build ./client ./client/tracing ./terraform/provider/...
	for system in darwin win32; do \
	  $(PY_BIN)/mypy --config-file sdk/python/pyproject.toml --cache-dir .cache/mypy-$$system --platform $$system sdk/python/src || exit; done

.PHONY: laptop-test
laptop-test: .tools/tofu ## Test: run the README in zsh, from a source archive in a path with a space, and check a Windows clone (the README's ports; ALL=1 includes make test)
	go test -count=1 -vet=off -timeout 90m -v $(if $(ALL),,-short) ./e2e/laptop -args -laptop

include tools/tools.mk sdk/sdk.mk console/console.mk

# Vets and tests the modules that are not part of the root one.
.PHONY: modules
modules: .tools/gotestsum
	cd e2e/bench && go vet ./... && $(GO_TEST) -count=1 ./...
	cd deploy && go vet ./... && $(GO_TEST) -count=1 ./...
	cd tools && go vet ./release && $(GO_TEST) -count=1 ./release

TARGETS ?= linux/amd64,linux/arm64,darwin/amd64,darwin/arm64,windows/amd64
DIST := dist
.PHONY: release
release: ## Build: archives, packages, images, chart, SDKs and checksums in dist/; refuses licences and known vulnerabilities (TARGETS=linux/amd64 for fewer; MAINTAINER='Name <email>')
	cd tools && go run ./release -targets $(TARGETS) -out "$(abspath $(DIST))"

.PHONY: bin/benchpeers
bin/benchpeers:
	cd e2e/bench && go build -o ../../$@ .

# The tools of the targets and workloads that PLAN names. An empty plan runs all.
PLAN ?=
plan_needs = $(if $(findstring $(1),$(or $(PLAN),$(1))),.tools/$(2))
PEER_TOOLS := $(call plan_needs,nats,nats-server) $(call plan_needs,kafka,kafka) \
  $(foreach workload,lz4 zstd members trickle elastic,$(call plan_needs,$(workload),versitygw))
.PHONY: benchpeers
benchpeers: build bin/benchpeers $(PEER_TOOLS) ## Measure: compare three brokers with Kafka, NATS and a bare quorum loop (Linux, an hour): PLAN='w1,w2:malachi,loop' RUNS=3 ARGS=-h DISK_CAP=150000000
	$(if $(DISK_CAP),e2e/bench/capped-disk.sh $(DISK_CAP)) bin/benchpeers -json bin/benchpeers$(DISK_CAP:%=-%).jsonl \
	  -rounds $(or $(RUNS),3) $(ARGS) $(PLAN)

NAME ?=
.PHONY: drill
drill: build ## Find faults: drills with broker processes, the long ones too (root): NAME=Paused picks some
	LONG_DRILLS=1 go test -count=1 -timeout 30m -v -run 'Test$(NAME)' ./e2e/drill

STEPS ?= 500
.PHONY: sim
sim: ## Find faults: simulate replica sets: many seeds, or SEED=n STEPS=n with its trace
	go test -count=1 -timeout 15m -run '^TestSimulation$$' -v ./storage/replication -args -sim.seed=$(SEED) -sim.steps=$(STEPS)

include e2e/sim/sim.mk e2e/containers/containers.mk

.PHONY: zone-traffic
zone-traffic: build ## Measure: count the bytes on the links between three zones (root, tc)
	CI=true go test -count=1 -v -exec "'$$REPO_ROOT/e2e/drill/isolate.sh'" -run '^TestZoneTraffic$$' ./e2e/drill -args \
	  -broker="$(abspath bin/malachi)" -zone-traffic

DURATION ?= 3m
.PHONY: chaos
chaos: $(if $(BROKER),,build) $(if $(NO_S3),,.tools/versitygw) ## Find faults: random faults on a cluster (root, strace): DURATION=30m SEED=n TOPOLOGY=a,b,c,a,b FAULTS=kill,pause NO_S3=1 BROKER=binary
	CI=true go test -count=1 -timeout 0 -v -exec "'$$REPO_ROOT/e2e/drill/isolate.sh'" -run '^TestChaos$$' ./e2e/drill -args \
	  -broker="$(abspath $(or $(BROKER),bin/malachi))" -chaos.duration=$(DURATION) -chaos.seed=$(SEED) \
	  -chaos.topology=$(TOPOLOGY) -chaos.faults=$(FAULTS) $(if $(NO_S3),-chaos.no-s3)

.PHONY: soak
soak: DURATION = 45m
soak: .tools/minio ## Find faults: run three brokers and MinIO under a mixed load, and fail if their resources or latency grow: DURATION=45m
	go test -count=1 -vet=off -timeout 0 -v -run '^TestSoak$$' ./e2e/soak -args -soak.duration=$(DURATION)

FUZZTIME ?= 10s
.PHONY: fuzz
fuzz: ## Find faults: run every fuzz target for FUZZTIME
	@set -e; git grep -oE '^func Fuzz\w+' -- '*_test.go' | while IFS=': ' read -r file _ name; do \
	  echo "$${file%/*} $$name"; go test -C "$${file%/*}" -vet=off -run='^$$' -fuzz="^$$name\$$" -fuzztime=$(FUZZTIME); done

.PHONY: invariants
invariants: ## Test: list invariants without a test, and check that disabling each safety rule fails its test: NAME=regexp SINCE=commit
	$(WITH_TOOLS) $(GC_ENV) go run ./e2e/inv/invcheck -only '$(NAME)' -since '$(SINCE)'

.PHONY: mutation-patches
mutation-patches: ## Maintain: regenerate every testdata/switches.patch after a rename, move or reformat
	go run ./e2e/inv/invcheck -regenerate
