package main

import (
	"crypto/sha256"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testseed"
)

const (
	checkerPackage = "./e2e/inv/invcheck"
	brokerPackage  = "./cmd/malachi"
)

// mutation is one line: a switch, and the test that must notice it.
type mutation struct{ name, pkg, test string }

func readMutations() ([]mutation, error) {
	b, err := os.ReadFile(mutations)
	if err != nil {
		return nil, err
	}
	var out []mutation
	for n, l := range strings.Split(string(b), "\n") {
		if l = strings.TrimSpace(l); l == "" || strings.HasPrefix(l, "#") {
			continue
		}
		f := strings.Fields(l)
		if len(f) != 3 {
			return nil, fmt.Errorf("%s:%d: want switch, package and test", mutations, n+1)
		}
		out = append(out, mutation{f[0], f[1], f[2]})
	}
	return out, nil
}

// runMutations requires each selected test to pass with its rule, and to fail an assertion without
// it.
func runMutations(dir, only, since string) error {
	all, err := readMutations()
	if err != nil {
		return err
	}
	selected, err := regexp.Compile(only)
	if err != nil {
		return err
	}
	all = slices.DeleteFunc(all, func(m mutation) bool { return !selected.MatchString(m.name) })
	if len(all) == 0 {
		return fmt.Errorf("no mutation matches %q", only)
	}
	with, err := writeOverlay(dir)
	if err != nil {
		return err
	}
	if since != "" {
		if all, err = keepTouched(all, since); err != nil || len(all) == 0 {
			return err
		}
	}
	r := runner{dir: dir, flags: "GOFLAGS=" + strings.TrimSpace(os.Getenv("GOFLAGS")+" -overlay="+with)}
	if err := r.compile(all); err != nil {
		return err
	}
	total := len(all)
	all = slices.DeleteFunc(all, r.isCached)
	cached := total - len(all)
	var mu sync.Mutex
	var bad []string
	var g errgroup.Group
	g.SetLimit(3 * runtime.NumCPU()) // most tests spend their time waiting
	for _, m := range all {
		g.Go(func() error {
			start := time.Now()
			why, err := r.checkMutation(m)
			mu.Lock()
			defer mu.Unlock()
			if why != "" {
				bad = append(bad, m.name+": "+why)
			} else if err == nil {
				fmt.Printf("detected in %3.0fs: %-45s %s %s\n",
					time.Since(start).Seconds(), m.name, m.pkg, m.test)
			}
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return err
	}
	for _, b := range bad {
		fmt.Println(b)
	}
	fmt.Printf("%d passed, %d cached, %d failed\n", len(all)-len(bad), cached, len(bad))
	if len(bad) > 0 {
		return fmt.Errorf("%d of %d mutations went unnoticed", len(bad), len(all))
	}
	return nil
}

// runner runs tests with the switches in.
type runner struct {
	dir   string // for what is built
	flags string // of the go command, for the programs that tests build, too

	builds map[string]string // see hashBuilds
	calls  sync.Map          // of runOnce
}

// compile fills r.builds.
func (r *runner) compile(all []mutation) (err error) {
	byModule := map[string][]string{}
	for _, m := range all {
		module := findModule(m.pkg)
		byModule[module] = append(byModule[module], modulePrefix+strings.TrimPrefix(m.pkg, "./"))
	}
	r.builds = map[string]string{}
	for module, packages := range byModule {
		builds, err := r.hashBuilds(module, append([]string{"-test"}, packages...)...)
		if err != nil {
			return err
		}
		maps.DeleteFunc(builds, func(pkg, _ string) bool { return !strings.HasSuffix(pkg, ".test") })
		maps.Copy(r.builds, builds)
	}
	for _, m := range all {
		if r.builds[m.pkg+".test"] == "" {
			return fmt.Errorf("%s: %s is not the directory of a package with tests", m.name, m.pkg)
		}
	}
	programs, err := r.hashBuilds(".", checkerPackage, brokerPackage)
	if err != nil {
		return err
	}
	maps.Copy(r.builds, programs)
	return os.Setenv(testhost.BuildVariable, r.builds[brokerPackage])
}

// findModule returns the directory of a package's module.
func findModule(pkg string) string {
	dir := filepath.Clean(pkg)
	for ; dir != "."; dir = filepath.Dir(dir) {
		if _, err := os.Stat(filepath.Join(dir, "go.mod")); err == nil {
			break
		}
	}
	return dir
}

// runOnce calls do once for each key, and returns its result to all callers.
func runOnce[T any](r *runner, key string, do func() (T, error)) (T, error) {
	call, _ := r.calls.LoadOrStore(key, sync.OnceValues(do))
	return call.(func() (T, error))()
}

// maxAttempts is how many runs a test gets to detect a mutation, because some faults depend on
// scheduling. Each run has its own fixed seed.
const maxAttempts = 3

// checkMutation returns why the test does not detect m, or "" if it does.
func (r *runner) checkMutation(m mutation) (why string, err error) {
	bin, err := runOnce(r, m.pkg, func() (string, error) {
		bin := filepath.Join(r.dir, strings.ReplaceAll(strings.Trim(m.pkg, "./"), "/", "_")+".test")
		build := exec.Command("go", "test", "-c", "-vet=off", "-ldflags=-s -w", "-o", bin)
		build.Dir, build.Env = m.pkg, append(os.Environ(), r.flags)
		if out, err := build.CombinedOutput(); err != nil {
			return "", fmt.Errorf("build tests of %s: %w\n%s", m.pkg, err, out)
		}
		return bin, nil
	})
	if err != nil {
		return "", err
	}
	inputs, err := runOnce(r, m.pkg+" "+m.test, func() ([]string, error) {
		log := fmt.Sprintf("%s.%x", bin, sha256.Sum256([]byte(m.test)))
		if result := r.runTest(bin, m, "", 0, "-test.testlogfile="+log); !result.passed {
			return nil, fmt.Errorf("%s fails or does not exist with the rule on\n%s", m.test, result.tail())
		}
		return readInputs(log, m.pkg)
	})
	if err != nil {
		return err.Error(), nil
	}
	entry := r.formatEntry(m, inputs)
	why = m.test + " stays green with the rule off"
	for attempt := range maxAttempts {
		switch result := r.runTest(bin, m, m.name, attempt); {
		case result.assertionFailed():
			return "", writeFile(m.entryPath(), []byte(entry))
		case !result.passed:
			why = m.test + " timed out or crashed without a failed assertion\n" + result.tail()
		}
	}
	return why, nil
}

// runTest runs the test of m with one switch on, or with none.
func (r *runner) runTest(bin string, m mutation, name string, attempt int, flags ...string) testResult {
	// Each call of go tool would first check whether the tool is up to date.
	test2json, err := runOnce(r, "test2json", exec.Command("go", "tool", "-n", "test2json").Output)
	if err != nil {
		return testResult{output: "build test2json: " + err.Error()}
	}
	cmd := exec.Command(strings.TrimSpace(string(test2json)), bin,
		"-test.run", "^"+m.test+"$", "-test.timeout", "5m", "-test.v=test2json", "-test.failfast")
	cmd.Args = append(cmd.Args, flags...)
	cmd.Dir = m.pkg
	cmd.Env = append(os.Environ(), r.flags, "MALACHI_MUTATE="+name, "RAPID_SHRINKTIME=1ms", "RAPID_NOFAILFILE=true",
		fmt.Sprintf("%s=%d", testseed.Variable, 1+attempt*1_000_000))
	out, err := cmd.Output()
	result := parseResult(m.test, out)
	result.passed = result.passed && err == nil
	return result
}
