# The targets of the simulated cluster.

# The simulated cluster repeats exactly with this copy of the toolchain. STOCK=1 does without it.
# Make keeps the directory of an interrupted rule, so the copy gets its name once it is complete.
.tools/exactgo: .tools/versions/exactgo/$(GOTOOLCHAIN) $(wildcard e2e/sim/exactgo/main.go e2e/sim/exactgo/testdata/*)
	rm -rf $@.new $@.old && go run ./e2e/sim/exactgo $@.new
	[ ! -e $@ ] || mv $@ $@.old
	mv $@.new $@ && rm -rf $@.old

EXACT_GO := GOROOT= GOTOOLCHAIN=local "$$REPO_ROOT"/.tools/exactgo/bin/go
SIM_TOOLS := $(if $(STOCK),,.tools/exactgo)
SIM_TEST := $(if $(STOCK),go,$(EXACT_GO)) test -count=1 -vet=off -timeout 0 -v
sim-cluster sim-mutations: STEPS = 60

# The packages that write, replicate, commit, tier, compact or restore. Every run counts their
# statements, because a seed repeats exactly only in the same build.
SIM_COVERED := services/{produce,transactions,tier}/... services/segments/{replica,coordinator,repair}/... \
  storage/{batch,journal,rangelog,segment,producers,replication,compaction,keyindex}/... \
  internal/core/{condition,transaction}/... \
  tiering{,/coldread,/manifest,/page}
SIM_PROFILE := .cache/sim-coverage.out

.PHONY: sim-cluster
sim-cluster: $(SIM_TOOLS) ## Find faults: simulate a whole cluster against its model: SEED=n SEEDS=200 STEPS=n, or SCRIPT=file; LOGS=true STOCK=1
	@mkdir -p .cache
	$(SIM_TEST) -coverpkg="$$(echo $(SIM_COVERED:%=./%) | tr ' ' ,)" -coverprofile=$(SIM_PROFILE) \
	  -run '^Test$(if $(SCRIPT),Scripts,$(if $(SEEDS),(Seeds|.*RepeatsExactly),Seeds))$$' ./e2e/sim -args \
	  -sim.seed=$(SEED) -sim.seeds=$(or $(SEEDS),1) -sim.steps=$(STEPS) -sim.scripts='$(abspath $(SCRIPT))' \
	  -sim.shrink=$(or $(SHRINK),5m) -sim.logs=$(or $(LOGS),false)
	$(if $(SEEDS),awk -f e2e/sim/coverage.awk $(SIM_PROFILE))

SWITCHES ?= e2e/sim/testdata/switches.txt
.PHONY: sim-mutations
sim-mutations: $(SIM_TOOLS) ## Find faults: check that random seeds detect mutation switches (an hour): SEED=n SEEDS=500 SWITCHES=file
	rm -rf .cache/switches && go run ./e2e/inv/invcheck -overlay "$$REPO_ROOT"/.cache/switches
	$(SIM_TEST) -overlay .cache/switches/overlay.json -run '^TestSeedsDetectMutations$$' ./e2e/sim -args \
	  -sim.seed=$(SEED) -sim.seeds=$(or $(SEEDS),500) -sim.steps=$(STEPS) -sim.switches="$(abspath $(SWITCHES))"

.PHONY: sim-scenarios
sim-scenarios: ## Find faults: run the scenarios on simulated clusters: NAME=Linearizable SEED=n SEEDS=20 LOGS=true
	go test -count=1 -vet=off -timeout 0 -run '$(NAME)' -v ./e2e/sim/scenarios -args -sim.seed=$(SEED) \
	  -sim.seeds=$(or $(SEEDS),1) -sim.logs=$(or $(LOGS),false)

.PHONY: scale
scale: ## Find faults: check splits, balance and growth on simulated clusters: NAME=regexp SEED=n SEEDS=3 LARGE=true LOGS=true
	go test -count=1 -vet=off -timeout 0 -run '$(NAME)' -v ./e2e/sim/scale -args -sim.seed=$(patsubst 0,1,$(SEED)) \
	  -sim.seeds=$(or $(SEEDS),3) -sim.large=$(or $(LARGE),false) -sim.logs=$(or $(LOGS),false)

.PHONY: bench-model
bench-model: .tools/exactgo ## Measure: measure a cluster on simulated hardware, in virtual time: ROWS=regexp SET='name=value ...'
	@cd e2e/sim/hardware && $(EXACT_GO) test -vet=off -timeout 0 \
	  -run '^TestTable$$' -args -model.rows='$(or $(value ROWS),.)' -model.set='$(SET)'
