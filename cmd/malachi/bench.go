package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"runtime/pprof"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/bench"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/floor"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/values"
)

type benchFlags struct {
	bench.Config
	rate, dir, cpuProfile string
	output                *flags.Choice
	noFloor               bool
}

func newBench(std terminal.Streams) *cobra.Command {
	var f benchFlags
	cmd := &cobra.Command{
		Use:   "bench",
		Short: "Measure throughput and latency",
		Long: `Produce records, verify them, and report throughput and latency next to the
machine's disk and network baseline (the floor).

Without --server, a temporary broker is started. If a call fails, or a record is
missing, altered, duplicated or out of order, the run is reported as FAILED and
exits with code 8. With access control, the key needs write, read and manage on
'bench-*', and --ops needs the cluster role view.

By default, producers send as fast as acknowledgements allow (closed loop). With
--rate, they follow a fixed schedule (open loop), and latency is measured from
the scheduled time.`,
		Example: "  malachi bench --in-flight 1\n" +
			"  malachi bench --record-bytes 256 --batch 100 --producers 32\n" +
			"  malachi bench --rate 5000/s --topics 100 --consumers 1",
		Args: flags.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return runBench(cmd, f, std) },
	}
	fl := cmd.Flags()
	fl.StringVar(&f.Server, "server", "", "base URL of a running broker (default: start one)")
	fl.StringVar(&f.Ops, "ops", "", "with --server: base URL of the operations port, for broker metrics")
	fl.StringVar(&f.rate, "rate", "", "total records per second, such as 5000 or 5000/s")
	fl.Var(flags.Size(&f.RecordBytes, 1024), "record-bytes", "size of a record's key and value together")
	fl.Var(flags.Count(&f.Batch, 0),
		"batch", "records per request, with one request in flight per producer; 0 lets the SDK batch")
	fl.Var(flags.Count(&f.InFlight, 0),
		"in-flight", "records in flight per producer with SDK batching; 0 uses the SDK's limit")
	fl.Var(flags.Count(&f.Producers, 1), "producers", "number of producers")
	fl.Var(flags.Count(&f.Keys, 16), "keys", "distinct keys per producer")
	fl.Var(flags.Count(&f.Topics, 1), "topics", "number of topics, written round-robin")
	fl.Var(flags.Count(&f.Ranges, 1), "ranges", "ranges per topic: a power of two")
	fl.Var(flags.Count(&f.Consumers, 0), "consumers", "concurrent consumers per topic")
	fl.Var(flags.Duration(&f.Duration, 10*time.Second), "duration", "how long to write")
	fl.Var(flags.Count(&f.Records, 0), "records", "stop after this many records, or at --duration")
	fl.StringVar(&f.Compression,
		"compression", "none", "none, s2 or zstd; values are random bytes with none, words with the others")
	fl.BoolVar(&f.ReadPass, "read-pass", false, "read all records again to measure read throughput")
	fl.BoolVar(&f.noFloor, "no-floor", false, "skip the disk and network baseline")
	fl.StringVar(&f.cpuProfile, "cpu-profile", "", "write the load generator's CPU profile to this file")
	addCommonBenchFlags(cmd, &f)
	cmd.AddCommand(newBenchSuite(std))
	return cmd
}

func addCommonBenchFlags(cmd *cobra.Command, f *benchFlags) {
	cmd.Flags().StringVar(&f.dir, "dir", "", "parent of the temporary data directory (default: $TMPDIR)")
	f.output = flags.Output(cmd, "output format", "table", "json")
}

func newBenchSuite(std terminal.Streams) *cobra.Command {
	var f benchFlags
	var only []string
	cmd := &cobra.Command{
		Use:   "suite",
		Short: "Run the benchmark suite",
		Long: `Measure the project's performance targets, each against a fresh broker. This
takes a few minutes and needs an idle machine. A failed run exits with code 8; a
missed target does not.`,
		Args: flags.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return runBenchSuite(cmd.Context(), f, only, std) },
	}
	addCommonBenchFlags(cmd, &f)
	cmd.Flags().StringSliceVar(&only, "only", nil, "targets to measure: "+strings.Join(bench.Targets(), ", "))
	return cmd
}

// benchReport is the result of a single run or of the suite.
type benchReport interface {
	Table(to io.Writer) error
	OK() bool
}

// printBench prints a report, and returns exit.ErrCheck if the run failed.
func printBench(r benchReport, output string, std terminal.Streams) error {
	var err error
	if output == "json" {
		e := json.NewEncoder(std.Out)
		e.SetIndent("", "  ")
		err = e.Encode(r)
	} else {
		err = r.Table(std.Out)
	}
	if err == nil && !r.OK() {
		err = fmt.Errorf("bench: the run FAILED, so its figures are invalid: %w", exit.ErrCheck)
	}
	return err
}

func runBench(cmd *cobra.Command, f benchFlags, std terminal.Streams) (err error) {
	if f.rate != "" {
		if f.Rate, err = values.Decimal(strings.TrimSuffix(f.rate, "/s")); err != nil || f.Rate == 0 {
			return exit.Usage("--rate %q: want records per second, such as 5000 or 5000/s", f.rate)
		}
	}
	if f.Ops != "" && f.Server == "" {
		return exit.Usage("--ops requires --server")
	}
	if f.Server != "" { // a temporary broker gets no credential
		if err := f.resolveConnection(cmd); err != nil {
			return err
		}
	}
	check := f.Config
	if check.Server == "" {
		check.Server = "http://own"
	}
	if err := check.Validate(); err != nil {
		return exit.AsUsage(err)
	}
	if f.cpuProfile != "" {
		stop, err := startCPUProfile(f.cpuProfile)
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, stop()) }()
	}
	r, err := benchOnce(cmd.Context(), f, std)
	if err != nil {
		return err
	}
	return printBench(r, f.output.Value, std)
}

// resolveConnection applies the command line's TLS settings and credential to a running broker.
func (f *benchFlags) resolveConnection(cmd *cobra.Command) error {
	if _, err := session.ParseServer("--server", f.Server, "http"); err != nil { // a list is not allowed
		return err
	}
	return session.With(cmd, func(s *session.Session) (err error) {
		f.Connection, f.Server = s.Config(), s.Servers()[0]
		if f.Ops != "" {
			scheme, _, _ := strings.Cut(f.Server, "://")
			f.Ops, err = session.ParseServer("--ops", f.Ops, scheme)
		}
		return err
	})
}

// benchOnce starts a broker if needed, measures the baseline while it is idle, and runs the load.
func benchOnce(ctx context.Context, f benchFlags, std terminal.Streams) (_ *bench.Report, err error) {
	dir := f.dir
	if f.Server == "" {
		exe, err := os.Executable()
		if err != nil {
			return nil, err
		}
		n, err := bench.StartNode(ctx, exe, f.dir, bench.Single)
		if err != nil {
			return nil, err
		}
		defer func() { err = errors.Join(err, n.Stop()) }()
		f.Server, f.Ops, dir = n.API, n.Ops, n.Dir()
	} else if dir == "" {
		dir = os.TempDir()
	}
	var low *floor.Floor
	if !f.noFloor {
		fmt.Fprintln(std.Err, "measuring the floor")
		m, err := floor.Measure(ctx, dir, 2*time.Second)
		if err != nil {
			return nil, err
		}
		low = &m
	}
	b, err := bench.New(f.Config)
	if err != nil {
		return nil, err
	}
	fmt.Fprintln(std.Err, "running")
	r, err := b.Run(ctx)
	if r != nil {
		r.Floor = low
	}
	return r, err
}

func startCPUProfile(name string) (stop func() error, err error) {
	out, err := os.Create(name)
	if err != nil {
		return nil, err
	}
	if err := pprof.StartCPUProfile(out); err != nil {
		return nil, errors.Join(err, out.Close())
	}
	return func() error {
		pprof.StopCPUProfile()
		return out.Close()
	}, nil
}

func runBenchSuite(ctx context.Context, f benchFlags, only []string, std terminal.Streams) error {
	known := strings.Join(bench.Targets(), ", ")
	for _, o := range only {
		if !strings.Contains(", "+known+", ", ", "+o+", ") {
			return exit.Usage("--only %q: want some of %s", o, known)
		}
	}
	exe, err := os.Executable()
	if err != nil {
		return err
	}
	s := bench.Suite{Exe: exe, Dir: f.dir, Only: only, Progress: std.Err}
	r, err := s.Run(ctx)
	if err != nil {
		return err
	}
	return printBench(r, f.output.Value, std)
}
