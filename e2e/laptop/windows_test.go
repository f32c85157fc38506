package laptop

import "testing"

// The clone has the last commit, without uncommitted changes.
func TestWindowsCloneGivesWorkingModulesAndPackages(t *testing.T) {
	term := openTerminal(t)
	term.run(`git -c core.autocrlf=true -c core.symlinks=false clone -q "$REPO" clone`)
	if converted := term.run(`git -C clone ls-files --eol | awk '$1 == "i/lf" && $2 != "w/lf"'`); converted != "" {
		t.Errorf("these files have other line ends than in the repository:\n%s", converted)
	}
	term.run(`python3 -m venv venv && venv/bin/python -m pip install -q ./clone/sdk/python &&
		venv/bin/python -c 'import malachi, malachi.v1.admin_pb'`)
	term.run(`(cd clone/sdk/typescript && npm ci --ignore-scripts --no-audit && npm run build && npm pack)
		npm install --prefix . --no-audit clone/sdk/typescript/malachilog-client-*.tgz
		node -e 'require("@malachilog/client"); import("@malachilog/client")'`)
}
