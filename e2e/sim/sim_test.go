package sim

import (
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"runtime/debug"
	"runtime/metrics"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/e2e/sim/world"
)

var (
	firstSeed  = flag.Uint64("sim.seed", 1, "the first seed; 0 chooses a new one")
	seeds      = flag.Int("sim.seeds", 0, "the number of consecutive seeds")
	stepCount  = flag.Int("sim.steps", 60, "the steps of each seed")
	scripts    = flag.String("sim.scripts", "testdata/*.sim", "the files of TestScripts")
	shrinkTime = flag.Duration("sim.shrink", 0, "how long to shrink the first failure of each kind")
	showLogs   = flag.Bool("sim.logs", false, "print the brokers' logs")
)

const (
	// scriptVariable passes a script to the process that runs it.
	scriptVariable = "SIMULATION_SCRIPT"
	// minSweepSteps is the size from which a sweep must have done every kind of step.
	minSweepSteps = 3000
)

var (
	stepLine      = regexp.MustCompile(`(?m)^step +\d+ +\S+ +(\S+).*?(: skipped.*)?$`)
	violationLine = regexp.MustCompile(`(?m)^\s*VIOLATION (\w+)`)
)

// outcome is the result of a script.
type outcome struct {
	output  string
	failure string // the kind of violation, or ""
	cpu     time.Duration
}

// execute runs a script in a process of its own, so that a panic, a leaked goroutine or a stopped
// clock is a failure like any other.
func execute(s script) outcome {
	cmd := exec.Command(os.Args[0], "-test.run=^TestChild$", "-test.timeout=10m", fmt.Sprint("-sim.logs=", *showLogs))
	cmd.Env = append(os.Environ(), scriptVariable+"="+s.String(), "GOMAXPROCS=1")
	out, err := cmd.CombinedOutput()
	o := outcome{output: string(out)}
	if cmd.ProcessState != nil {
		o.cpu = cmd.ProcessState.UserTime() + cmd.ProcessState.SystemTime()
	}
	if m := violationLine.FindStringSubmatch(o.output); m != nil {
		o.failure = m[1]
	} else if err != nil {
		o.failure, o.output = "crash", o.output+err.Error()
	}
	return o
}

func TestChild(t *testing.T) {
	s, err := parseScript(os.Getenv(scriptVariable))
	if err == nil && s.brokers == 0 {
		t.Skip("only execute runs this")
	}
	if err == nil {
		go watchClock()
		err = world.Run(t, s.seed, func(t *testing.T, w *world.World) { runScript(t, w, s) })
	}
	if err != nil {
		t.Fatal(err)
	}
}

// watchClock ends the process once nothing in the bubble can run, as when a goroutine waits for a
// mutex whose holder waits for the clock.
func watchClock() {
	samples := []metrics.Sample{
		{Name: "/sched/goroutines/runnable:goroutines"}, {Name: "/sched/goroutines-created:goroutines"},
	}
	for idle, created := 0, uint64(0); idle < 10; idle++ {
		<-time.After(time.Second)
		if metrics.Read(samples); samples[0].Value.Uint64() > 0 || samples[1].Value.Uint64() != created {
			idle, created = 0, samples[1].Value.Uint64()
		}
	}
	debug.SetTraceback("all")
	panic("\nVIOLATION clock: the simulated clock has stopped; look for a goroutine that is not durably blocked")
}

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
			if t.Log("\n" + o.output); o.failure != "" {
				t.Error("the script fails:", o.failure)
				printShrunk(t, s, o)
			}
		})
	}
}

func TestSeeds(t *testing.T) {
	if *seeds == 0 {
		t.Skip("run `make sim-cluster`")
	}
	first := *firstSeed
	if first == 0 {
		first = 1 + rand.Uint64N(1e9)
	}
	var runs errgroup.Group
	var failures sync.Map
	runs.SetLimit(runtime.GOMAXPROCS(0))
	outcomes := make([]outcome, *seeds)
	for i := range outcomes {
		runs.Go(func() error {
			s := generate(first+uint64(i), *stepCount)
			o := execute(s)
			switch outcomes[i] = o; {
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
			if tried[m[1]]++; m[2] == "" {
				done[m[1]]++
			}
		}
	}
	t.Logf("%.1f CPU seconds per run", cpu/float64(len(outcomes)))
	if len(outcomes)**stepCount < minSweepSteps {
		return
	}
	for _, k := range kinds {
		if t.Logf("%-20s %4d of %4d done", k.name(), done[k.name()], tried[k.name()]); done[k.name()] == 0 {
			t.Errorf("no step of the kind %s was done", k.name())
		}
	}
}
