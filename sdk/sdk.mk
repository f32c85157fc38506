# The TypeScript and Python SDKs. These targets need Node.js 26 and Python 3.14, or newer.
TS := sdk/typescript
TS_BIN := "$$REPO_ROOT"/$(TS)/node_modules/.bin
PY_BIN := "$$REPO_ROOT"/.tools/sdk-python/bin
PY_SOURCES := sdk/python examples/python
PY_TEST_SCRIPTS := e2e/schemas cmd/malachi/iceberg/testdata
RUFF := $(PY_BIN)/ruff --config=sdk/python/pyproject.toml
SDK_OUT ?= bin/sdk
# As in tools/release, a development version gets the commit's time, so that later builds upgrade it.
COMMIT_TIME = $(shell TZ=UTC0 git log -1 --no-show-signature --format=%cd --date=format-local:%Y%m%d%H%M%S)
SDK_VERSION ?= $(if $(COMMIT),$(VERSION:-dev=-dev.$(COMMIT_TIME)+$(subst -,.,$(COMMIT))),$(VERSION))

# TypeScript stays below 6.1, here and in the console, because typescript-eslint requires that.
$(TS)/node_modules $(TS)/browser/servers/node_modules: %/node_modules: %/package-lock.json
	cd $* && npm ci --ignore-scripts --no-audit --no-fund --loglevel=error
	@touch $@

.tools/sdk-python: sdk/python/requirements-dev.txt
	python3 -m venv $@ && $@/bin/pip install -q --no-compile -r $< || { rm -rf $@; exit 1; }
	@touch $@

.PHONY: sdk
sdk: sdk-lint sdk-test conformance quickstarts ## Test: lint, test and package the SDKs, then run the conformance suite and the quick starts (chromium, nginx)

# Compiles only after a change, so that concurrent targets do not replace each other's output.
.PHONY: sdk-compile
sdk-compile: $(TS)/dist/index.js
$(TS)/dist/index.js: $(TS)/node_modules $(wildcard $(TS)/*.json $(TS)/src/*.ts gen/ts/malachi/v1/*)
	cd $(TS) && npm run -s build

.PHONY: sdk-packages
sdk-packages: sdk-compile .tools/sdk-python ## Build: build the npm package and the wheel into bin/sdk
	PATH=$(PY_BIN):"$$PATH" sdk/package.sh '$(SDK_VERSION)' '$(SDK_OUT)'

# Checks the npm package with Jest, attw and tsc, as CommonJS projects use it.
.PHONY: sdk-package-check
sdk-package-check: sdk-packages
	$(TS)/packaging/check.sh $(SDK_OUT)/malachilog-client-*.tgz

.PHONY: sdk-fmt
sdk-fmt: $(TS)/node_modules .tools/sdk-python ## Maintain: format the SDKs and their examples
	cd $(TS) && npm run -s format -- --write --log-level warn
	$(RUFF) check -q --no-cache --fix-only $(PY_SOURCES)
	$(RUFF) format -q --no-cache $(PY_SOURCES)

# Lints and type-checks the SDKs, their tests, adapters and examples.
.PHONY: sdk-lint
sdk-lint: sdk-compile .tools/sdk-python
	cd $(TS) && npm run -s format -- --check --log-level warn && $(TS_BIN)/tsc
	$(TS_BIN)/eslint -c $(TS)/eslint.config.js $(TS) examples/typescript
	$(RUFF) check --no-cache $(PY_SOURCES) $(PY_TEST_SCRIPTS)
	$(RUFF) format --no-cache --check $(PY_SOURCES) $(PY_TEST_SCRIPTS)
	$(PY_BIN)/mypy --config-file sdk/python/pyproject.toml --cache-dir .cache/mypy $(PY_SOURCES)

CHAT := examples/typescript/chat
BUNDLE_CHAT := $(TS_BIN)/esbuild --bundle --format=esm --log-level=warning --alias:@malachilog/client=./$(TS)/dist/index.js
bin/chat/main.mjs: $(TS)/dist/index.js $(wildcard $(CHAT)/*)
	$(BUNDLE_CHAT) --minify --loader:.html=copy --outdir=$(@D) $(CHAT)/page.ts $(CHAT)/index.html $(CHAT)/style.css
	$(BUNDLE_CHAT) --platform=node --outfile=$@ $(CHAT)/main.ts

run-chat sdk-test: export MALACHI_BIN ?= $(REPO_ROOT)/bin/malachi

.PHONY: run-chat
run-chat: build bin/chat/main.mjs ## Run: run the example of docs/develop/feeds.md and a temporary broker: a chat on localhost:4080 (node; PORT=4080)
	node bin/chat/main.mjs

# Runs the SDKs' unit tests, simulations and transaction tests, and the browser clients (chromium,
# firefox-esr, nginx).
.PHONY: sdk-test
sdk-test: build sdk-compile bin/chat/main.mjs .tools/sdk-python $(TS)/browser/servers/node_modules
	cd $(TS) && npm test -s && npm run -s test:browser
	cd sdk/python && $(PY_BIN)/pytest -q --durations=3

# Runs all three SDKs against real brokers (chromium, nginx): NAME=Conformance/kill picks some.
.PHONY: conformance
conformance: .tools/gotestsum sdk-packages
	SDK_PACKAGES="$(abspath $(SDK_OUT))" $(GO_TEST) -count=1 -run 'Test$(NAME)' ./e2e/conformance

.PHONY: sdk-compat
sdk-compat: .tools/gotestsum sdk-packages ## Test: run the SDKs against a broker of 0.8.0, and its SDKs against this broker
	SDK_PACKAGES="$(abspath $(SDK_OUT))" $(GO_TEST) -count=1 -run TestRelease ./e2e/conformance -args -release=0af4f454

# Runs the Python SDK under gunicorn, uvicorn, Celery, multiprocessing and OpenTelemetry.
.PHONY: python-apps
python-apps: .tools/gotestsum sdk-packages
	SDK_PACKAGES="$(abspath $(SDK_OUT))" $(GO_TEST) -count=1 -run TestPythonApps ./e2e/conformance -args -python-apps

.PHONY: benchsdk
benchsdk: sdk-packages ## Measure: compare the throughput and the busy handlers of the three SDKs on one broker (RUNS=5, RECORDS=200000, NAME=BusyHandlers)
	SDK_PACKAGES="$(abspath $(SDK_OUT))" go test -count=1 -timeout 30m -v -run 'Test($(or $(NAME),Throughput|BusyHandlers))' ./e2e/conformance \
	  -args -runs=$(or $(RUNS),5) $(if $(RECORDS),-records=$(RECORDS)) -baseline="$(abspath $(BASELINE))"
