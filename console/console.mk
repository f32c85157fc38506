# The web console. Its bundle is committed, so only these targets need Node.js.
CONSOLE_BIN := "$$REPO_ROOT"/console/node_modules/.bin

console/node_modules e2e/oidc/node_modules: %/node_modules: %/package-lock.json
	cd $* && npm ci --ignore-scripts --no-audit --no-fund --loglevel=error
	@touch $@

.PHONY: console-bundle
console-bundle: sdk-compile console/node_modules ## Maintain: build the console into gen/console
	cd console && npm run -s build

.PHONY: console-fmt
console-fmt: console/node_modules ## Maintain: format the console
	cd console && npm run -s format -- --write --log-level warn

.PHONY: console-lint
console-lint: sdk-compile console/node_modules e2e/oidc/node_modules ## Maintain: lint and type-check the console, its tests and their OIDC issuer
	cd console && npm run -s format -- --check --log-level warn && $(CONSOLE_BIN)/tsc && $(CONSOLE_BIN)/eslint .
	cd e2e/oidc && npm run -s lint

.PHONY: console-test
console-test: build sdk-compile console/node_modules e2e/oidc/node_modules ## Test: test the console on three brokers (Linux, chromium); SCREENSHOTS=/dir saves each screen
	cd console && $(CONSOLE_BIN)/playwright test
