// Package testrepo creates a tiny repository with the project's checks, to test those checks.
package testrepo

import (
	_ "embed"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/rogpeppe/go-internal/txtar"
)

// Tool is a program on the PATH that git ignores.
const Tool = "bin/terraform"

//go:embed testdata/files.txtar
var files []byte

// Repo is a git repository without commits.
type Repo struct {
	t   *testing.T
	Dir string
}

// New copies the checks from the project at root.
func New(t *testing.T, root string) *Repo {
	r := &Repo{t, t.TempDir()}
	for _, file := range txtar.Parse(files).Files {
		r.Append(file.Name, string(file.Data))
	}
	// Go keeps one list of inputs for each test binary, whatever its directory. Concurrent checks
	// would replace each other's list if their binaries were equal.
	r.Append("user/directory_test.go", fmt.Sprintf("package user; import \"os\"; var _ = os.Getenv(%q)", r.Dir))
	for _, slow := range []string{"dpkg-query", "node", "python3"} {
		r.Append("bin/"+slow, "#!/bin/sh\n")
	}
	for _, pattern := range []string{
		".ci/*", ".gitignore", "Makefile", "tools/tools.mk", "sdk/sdk.mk", "console/console.mk", "e2e/sim/sim.mk",
		"e2e/containers/containers.mk",
		"internal/version/VERSION", "internal/testutil/testhost/*.go", "e2e/inv/mutate/*.go",
	} {
		paths, err := filepath.Glob(filepath.Join(root, pattern))
		r.check(err)
		for _, path := range paths {
			text, err := os.ReadFile(path)
			r.check(err)
			r.Append(strings.TrimPrefix(path, root), string(text))
		}
	}
	_, err := r.Run("git init -qb main && git config user.name test && git config user.email test@example.com")
	r.check(err)
	return r
}

func (r *Repo) check(err error) {
	r.t.Helper()
	if err != nil {
		r.t.Fatal(err)
	}
}

// Append adds text to a file, which it creates if necessary.
func (r *Repo) Append(name, text string) {
	path := filepath.Join(r.Dir, name)
	old, _ := os.ReadFile(path)
	r.check(errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, append(old, text...), 0o755)))
}

// Run runs a shell command in the repository, without the settings of the check that runs the test.
func (r *Repo) Run(command string) (output string, _ error) {
	cmd := exec.CommandContext(r.t.Context(), "bash", "-c",
		"unset CI CI_BASE MAKEFLAGS ALL RACE SINCE TEST_FLAGS; PATH=$PWD/bin:$PATH; "+command)
	cmd.Dir = r.Dir
	out, err := cmd.CombinedOutput()
	return string(out), err
}

// CheckCache breaks each input of the test of package user in turn, and requires command to notice.
// The command's output contains cached if it reuses a result.
func (r *Repo) CheckCache(command, cached string) {
	run := func(change, want string, passes bool) string {
		// Go keeps no result that depends on a file of the last two seconds.
		out, err := r.Run(change + " && touch -t 202001010000 user/testdata/* && " + command)
		if (err == nil) != passes || !strings.Contains(out, want) {
			r.t.Fatalf("after %s, want %q: %v\n%s", change, want, err, out)
		}
		return out
	}
	run("true", "", true)
	run("touch README.md && echo package rule >rule/rule_test.go", cached, true)
	for _, input := range []string{
		"library/library.go", "rule/rule.go", "user/testdata/own", "user/testdata/child", Tool,
	} {
		run("sed -i.orig s/good/bad/ "+input, "wrong words", false)
		run("mv "+input+".orig "+input, cached, true)
	}
	if out := run("mkdir -p .cache/ci && echo 2 >.cache/ci/epoch", "", true); strings.Contains(out, cached) {
		r.t.Errorf("a result has survived its epoch:\n%s", out)
	}
}
