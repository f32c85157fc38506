package mirror

import (
	"context"
	"fmt"
	"os"
	"runtime/debug"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/metrics"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/services/kafka/source"
	"github.com/malachilog/malachi/services/telemetry"
)

// memoryLimit leaves room below 256 MiB for what the Go runtime does not count.
const memoryLimit = 192 << 20

type runFlags struct {
	sourceFlags
	policy, metrics string
	skips           []string
	rate            uint64
	plan, exitAtEnd bool
	deleteGroups    bool
}

func newRun(std terminal.Streams, network machine.Network) *cobra.Command {
	var f runFlags
	cmd := &cobra.Command{
		Use: "run --from FILE --topics PATTERNS", Short: "Copy topics and group offsets until stopped",
		Long: `Copy topics from a Kafka cluster into mirrors: read-only topics with the same
names and offsets. It follows new topics and partitions, and copies the offsets
of consumer groups. It only reads the source, and keeps no local state, so it
can be restarted at any time.

In a pattern, * matches any text, and a leading ! excludes. Internal topics are
never copied. With --registry, it also copies schemas with their IDs.

With OTEL_EXPORTER_OTLP_ENDPOINT, it sends its metrics to a collector.`,
		Example: "  malachi mirror run --from kafka.properties --topics 'orders*' --dry-run\n" +
			"  malachi mirror run --from kafka.properties --topics 'orders*' --rate 50MB",
		Args: flags.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return f.execute(cmd, std, network) },
	}
	f.addAssessed(cmd)
	fl := cmd.Flags()
	fl.StringVar(&f.policy, "policy", "", policyUsage)
	fl.Var(flags.Rate(&f.rate), "rate", "bytes per second to read from the source (default: no limit)")
	fl.StringVar(&f.metrics, "metrics", "", "`ADDRESS` at which to serve /metrics and /livez")
	fl.BoolVar(&f.plan, "dry-run", false, "show what would be copied, and change nothing")
	fl.BoolVar(&f.exitAtEnd, "exit-at-end", false, "exit when every partition has caught up or stopped")
	fl.StringArrayVar(&f.skips, "skip", nil, skipUsage)
	fl.BoolVar(&f.deleteGroups, "delete-groups", false,
		"delete the group offsets that the source no longer has; for a standby without consumers")
	return cmd
}

// place names a partition.
type place struct {
	topic  string
	number int32
}

func (p place) String() string { return fmt.Sprintf("%s/%d", p.topic, p.number) }

const policyUsage = "`NAME` of the policy of new mirrors"

const skipUsage = "leave out `TOPIC/PARTITION@OFFSET` if it cannot be stored (repeatable)"

func parseSkips(words []string) (map[place][]int64, error) {
	skips := map[place][]int64{}
	for _, word := range words {
		topic, rest, _ := strings.Cut(word, "/")
		c, ok := partition.ParseCursor(rest)
		if !ok || topic == "" {
			return nil, exit.Usage("--skip %q: want TOPIC/PARTITION@OFFSET, such as orders/2@20000", word)
		}
		at := place{topic, c.Number}
		skips[at] = append(skips[at], c.Offset)
	}
	return skips, nil
}

func (f runFlags) execute(cmd *cobra.Command, std terminal.Streams, network machine.Network) error {
	ctx := cmd.Context()
	if f.from == "" || f.topics == "" {
		return exit.Usage("name the source with --from FILE, and its topics with --topics, such as --topics 'orders*'")
	}
	skips, err := parseSkips(f.skips)
	if err != nil {
		return err
	}
	c, err := f.open(cmd, network)
	if err != nil {
		return err
	}
	defer c.close()
	if f.plan {
		return c.showPlan(ctx, std.Out, f)
	}
	// A simulation shares its process with brokers, and brings its own transport.
	if os.Getenv("GOMEMLIMIT") == "" && c.here.Config().HTTPClient == nil {
		defer debug.SetMemoryLimit(debug.SetMemoryLimit(memoryLimit))
	}
	r := newRunner(c, f, skips)
	err = r.run(ctx, network)
	switch {
	case ctx.Err() != nil && f.exitAtEnd:
		return fmt.Errorf("stopped before the end: run the command again to continue: %w", exit.ErrInterrupted)
	case ctx.Err() != nil:
		return nil // a signal is how a copier is meant to end
	case err != nil:
		return err
	}
	// The loops have ended, so no older group offsets or reports can follow the last ones.
	return r.finish(ctx)
}

// run returns nil when ctx ends, or at the end of --exit-at-end. Its goroutines have then ended.
func (r *runner) run(ctx context.Context, network machine.Network) error {
	// This comes first, so that /livez responds while the copier waits for a cluster.
	stopMetrics, err := metrics.Export{
		Instruments: telemetry.ForCopier(r.readMetrics), Address: r.flags.metrics, Network: network, Session: r.here,
		Log: r.log.w, Warn: r.log.warn,
	}.Start(ctx)
	if err != nil {
		return err
	}
	defer stopMetrics()
	ctx, cancel := context.WithCancel(ctx)
	r.jobs, ctx = each.WithContext(ctx)
	defer func() {
		cancel()
		_ = r.jobs.Wait() // no job returns an error, but this raises a job's panic
	}()
	if err := r.begin(ctx); err != nil {
		return err
	}
	for _, loop := range []func(context.Context){
		r.changeLayouts, r.followTopics, r.readLastRecords, r.appendChunks, r.sendReports, r.followGroups,
		r.followSchemas,
	} {
		r.spawn(func() { loop(ctx) })
	}
	if !r.flags.exitAtEnd {
		<-ctx.Done()
	}
	for ctx.Err() == nil && !r.isSettled() {
		await(ctx, nil, 200*time.Millisecond)
	}
	return nil
}

// begin waits for both clusters, and fails if either refuses the copier.
func (r *runner) begin(ctx context.Context) error {
	for {
		_, err := r.listMirrors(ctx, "")
		if err == nil {
			break
		}
		if !isTemporary(err) || ctx.Err() != nil {
			return err
		}
		r.log.warn(ctx, "waiting for the brokers", err)
		await(ctx, nil, retryPause)
	}
	cluster, err := r.describeSource(ctx, nil, 0)
	if err != nil {
		return err
	}
	r.tellUnmatched(cluster, r.selected)
	return nil
}

// isSettled reports whether every selected partition has caught up or stopped.
func (r *runner) isSettled() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	for p := range r.allParts() {
		if !p.machine.IsSettled() {
			return false
		}
	}
	return r.hasAll
}

// finish ends --exit-at-end.
func (r *runner) finish(ctx context.Context) error {
	copied := source.Commits{}
	groupsErr := r.copyGroupsOnce(ctx, copied)
	if groupsErr == nil {
		groupsErr = r.checkGroupsOnce(ctx)
	}
	r.log.warn(ctx, checkpointWarning, r.advanceCheckpoint(ctx, newCheckpoints(), copied))
	var schemasErr error
	if r.schemas != nil && r.sum().topics > 0 {
		schemasErr = r.copySchemasOnce(ctx)
	}
	r.copyStartsOnce(ctx)
	r.report(ctx, true)
	totals := r.sum()
	terminal.Say(r.log.w, "copied %s (%s) of %s", terminal.Count(totals.records, "record"),
		terminal.Size(totals.bytes), terminal.Count(totals.topics, "topic"))
	switch {
	case totals.stopped > 0 || totals.failed > 0:
		return fmt.Errorf("%s stopped and %s skipped: see the messages above: %w",
			terminal.Count(totals.stopped, "partition"), terminal.Count(totals.failed, "topic"), exit.ErrPartly)
	case groupsErr != nil:
		return fmt.Errorf("the records are copied, but not all groups: %w: %w", groupsErr, exit.ErrPartly)
	case schemasErr != nil:
		return fmt.Errorf("the records are copied, but not all schemas: %w: %w", schemasErr, exit.ErrPartly)
	case totals.topics == 0 && len(r.skipped) == 0:
		return fmt.Errorf("no topic of the source matches --topics: %w", exit.ErrNothingHere)
	}
	return nil
}
