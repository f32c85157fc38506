package arch

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// The real stages are replaced by ones that fail if $FAIL names them, and lack a prerequisite if
// $SKIP does.
const fakeStages = `
fake() { echo "seed $seed"; need "a tool" test "$name" != "${SKIP:-}"; [[ " ${FAIL:-} " != *" $name "* ]]; }
for stage in $(compgen -A function stage_); do eval "$stage() { fake; }"; done
`

func TestFullCheckReportsEveryFailureAndResumes(t *testing.T) {
	dir := t.TempDir()
	write := func(name, text string) {
		os.MkdirAll(filepath.Dir(filepath.Join(dir, name)), 0o755)
		if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	for name, suffix := range map[string]string{".ci/run": "", ".ci/stages.sh": fakeStages, ".gitignore": ""} {
		text, err := os.ReadFile(filepath.Join("../..", name))
		if err != nil {
			t.Fatal(err)
		}
		write(name, string(text)+suffix)
	}
	if exec.Command("bash", "-c", "true & wait -n").Run() != nil {
		t.Skip(".ci/run needs Bash 4.3")
	}
	seeds := map[string]bool{}
	// run returns the stages that were started, and checks those that are reported as failed.
	run := func(command string, failed ...string) (started []string) {
		t.Helper()
		cmd := exec.Command("bash", "-c", "git init -q && CI= "+command)
		cmd.Dir = dir
		out, err := cmd.CombinedOutput()
		find := func(pattern string) (names []string) {
			for _, m := range regexp.MustCompile(pattern).FindAllStringSubmatch(string(out), -1) {
				names = append(names, m[1])
			}
			return names
		}
		if (err != nil) != (len(failed) > 0) || !slices.Equal(find(`=== FAILED: ([\w-]+)`), failed) {
			t.Fatalf("%s: %v\n%s", command, err, out)
		}
		seeds[find(`seed (\d+)`)[0]] = true
		return find(`=== ([\w-]+): started`)
	}
	if started := run("FAIL=generated bash .ci/run", "generated"); slices.Contains(started, "test") {
		t.Errorf("the gate continued with %v", started)
	}
	clear(seeds)
	all := run("FAIL='generated race' SKIP=long bash .ci/run full", "generated", "race")
	if got := strings.Join(run("bash .ci/run resume"), " "); got != "generated long race" || len(seeds) != 1 {
		t.Errorf("resumed with %q, and the seeds were %v", got, seeds)
	}
	write("untracked.go", "")
	if got := run("bash .ci/run resume"); len(got) != len(all) || !slices.Contains(all, "fuzz") {
		t.Errorf("another tree runs %v of %v", got, all)
	}
}
