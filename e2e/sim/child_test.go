package sim

import (
	"context"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime/debug"
	"runtime/metrics"
	"syscall"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/sim/world"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testutil/testrace"
)

var showLogs = flag.Bool("sim.logs", false, "print the brokers' logs")

const (
	// scriptVariable passes a script to the process that runs it.
	scriptVariable = "SIMULATION_SCRIPT"
	// childLimit ends a process that spins. It is real time.
	childLimit  = 20 * time.Minute
	childMemory = 6 << 30
)

var (
	violationLine = regexp.MustCompile(`(?m)^\s*VIOLATION (\w+)`)
	digestLine    = regexp.MustCompile(`(?m)^digest .*`)
)

// outcome is the result of a script.
type outcome struct {
	output  string
	failure string // the kind of violation, or ""
	digest  string
	cpu     time.Duration
}

// execute runs a script in a process of its own, so that a panic, a leaked goroutine or a stopped
// clock is a failure like any other. That process gets more environment variables.
func execute(s script, variables ...string) outcome {
	ctx, cancel := context.WithTimeout(context.Background(), childLimit)
	defer cancel()
	scratch, err := os.MkdirTemp("", "sim") // exact runs would choose the same names
	if err != nil {
		return outcome{output: err.Error(), failure: "setup"}
	}
	defer os.RemoveAll(scratch)
	cmd := exec.CommandContext(ctx, os.Args[0], "-test.run=^TestChild$", fmt.Sprint("-sim.logs=", *showLogs))
	cmd.Cancel = func() error { return cmd.Process.Signal(syscall.SIGQUIT) } // which prints the stacks
	cmd.Env = append(os.Environ(), scriptVariable+"="+s.String(), "GOMAXPROCS=1", "GOGC=300", "TMPDIR="+scratch)
	cmd.Env = append(append(cmd.Env, "GOMEMLIMIT=off", s.limits.formatVariable()), variables...)
	if dir := flag.Lookup("test.gocoverdir").Value.String(); dir != "" {
		cmd.Args = append(cmd.Args, "-test.gocoverdir="+scratch)
		defer addCoverage(scratch, dir)
	}
	out, err := cmd.CombinedOutput()
	o := outcome{output: string(out), digest: string(digestLine.Find(out))}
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

// addCoverage moves the counters of a child process to the directory that go test reports on. A
// child must not use that directory itself, because it would read all the others.
func addCoverage(scratch, dir string) {
	files, _ := filepath.Glob(filepath.Join(scratch, "covcounters.*"))
	for _, file := range files {
		if err := os.Rename(file, filepath.Join(dir, filepath.Base(file))); err != nil {
			fmt.Println("the coverage lacks a run:", err)
		}
	}
}

func TestChild(t *testing.T) {
	s, err := parseScript(os.Getenv(scriptVariable))
	if err != nil {
		t.Fatal(err)
	} else if s.brokers == 0 {
		t.Skip("only execute runs this")
	}
	// A loop that never waits stops the simulated clock, and can take all memory of the machine.
	if !testrace.Enabled {
		_ = syscall.Setrlimit(syscall.RLIMIT_DATA, &syscall.Rlimit{Cur: childMemory, Max: childMemory})
	}
	if !world.IsExact() {
		go watchClock()
	}
	if err := world.Run(t, s.seed, func(t *testing.T, w *world.World) {
		defer func() { fmt.Printf("digest of all messages: %016x\n", w.Net.Digest()) }()
		go watchProgress(t.Context(), w, 20+len(s.steps)/2)
		runScript(t, w, s)
	}); err != nil {
		t.Fatal(err)
	}
}

// watchProgress ends the process once its brokers have run for some simulated minutes, as when the
// script waits for something that has no timeout.
func watchProgress(ctx context.Context, w *world.World, minutes int) {
	for digest := w.Net.Digest(); pause.For(ctx, time.Minute) == nil; digest = w.Net.Digest() {
		if digest != w.Net.Digest() {
			minutes--
		}
		if minutes == 0 {
			debug.SetTraceback("all")
			panic("\nVIOLATION hang: the run does not end; look for the stack of runScript")
		}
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
		metrics.Read(samples)
		if samples[0].Value.Uint64() > 0 || samples[1].Value.Uint64() != created {
			idle, created = 0, samples[1].Value.Uint64()
		}
	}
	debug.SetTraceback("all")
	panic("\nVIOLATION clock: the simulated clock has stopped; look for a goroutine that is not durably blocked")
}
