package mirror

import (
	"context"
	"fmt"
	"maps"
	"os"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/terminal"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/kafka/source"
	"github.com/malachilog/malachi/services/machine"
	"github.com/malachilog/malachi/storage/mirror"
	"github.com/malachilog/malachi/storage/mirror/copier"
	"github.com/malachilog/malachi/storage/partition"
)

const (
	// interval is the time between two looks at topics, groups and reports.
	interval = 5 * time.Second
	// memoryLimit leaves room below 256 MiB for what the Go runtime does not count.
	memoryLimit = 192 << 20
)

type runFlags struct {
	sourceFlags
	topics, policy, metrics, acceptGap string
	skips                              []string
	rate                               uint64
	plan, exitAtEnd, reuseOffsets      bool
}

func newRun(std terminal.Streams, network machine.Network) *cobra.Command {
	var f runFlags
	cmd := &cobra.Command{
		Use: "run --from FILE --topics PATTERNS", Short: "Copy topics and group offsets until stopped",
		Long: `Copy topics from a Kafka cluster into mirrors: read-only topics with the same
names and offsets. It follows new topics and partitions, and copies the offsets
of consumer groups. It only reads the source, and keeps no local state, so it
can be restarted at any time.

In a pattern, * matches any text. Internal topics are never copied.`,
		Example: "  malachi mirror run --from kafka.properties --topics 'orders*' --plan\n" +
			"  malachi mirror run --from kafka.properties --topics 'orders*' --rate 50MB",
		Args: flags.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return f.execute(cmd, std, network) },
	}
	f.add(cmd)
	fl := cmd.Flags()
	fl.StringVar(&f.topics, "topics", "", "comma-separated `PATTERNS` of the topics to copy")
	fl.StringVar(&f.policy, "policy", "", "`NAME` of the policy of new mirrors")
	fl.Var(flags.Rate(&f.rate), "rate", "bytes per second to read from the source (default: no limit)")
	fl.StringVar(&f.metrics, "metrics", "", "`ADDRESS` at which to serve /metrics and /livez")
	fl.BoolVar(&f.plan, "plan", false, "show what would be copied, and change nothing")
	fl.BoolVar(&f.exitAtEnd, "exit-at-end", false, "exit when every partition has caught up or stopped")
	fl.StringVar(&f.acceptGap, "accept-gap", "",
		"`PATTERNS` of topics that continue without the records or tombstones that are missing at startup")
	fl.StringArrayVar(&f.skips, "skip", nil, "leave out `TOPIC/PARTITION@OFFSET` if it cannot be stored (repeatable)")
	fl.BoolVar(&f.reuseOffsets, "reuse-offsets", false, "at startup, create mirrors under the names of deleted topics")
	return cmd
}

// place names a partition.
type place struct {
	topic  string
	number int32
}

func (p place) String() string { return fmt.Sprintf("%s/%d", p.topic, p.number) }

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
	ctx, selected := cmd.Context(), parsePatterns(f.topics)
	if f.from == "" || len(selected) == 0 {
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
		return c.showPlan(ctx, std.Out, selected)
	}
	// A simulation shares its process with brokers, and brings its own transport.
	if os.Getenv("GOMEMLIMIT") == "" && c.here.Config().HTTPClient == nil {
		defer debug.SetMemoryLimit(debug.SetMemoryLimit(memoryLimit))
	}
	r := &runner{
		clusters: c, flags: f, selected: selected, skips: skips, refresh: make(chan struct{}, 1),
		changed: make(chan struct{}), topics: map[string]*topic{}, skipped: map[string]bool{},
		leaders: map[int32]bool{}, seen: map[string]bool{},
	}
	err = r.run(ctx, network)
	if ctx.Err() != nil && !f.exitAtEnd {
		return nil // a signal is how a copier is meant to end
	}
	if ctx.Err() != nil {
		terminal.Say(std.Err, "malachi: stopped before the end: run the command again to continue")
		return nil
	}
	return err
}

// runner is a running copier.
type runner struct {
	*clusters
	flags    runFlags
	selected patterns
	skips    map[place][]int64
	loops    each.Group
	refresh  chan struct{} // asks for the source's metadata

	// Only the loop that follows topics uses these.
	initial    map[string]bool // the source's topics at startup
	seen       map[string]bool // the names that have had a mirror
	leaders    map[int32]bool  // those with a fetch loop
	settingsAt time.Time

	mu          sync.Mutex    // guards the rest, with all topics and partitions
	changed     chan struct{} // closed by update
	topics      map[string]*topic
	skipped     map[string]bool // the topics that are not copied, and whether that is a failure
	hasAll      bool            // every selected topic is in topics or skipped
	fetchers    int
	queue       []*chunk // fetched, and not being appended
	queuedBytes int      // including those being appended
	calls       int      // of CopyBatches
	retries     int      // those calls that have partitions with failed appends
	turn        uint64
	readAfter   time.Time // for --rate
	records     uint64
	bytes       uint64
}

// topic is a mirror that is being copied.
type topic struct {
	name, uid  string
	origin     *v1.TopicMirror
	partitions []*part
	settings   source.Configs
	hasSource  bool // the source has the same topic
	isDropped  bool
}

// part is a partition that is being copied.
type part struct {
	place
	owner   *topic
	machine *copier.Machine
	at      source.Partition

	isReading   bool
	isAppending bool
	notBefore   time.Time // of the next read
	served      uint64    // the turn of its last progress
	failures    int       // of appends in a row
	start       int64     // the mirror's log start
	reported    mirror.Report
	reportedAt  time.Time
}

// update changes the shared state, and wakes the loops. change must do no I/O.
func (r *runner) update(change func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	change()
	close(r.changed)
	r.changed = make(chan struct{})
}

// view is update for a function that gives the other loops no work. It returns a channel that the
// next update closes.
func (r *runner) view(read func()) <-chan struct{} {
	r.mu.Lock()
	defer r.mu.Unlock()
	read()
	return r.changed
}

// await returns at a signal, after a time, or when ctx ends.
func await(ctx context.Context, signal <-chan struct{}, most time.Duration) {
	timer := time.NewTimer(most)
	defer timer.Stop()
	select {
	case <-signal:
	case <-timer.C:
	case <-ctx.Done():
	}
}

// listTopics needs the mutex.
func (r *runner) listTopics() []*topic {
	return slices.SortedFunc(maps.Values(r.topics), func(a, b *topic) int { return strings.Compare(a.name, b.name) })
}

// listParts needs the mutex.
func (r *runner) listParts() (all []*part) {
	for _, t := range r.listTopics() {
		all = append(all, t.partitions...)
	}
	return all
}

func (r *runner) run(parent context.Context, network machine.Network) error {
	ctx, cancel := context.WithCancel(parent)
	defer r.loops.Wait()
	defer cancel()
	start := func(loop func(context.Context)) {
		r.loops.Go(func() {
			defer cancel() // also after a panic
			loop(ctx)
		})
	}
	if r.flags.metrics != "" {
		listener, err := network.Listen(ctx, r.flags.metrics)
		if err != nil {
			return exit.Usage("--metrics: %w", err)
		}
		start(func(ctx context.Context) { r.serveMetrics(ctx, listener) })
	}
	if err := r.begin(ctx); err != nil {
		return err
	}
	start(func(ctx context.Context) { r.followTopics(ctx, start) })
	start(r.appendChunks)
	start(r.readMirrors)
	start(r.sendReports)
	start(r.followGroups)
	for ctx.Err() == nil {
		if r.flags.exitAtEnd && r.isSettled() {
			cancel()
			r.loops.Wait() // so that no older group offsets or reports follow the last ones
			return r.finish(parent)
		}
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
		if !isTemporary(err) {
			return err
		}
		r.log.warn(ctx, "waiting for the brokers", err)
		await(ctx, nil, retryPause)
	}
	cluster, err := r.describeSource(ctx, nil, 0)
	if err != nil {
		return err
	}
	r.initial = map[string]bool{}
	for name := range cluster.Topics {
		r.initial[name] = true
	}
	if len(selectTopics(cluster, r.selected)) == 0 {
		r.log.tell("--topics", "no topic that the source shows to this user matches yet")
	}
	return nil
}

func (r *runner) isSettled() (is bool) {
	r.view(func() {
		is = r.hasAll && !slices.ContainsFunc(r.listParts(), func(p *part) bool { return !p.machine.IsSettled() })
	})
	return is
}

// finish ends --exit-at-end.
func (r *runner) finish(ctx context.Context) error {
	groupsErr := r.copyGroupsOnce(ctx, source.Commits{})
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
	case totals.topics == 0 && len(r.skipped) == 0:
		return fmt.Errorf("no topic of the source matches --topics: %w", exit.ErrNothingHere)
	}
	return nil
}
