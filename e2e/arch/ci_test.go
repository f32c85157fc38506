package arch

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv/testrepo"
)

// The real stages are replaced by ones that fail if $FAIL names them, and lack a prerequisite if
// $SKIP does.
const fakeStages = `
fake() { need "a tool" test "$name" != "${SKIP:-}"; [[ " ${FAIL:-} " != *" $name "* ]]; }
for stage in $(compgen -A function stage_); do eval "$stage() { fake; }"; done
stage_base() { git log -1 --format='base: %s' "$(find_base)"; }
`

func newChecks(t *testing.T) *testrepo.Repo {
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	if exec.Command("bash", "-c", "((BASH_VERSINFO[0] * 100 + BASH_VERSINFO[1] >= 403))").Run() != nil {
		t.Skip(".ci/run needs Bash 4.3")
	}
	return testrepo.New(t, "../..")
}

func newFakeChecks(t *testing.T) *testrepo.Repo {
	r := newChecks(t)
	r.Append(".ci/stages.sh", fakeStages)
	r.Append("e2e/bench/go.mod", "module bench\n")
	return r
}

func findAll(pattern, text string) (names []string) {
	for _, m := range regexp.MustCompile(pattern).FindAllStringSubmatch(text, -1) {
		names = append(names, m[1])
	}
	slices.Sort(names)
	return names
}

func TestFullCheckReportsEveryFailureAndResumes(t *testing.T) {
	r := newFakeChecks(t)
	// run returns the stages that were started, and checks those that are reported as failed.
	run := func(command string, failed ...string) string {
		t.Helper()
		out, err := r.Run(command)
		if (err != nil) != (len(failed) > 0) || !slices.Equal(findAll(`=== FAILED: ([\w-]+)`, out), failed) {
			t.Fatalf("%s: got %v, want the failed stages %q\n%s", command, err, failed, out)
		}
		return strings.Join(findAll(`=== ([\w-]+): started`, out), " ")
	}
	if started := run("FAIL=generated .ci/run", "generated"); strings.Contains(started, "test") {
		t.Errorf("the gate continued with %v", started)
	}
	run(".ci/run")
	all := run("FAIL='generated race sim' SKIP=long .ci/run full", "generated", "race", "sim")
	if got := run(".ci/run resume"); got != "generated long race sim" {
		t.Errorf("resumed with %q", got)
	}
	const haveOwnCaches = "build build-race e2e iceberg laptop long mutations packages programs race site tables " +
		"targets test "
	for file, stages := range map[string]string{
		"docs/page.md":            "",
		"docs/develop/clients.md": "quickstarts",
		"e2e/sim/a_test.go":       "lint sim",
		"rule/rule.go":            "chaos chaos-long console containers deployments lint quickstarts sdks",
		"e2e/drill/testdata/a":    "chaos chaos-long",
		"unknown.txt":             all,
		testrepo.Tool:             all,
	} {
		r.Append(file, "\n")
		want := slices.Compact(slices.Sorted(strings.FieldsSeq(haveOwnCaches + stages)))
		if got := run(".ci/run resume"); got != strings.Join(want, " ") {
			t.Errorf("a change of %s repeats %s, want %s", file, got, want)
		}
	}

	workflow, err := os.ReadFile("../../.github/workflows/ci.yml")
	if err != nil {
		t.Fatal(err)
	}
	jobs := append(findAll(`(?m)^ +- ([\w-]+)$`, string(workflow)), "packages", "programs", "build-race")
	jobs = append(jobs, findAll(`(?m)^  ([\w-]+):\n    if:`, string(workflow))...)
	for stage := range strings.FieldsSeq(all) {
		if !slices.Contains(jobs, stage) {
			t.Errorf("the workflow has no job for %s", stage)
		}
	}
}

func TestGateFindsItsBaseWithoutAnUpstream(t *testing.T) {
	r := newFakeChecks(t)
	const commit = "git add -A && git commit -qm "
	for _, step := range [][2]string{
		{commit + "1", "1"},
		{"touch 2 && " + commit + "2", "1"},
		{"touch 3", "2"},
		{"git checkout -qb topic && " + commit + "3 && touch 4 && " + commit + "4", "2"},
		{"git checkout -q --detach && git branch -D main", "3"},
	} {
		if out, err := r.Run(step[0] + " && .ci/run base"); err != nil || !strings.Contains(out, "base: "+step[1]) {
			t.Fatalf("after %s, want base %s: %v\n%s", step[0], step[1], err, out)
		}
	}
}

func TestGateRunsAllThatItSelects(t *testing.T) {
	r := newChecks(t)
	r.Append("GNUmakefile", "long-packages:\n\techo ./a ./e2e/kafka\ninvariants test-long:\n\t@echo ran $@$(ONLY)\n")
	r.Append(".ci/stages.sh", "need() { :; }\nstage_limited() { left_to_full_check=kafka; stage_touched; }\n")
	for stage, want := range map[string]string{
		"touched": "invariants test-long./a test-long./e2e/kafka",
		"limited": "invariants test-long./a",
	} {
		out, err := r.Run("git commit -qm 1 --allow-empty && .ci/run " + stage)
		if got := strings.Join(findAll(`(?m)^ran (.*)`, out), " "); err != nil || got != want {
			t.Errorf("the stage %s ran %q, want %q: %v\n%s", stage, got, want, err, out)
		}
	}
}

func TestStaleTestResultCannotPass(t *testing.T) {
	r := newFakeChecks(t)
	r.CheckCache("make -o .tools/gotestsum test GO_TEST='go test -vet=off' PKGS=./user", "(cached)")
}

func TestEachKafkaProgramHasItsOwnResult(t *testing.T) {
	r := newChecks(t)
	r.Append("e2e/inv/invcheck/long.go", `package main; import "fmt"
		func init() { fmt.Println("./e2e/kafka -run=^(TestA|TestB|TestC)$") }`)
	r.Append("e2e/kafka/a_test.go", `package kafka; import "testing"; const broken = "TestA"
		func run(t *testing.T) { if t.Name() == broken { t.Fail() } }
		func TestA(t *testing.T) { run(t) }; func TestB(t *testing.T) { run(t) }; func TestC(t *testing.T) { run(t) }`)
	for _, step := range []struct {
		change, failed string
		cached         int
	}{
		{"true", "TestA", 0},
		{"true", "TestA", 2},
		{"sed -i.orig 1s/TestA/TestB/ e2e/kafka/a_test.go", "TestB", 0},
	} {
		out, err := r.Run(step.change + " && make -o .tools/gotestsum test-long ONLY= GO_TEST='go test -vet=off'")
		failed := strings.Join(findAll(`--- FAIL: (\w+)`, out), " ")
		if err == nil || failed != step.failed || strings.Count(out, "(cached)") != step.cached {
			t.Fatalf("want %+v: %v\n%s", step, err, out)
		}
	}
}

func TestHuntKeepsASeedUntilItPasses(t *testing.T) {
	r := newFakeChecks(t)
	// The first seed fails until the fault is fixed.
	r.Append("GNUmakefile", "sim-cluster:\n\techo $(SEED) >>seeds; [ -e fixed ] || [ `head -1 seeds` != $(SEED) ]\n")
	const hunt = ".ci/hunt 0 cluster"
	if out, err := r.Run("! " + hunt + " && ! " + hunt + " && touch fixed && " + hunt); err != nil {
		t.Fatalf("got %v, want no error\n%s", err, out)
	}
}

// The test cache does not see what a child process reads.
func TestChildProcessesHaveDeclaredInputs(t *testing.T) {
	exempt := []string{
		// Their children read no file of the repository that the tests do not also examine.
		"cmd/malachi", "cmd/malachi/internal/export", "cmd/malachi/internal/records", "cmd/malachi/internal/server",
		"cmd/malachi/internal/terminal", "e2e/arch", "e2e/drill", "e2e/sim", "e2e/sim/exactgo", "e2e/upgrade",
		"services/broker", "services/controlplane", "services/ingest", "services/api/rpc", "storage/rangelog",
		"storage/vfs", "terraform/modules", "terraform/provider", "e2e/sim/hardware",
		// They run with -count=1, and .ci/inputs.sh has their inputs.
		"e2e/clients", "e2e/conformance", "e2e/stack", "e2e/containers/compose", "e2e/containers/kubernetes",
		"e2e/laptop",
	}
	for _, p := range load(t) {
		var source strings.Builder
		files, _ := filepath.Glob(filepath.Join(p.Dir, "*_test.go"))
		for _, file := range files {
			text, _ := os.ReadFile(file)
			source.Write(text)
		}
		name, text := strings.TrimPrefix(p.ImportPath, module+"/"), source.String()
		isDeclared := strings.Contains(text, "testhost.DependOn(") || slices.Contains(exempt, name)
		startsProcesses := strings.Contains(text, "exec.Command") || strings.Contains(text, "testguide.Shell")
		if startsProcesses && !isDeclared {
			t.Errorf("%s starts processes: declare what they read with testhost.DependOn, or exempt it here", name)
		}
	}
}
