package kafka

import (
	"bytes"
	"encoding/json"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

const (
	franzPackage    = "github.com/twmb/franz-go/pkg/kgo"
	franzExceptions = "testdata/franzgo.txt"
)

// verdict is the result of one of franz-go's tests. An expected one has a part of the output.
type verdict struct{ action, output string }

// TestFranzGoIntegrationSuite requires that exactly the listed tests do not pass. It does not run
// in parallel, because they have deadlines.
func TestFranzGoIntegrationSuite(t *testing.T) {
	if testing.Short() {
		t.Skip("runs third-party tests")
	}
	want, got := readFranzExceptions(t), map[string]verdict{}
	var selected []string
	for _, name := range listFranzTests(t) {
		got[name] = verdict{}
		if want[name].action == "omit" {
			got[name] = want[name]
		} else {
			selected = append(selected, name)
		}
	}
	_, seeds := startKillable(t)
	runFranzTests(t, seeds, selected, got)
	counts := map[string]int{}
	for _, name := range slices.Sorted(maps.Keys(got)) {
		g, w := got[name], verdict{action: "pass"}
		if listed, ok := want[name]; ok {
			w = listed
		}
		if g.action != w.action || !strings.Contains(g.output, w.output) {
			t.Errorf("%s: got %q, want %q according to %s:\n%.4000s", name, g.action, w, franzExceptions, g.output)
		}
		counts[g.action]++
		delete(want, name)
	}
	t.Log("tests and subtests:", counts)
	if len(want) > 0 {
		t.Errorf("%s lists tests that did not run: %v", franzExceptions, want)
	}
}

// listFranzTests returns the tests that take their brokers from the environment. The others are
// unit tests of the client, and some of those dial a fixed port, so they must not run.
func listFranzTests(t *testing.T) (names []string) {
	function := regexp.MustCompile(`(?ms)^func (Test\w+)\(.*?^}`)
	usesBrokers := regexp.MustCompile(`newTestClient\(|adm\(\)|tmpTopic|scramSeeds|oauthSeeds`)
	dir := strings.TrimSpace(launch(t, []string{"go", "list", "-f", "{{.Dir}}", franzPackage}).finish(t))
	files, _ := filepath.Glob(filepath.Join(dir, "*_test.go"))
	for _, file := range files {
		source, err := os.ReadFile(file)
		check(t, err)
		for _, f := range function.FindAllSubmatch(source, -1) {
			if usesBrokers.Match(f[0]) {
				names = append(names, string(f[1]))
			}
		}
	}
	return names
}

// runFranzTests adds the verdicts of the tests and their subtests to got.
func runFranzTests(t *testing.T, seeds string, names []string, got map[string]verdict) {
	cmd := exec.CommandContext(t.Context(), "go", "test", "-json", "-vet=off", "-count=1", "-parallel=4",
		"-timeout=5m", "-run=^("+strings.Join(names, "|")+")$", franzPackage)
	// Inherited variables could name other brokers.
	cmd.Env = slices.DeleteFunc(os.Environ(), func(v string) bool { return strings.HasPrefix(v, "KGO_") })
	cmd.Env = append(cmd.Env, "KGO_SEEDS="+seeds, "KGO_TEST_RECORDS=20000", "KGO_LOG_LEVEL=none")
	out, _ := cmd.CombinedOutput() // some tests are expected to fail
	for line := range bytes.Lines(out) {
		var event struct{ Test, Action, Output string }
		if json.Unmarshal(line, &event) != nil || event.Action == "build-output" {
			t.Logf("%s", line)
		} else if event.Test != "" {
			v := got[event.Test]
			v.output += event.Output
			if event.Action != "output" {
				v.action = event.Action
			}
			got[event.Test] = v
		}
	}
}

func readFranzExceptions(t *testing.T) map[string]verdict {
	text, err := os.ReadFile(franzExceptions)
	check(t, err)
	listed := map[string]verdict{}
	entry := regexp.MustCompile(`(?m)^(fail|skip|omit) (\S+) *(.*)$`)
	for paragraph := range strings.SplitSeq(string(text), "\n\n") {
		if !strings.HasPrefix(paragraph, "# ") {
			t.Fatalf("%s gives no reason for %s", franzExceptions, paragraph)
		}
		for _, m := range entry.FindAllStringSubmatch(paragraph, -1) {
			listed[m[2]] = verdict{m[1], m[3]}
		}
	}
	return listed
}
