package sim

import (
	"flag"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/e2e/sim/world"
)

var (
	firstSeed  = flag.Uint64("sim.seed", 1, "the first seed; 0 chooses a new one")
	seeds      = flag.Int("sim.seeds", 3, "the number of consecutive seeds")
	stepCount  = flag.Int("sim.steps", 60, "the steps of each seed")
	scripts    = flag.String("sim.scripts", "testdata/*.sim", "the files of TestScripts")
	shrinkTime = flag.Duration("sim.shrink", 0, "how long to shrink the first failure of each kind")
)

// minSweepSteps is the size from which a sweep must have done every kind of step.
const minSweepSteps = 3000

// exactKinds are skipped on the normal toolchain.
var exactKinds = []string{"slow-disk", "hang-disks", "hold", "count-copies", "overtake"}

var stepLine = regexp.MustCompile(`(?m)^step +\d+ +\S+ +(\S+).*?(: skipped.*)?$`)

func TestScripts(t *testing.T) {
	paths, _ := filepath.Glob(*scripts)
	if len(paths) == 0 {
		t.Fatal("no file matches", *scripts)
	}
	for _, path := range paths {
		t.Run(strings.TrimSuffix(filepath.Base(path), ".sim"), func(t *testing.T) {
			text, err := os.ReadFile(path)
			if err != nil {
				t.Fatal(err)
			}
			s, err := parseScript(string(text))
			if err != nil {
				t.Fatal(err)
			}
			o := execute(s)
			t.Log("\n" + o.output)
			if o.failure != "" {
				t.Error("the script fails:", o.failure)
				printShrunk(t, s, o)
			}
		})
	}
}

func chooseFirstSeed() uint64 {
	if *firstSeed != 0 {
		return *firstSeed
	}
	return 1 + uint64(time.Now().UnixMicro())%1e9 // the exact toolchain has no random numbers
}

func TestSeeds(t *testing.T) {
	first := chooseFirstSeed()
	var runs errgroup.Group
	var failures sync.Map
	runs.SetLimit(runtime.GOMAXPROCS(0))
	outcomes := make([]outcome, *seeds)
	for i := range outcomes {
		runs.Go(func() error {
			s := generate(first+uint64(i), *stepCount)
			o := execute(s)
			outcomes[i] = o
			switch {
			case o.failure != "":
				t.Errorf("seed %d fails; repeat it with `make sim-cluster SEED=%[1]d`\n%s", s.seed, o.output)
				if _, known := failures.LoadOrStore(o.failure, true); !known {
					printShrunk(t, s, o)
				}
			case len(outcomes) == 1:
				t.Logf("seed %d\n%s", s.seed, o.output)
			default:
				t.Logf("seed %d passes in %.1f CPU seconds", s.seed, o.cpu.Seconds())
			}
			return nil
		})
	}
	runs.Wait()
	summarize(t, outcomes)
}

func printShrunk(t *testing.T, s script, o outcome) {
	if *shrinkTime == 0 {
		return
	}
	began := time.Now()
	s.steps = s.steps[:min(len(s.steps), len(stepLine.FindAllString(o.output, -1)))]
	s = shrink(s, func(s script) bool { return time.Since(began) < *shrinkTime && execute(s).failure == o.failure })
	t.Logf("shrunk in %.0f s; save it in e2e/sim/testdata/NAME.sim:\n%s", time.Since(began).Seconds(), s)
}

// summarize fails a sweep in which a kind of step has tested nothing.
func summarize(t *testing.T, outcomes []outcome) {
	tried, done, cpu := map[string]int{}, map[string]int{}, 0.0
	for _, o := range outcomes {
		cpu += o.cpu.Seconds()
		for _, m := range stepLine.FindAllStringSubmatch(o.output, -1) {
			tried[m[1]]++
			if m[2] == "" {
				done[m[1]]++
			}
		}
	}
	t.Logf("%.1f CPU seconds per run", cpu/float64(len(outcomes)))
	if len(outcomes)**stepCount < minSweepSteps {
		return
	}
	for name := range operations {
		holds := func(o outcome) bool { return strings.Contains(o.output, "(held "+name+" on ") }
		if world.IsExact() && !slices.ContainsFunc(outcomes, holds) {
			t.Errorf("no step has held the operation %s", name)
		}
	}
	for _, k := range kinds {
		t.Logf("%-20s %4d of %4d done", k.name(), done[k.name()], tried[k.name()])
		if done[k.name()] == 0 && (world.IsExact() || !slices.Contains(exactKinds, k.name())) {
			t.Errorf("no step of the kind %s was done", k.name())
		}
	}
}
