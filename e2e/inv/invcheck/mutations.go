package main

import (
	"fmt"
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
	"golang.org/x/sync/singleflight"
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
func runMutations(dir, only string) error {
	all, err := readMutations()
	if err != nil {
		return err
	}
	selected, err := regexp.Compile(only)
	if err != nil {
		return err
	}
	all = slices.DeleteFunc(all, func(m mutation) bool { return !selected.MatchString(m.name) })
	with, err := writeOverlay(dir)
	if err != nil {
		return err
	}
	r := runner{dir: dir, flags: "GOFLAGS=" + strings.TrimSpace(os.Getenv("GOFLAGS")+" -overlay="+with)}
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
				fmt.Printf("detected in %3.0fs: %-45s %s %s\n", time.Since(start).Seconds(), m.name, m.pkg, m.test)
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
	fmt.Printf("%d passed, %d failed\n", len(all)-len(bad), len(bad))
	if len(bad) > 0 || len(all) == 0 {
		return fmt.Errorf("%d of %d mutations went unnoticed", len(bad), len(all))
	}
	return nil
}

// runner runs tests with the switches in.
type runner struct {
	dir   string // for what is built
	flags string // of the go command, for the programs that tests build, too

	once singleflight.Group
	done sync.Map // packages that are built, and tests that are green with all rules on
}

// runOnce calls do until it has succeeded once for key. Concurrent callers share a call.
func (r *runner) runOnce(key string, do func() error) error {
	if _, ok := r.done.Load(key); ok {
		return nil
	}
	_, err, _ := r.once.Do(key, func() (any, error) {
		if _, ok := r.done.Load(key); ok {
			return nil, nil
		}
		err := do()
		if err == nil {
			r.done.Store(key, true)
		}
		return nil, err
	})
	return err
}

// maxAttempts is how many runs a test gets to detect a mutation, because some faults depend on
// scheduling.
const maxAttempts = 3

// checkMutation returns why the test does not detect m, or "" if it does.
func (r *runner) checkMutation(m mutation) (why string, err error) {
	bin := filepath.Join(r.dir, strings.ReplaceAll(strings.Trim(m.pkg, "./"), "/", "_")+".test")
	err = r.runOnce(m.pkg, func() error {
		build := exec.Command("go", "test", "-c", "-vet=off", "-ldflags=-s -w", "-o", bin, m.pkg)
		build.Env = append(os.Environ(), r.flags)
		if out, err := build.CombinedOutput(); err != nil {
			return fmt.Errorf("build tests of %s: %w\n%s", m.pkg, err, out)
		}
		return nil
	})
	if err != nil {
		return "", err
	}
	if err := r.runOnce(m.pkg+" "+m.test, func() error {
		if result := r.runTest(bin, m, ""); !result.passed {
			return fmt.Errorf("%s fails or does not exist with the rule on\n%s", m.test, result.tail())
		}
		return nil
	}); err != nil {
		return err.Error(), nil
	}
	why = m.test + " stays green with the rule off"
	for range maxAttempts {
		switch result := r.runTest(bin, m, m.name); {
		case result.assertionFailed():
			return "", nil
		case !result.passed:
			why = m.test + " timed out or crashed without a failed assertion\n" + result.tail()
		}
	}
	return why, nil
}

// runTest runs the test of m with one switch on, or with none.
func (r *runner) runTest(bin string, m mutation, name string) testResult {
	cmd := exec.Command("go", "tool", "test2json", bin,
		"-test.run", "^"+m.test+"$", "-test.timeout", "5m", "-test.v=test2json", "-test.failfast")
	cmd.Dir = m.pkg
	cmd.Env = append(os.Environ(), r.flags, "MALACHI_MUTATE="+name, "RAPID_SHRINKTIME=1ms", "RAPID_NOFAILFILE=true")
	out, err := cmd.Output()
	result := parseResult(m.test, out)
	result.passed = result.passed && err == nil
	return result
}
