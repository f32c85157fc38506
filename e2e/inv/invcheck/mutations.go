package main

import (
	"bytes"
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

// runMutations requires each selected test to pass with its rule and to fail without it.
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
	test := func(name string) (bool, []byte) {
		cmd := exec.Command(bin, "-test.run", "^"+m.test+"$", "-test.timeout", "5m", "-test.v", "-test.failfast")
		cmd.Dir = m.pkg
		cmd.Env = append(os.Environ(), r.flags, "MALACHI_MUTATE="+name, "RAPID_SHRINKTIME=1ms", "RAPID_NOFAILFILE=true")
		out, err := cmd.CombinedOutput()
		return err == nil && bytes.Contains(out, []byte("--- PASS: "+m.test)), out
	}
	if red := r.runOnce(m.pkg+" "+m.test, func() error {
		if ok, out := test(""); !ok {
			return fmt.Errorf("%s fails or does not exist with the rule on\n%s", m.test, out[max(0, len(out)-2000):])
		}
		return nil
	}); red != nil {
		return red.Error(), nil
	}
	for range maxAttempts {
		if ok, _ := test(m.name); !ok {
			return "", nil
		}
	}
	return m.test + " stays green with the rule off", nil
}
