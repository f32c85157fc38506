// Command benchpeers compares three Malachi brokers with Kafka, NATS JetStream, a bare quorum loop
// and other builds of Malachi, on one Linux machine. Run it with -h for its usage.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/malachilog/malachi/e2e/bench/report"
	"github.com/malachilog/malachi/e2e/bench/target"
	"github.com/malachilog/malachi/e2e/bench/workload"
)

const usage = `Usage: benchpeers [FLAGS] [WORKLOADS:TARGETS ...]
       benchpeers -report FILE [-svg FILE]

Runs each workload on its targets, and prints a Markdown report. Without
arguments, it runs all but failover and ranges for about an hour. Example:

  benchpeers -rounds 5 w1,w2:malachi,malachi=HEAD~1,loop w2:kafka@1

Workloads:
  w1        one 1 KiB record at a time
  w2        1 KiB records, 1,000 in flight
  w3        16 producers, each with one batch of 100 records of 1 KiB in flight
  w4        100 B records, 1,000 in flight
  lz4, zstd compressed JSON to 36 partitions, with TLS, three groups, a replay and
            an upload; the Go SDK uses S2 in place of LZ4
  members   the writes of lz4, read by three groups of four members
  trickle   the batches of lz4, one every 6 ms, with three groups
  elastic   the records of lz4 to 32 ranges by their keys, with three groups
  idle      memory and CPU with -topics topics of one record each
  rate      -rate records/s to one topic, with a consumer
  topics    -rate records/s to -topics topics
  failover  the longest write after the leader is killed
  keyed     100 B keyed records to -partitions Kafka partitions, with a consumer group
  ranges    the time until -ranges Kafka partitions take writes after a server is killed

Workloads in which each page follows one key:
  feeds-10, feeds-4k, feeds-10k  CPU per write, with that many pages
  feeds-key                      CPU per write, with 500 pages that follow the same key
  feeds-idle                     memory and CPU of 4,000 idle pages on 256 ranges
  rooms-4k, rooms-idle           feeds-4k and feeds-idle, with 10 keys for each page
  feeds-kill                     CPU for 10,000 pages that resume after a kill

Targets (append @N to run one in only the last N rounds):
  malachi, malachi=FILE, malachi=COMMIT
  malachi-tls         the same, with TLS, mTLS and a user's API key
  malachi-headers     the same, with a traceparent header in each record
  malachi-otlp        like malachi-headers, and exports metrics and 1 trace in 100
  malachi-kafka       the same, through the Kafka listener
  loop                a bare quorum loop with fsync
  kafka, kafka-fsync  without and with flush.messages=1
  nats, nats-fsync    without and with sync_interval: always

Flags:
`

type options struct {
	workload.Config
	rounds                          int
	settle, jvmWarmup               time.Duration
	malachi, tools, bucketDir       string
	jsonFile, reportFile, chartFile string
}

func parseFlags() (o options, _ error) {
	flag.IntVar(&o.rounds, "rounds", 3, "number of rounds")
	flag.DurationVar(&o.Duration, "duration", 15*time.Second, "measured time of a run")
	flag.DurationVar(&o.Warmup, "warmup", 4*time.Second, "load before each measurement")
	flag.DurationVar(&o.jvmWarmup, "jvm-warmup", 2*time.Minute, "load after Kafka starts")
	flag.DurationVar(&o.settle, "settle", 3*time.Second, "longest wait for an idle machine before a run")
	flag.DurationVar(&o.IdleAfter, "idle-after", 15*time.Second, "wait before idle servers are measured")
	flag.IntVar(&o.Topics, "topics", 1000, "number of topics")
	flag.IntVar(&o.Partitions, "partitions", 1000, "number of partitions of a topic")
	flag.IntVar(&o.Ranges, "ranges", 20_000, "number of partitions of all topics")
	flag.IntVar(&o.Rate, "rate", 1000, "records per second")
	flag.Int64Var(&o.TransactionBytes, "transaction", 1<<30, "size of a large transaction in bytes")
	flag.StringVar(&o.malachi, "malachi", "bin/malachi", "binary of the malachi targets")
	flag.StringVar(&o.tools, "tools", ".tools", "directory with nats-server, kafka and versitygw")
	flag.StringVar(&o.Dir, "dir", os.TempDir(), "directory on the disk to measure")
	flag.StringVar(&o.bucketDir, "bucket-dir", "/dev/shm", "directory for the bucket, not on that disk")
	flag.StringVar(&o.jsonFile, "json", "", "append a JSON line per run to this file")
	flag.StringVar(&o.reportFile, "report", "", "run nothing, and report on this file of JSON lines")
	flag.StringVar(&o.chartFile, "svg", "", "write a chart to this file")
	flag.Usage = func() {
		fmt.Fprint(os.Stderr, usage)
		flag.PrintDefaults()
	}
	flag.Parse()
	for name, positive := range map[string]bool{
		"rounds": o.rounds > 0, "duration": o.Duration > 0, "topics": o.Topics > 0, "rate": o.Rate > 0,
		"transaction": o.TransactionBytes > 0, "partitions": o.Partitions > 0, "ranges": o.Ranges > 0,
	} {
		if !positive {
			return o, fmt.Errorf("-%s %s: use a positive value", name, flag.Lookup(name).Value)
		}
	}
	return o, nil
}

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, "benchpeers:", err)
		os.Exit(1)
	}
}

func run() error {
	if len(os.Args) > 1 && os.Args[1] == target.LoopCommand {
		return target.ServeLoop(os.Args[2:])
	}
	o, err := parseFlags()
	if err != nil {
		return err
	}
	var results report.Results
	if o.reportFile != "" {
		results, err = readResults(o.reportFile)
	} else {
		results, err = runPlan(o, flag.Args())
	}
	if len(results) == 0 {
		return err
	}
	fmt.Print(results.Markdown())
	if o.chartFile == "" {
		return err
	}
	chart, chartErr := results.Chart()
	if chartErr == nil {
		chartErr = os.WriteFile(o.chartFile, []byte(chart), 0o644)
	}
	return errors.Join(err, chartErr)
}

func readResults(path string) (report.Results, error) {
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer func() { _ = f.Close() }()
	results, err := report.Read(f)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	return results, nil
}

// runPlan continues after a failed run. With an error, it also returns the runs so far.
func runPlan(o options, plan []string) (results report.Results, err error) {
	if len(plan) == 0 {
		plan = strings.Fields(defaultPlan)
	}
	steps, err := parsePlan(plan, o.rounds)
	if err != nil {
		return nil, err
	}
	lines := json.NewEncoder(io.Discard)
	if o.jsonFile != "" {
		f, openErr := os.OpenFile(o.jsonFile, os.O_CREATE|os.O_APPEND|os.O_WRONLY, 0o644)
		if openErr != nil {
			return nil, openErr
		}
		defer func() { err = errors.Join(err, f.Close()) }()
		lines = json.NewEncoder(f)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM, syscall.SIGHUP)
	defer stop()
	r, err := newRunner(ctx, o, steps)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, r.close()) }()
	started, failed := time.Now(), 0
	for i, s := range steps {
		m, err := r.run(ctx, s)
		if ctx.Err() != nil {
			return results, context.Cause(ctx)
		}
		result := report.Run{
			Started: started.UTC().Format(time.RFC3339), Round: s.round,
			Workload: s.workload.Name, Target: s.system.name(), Metrics: m,
		}
		if err != nil {
			result.Error = err.Error()
			failed++
		}
		elapsed := time.Since(started).Round(time.Second)
		fmt.Fprintf(os.Stderr, "[%d/%d, %s] round %d %s %s: %s%s\n",
			i+1, len(steps), elapsed, s.round, result.Workload, result.Target, showMetrics(m), result.Error)
		results = append(results, result)
		if err := lines.Encode(result); err != nil {
			return results, err
		}
	}
	if failed > 0 {
		return results, fmt.Errorf("%d of %d runs failed", failed, len(steps))
	}
	return results, nil
}

// showMetrics formats the main figures for a progress line.
func showMetrics(m report.Metrics) string {
	var shown []string
	for _, name := range []string{
		report.Megabytes, report.P50, report.P99, report.Amplification, report.ServerCores, report.OtherCores,
		report.JITCores, report.ResidentMB, report.PauseSeconds,
		report.CPUPerWrite, report.CPUPerWideWrite, report.KiBPerFeed, report.FeedCores, report.CPUPerPage,
		report.CPUPerGB, report.ReplayCPUPerGB, report.UploadCPUPerGB, report.StoredShare,
	} {
		if v, found := m[name]; found {
			shown = append(shown, fmt.Sprintf("%s=%.4g", name, v))
		}
	}
	return strings.Join(shown, " ")
}
