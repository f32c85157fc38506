package sim

import (
	"flag"
	"fmt"
	"maps"
	"os"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"

	"golang.org/x/sync/errgroup"
)

var switchFile = flag.String("sim.switches", "", "a list of mutation switches that seeds must detect")

var switchLine = regexp.MustCompile(`(?m)^[^#\s]+`)

// TestSeedsDetectMutations shows that the simulation can fail. It needs a build with the switches.
func TestSeedsDetectMutations(t *testing.T) {
	if *switchFile == "" {
		t.Skip("run `make sim-mutations`")
	}
	text, err := os.ReadFile(*switchFile)
	if err != nil {
		t.Fatal(err)
	}
	var mu sync.Mutex
	undetected := map[string]bool{}
	for _, name := range switchLine.FindAllString(string(text), -1) {
		undetected[name] = true
	}
	var runs errgroup.Group
	runs.SetLimit(runtime.GOMAXPROCS(0))
	for i, first := 0, chooseFirstSeed(); i < *seeds; i++ {
		runs.Go(func() error {
			mu.Lock()
			names := slices.Sorted(maps.Keys(undetected))
			mu.Unlock()
			s := generate(first+uint64(i), *stepCount)
			failures, err := findDetected(names, func(off []string) string {
				return execute(s, "MALACHI_MUTATE="+strings.Join(off, ",")).failure
			})
			if err != nil {
				t.Errorf("seed %d: %v", s.seed, err)
			}
			mu.Lock()
			defer mu.Unlock()
			for name, failure := range failures {
				if undetected[name] {
					t.Logf("run %3d (seed %d) detects %-42s %s", i+1, s.seed, name, failure)
				}
				delete(undetected, name)
			}
			return nil
		})
	}
	runs.Wait()
	for _, name := range slices.Sorted(maps.Keys(undetected)) {
		t.Errorf("%d seeds do not detect %s", *seeds, name)
	}
}

// findDetected returns the kind of failure for the switches that make a run fail on their own. It
// starts with all of them, and divides a failing set, so a seed that detects none costs one run.
func findDetected(names []string, run func(off []string) (failure string)) (map[string]string, error) {
	detected := map[string]string{}
	unchanged := sync.OnceValue(func() string { return run(nil) })
	for sets := [][]string{names}; len(sets) > 0 && len(names) > 0; sets = sets[1:] {
		switch set, failure := sets[0], run(sets[0]); {
		case failure == "":
		case unchanged() != "":
			return nil, fmt.Errorf("it fails without any switch: %s", unchanged())
		case len(set) == 1:
			detected[set[0]] = failure
		default:
			sets = append(sets, set[:len(set)/2], set[len(set)/2:])
		}
	}
	return detected, nil
}

func TestOnlyASwitchThatFailsAloneIsDetected(t *testing.T) {
	names := []string{"a", "b", "c", "d", "e"}
	got, err := findDetected(names, func(off []string) string {
		if slices.Contains(off, "d") || (slices.Contains(off, "a") && slices.Contains(off, "b")) {
			return "lost"
		}
		return ""
	})
	if err != nil || !maps.Equal(got, map[string]string{"d": "lost"}) {
		t.Errorf("got %v, %v", got, err)
	}
	if got, err := findDetected(names, func([]string) string { return "lost" }); err == nil {
		t.Errorf("a run that always fails detects %v", got)
	}
}
