package workload

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/e2e/bench/report"
	"github.com/malachilog/malachi/e2e/bench/target"
	"github.com/malachilog/malachi/internal/pause"
)

const (
	feedValueBytes = 210
	manyRecipients = 500
	// idleFeedTime includes several heartbeats of every feed.
	idleFeedTime = 60 * time.Second
	// settleTime lets the brokers release the garbage of a start, or of many new connections.
	settleTime = 15 * time.Second
)

// feedLoad is a number of pages, each of which follows its own key on its own connection.
type feedLoad struct {
	pages  int
	ranges int32
	// quietKeys is how many further keys each page follows.
	quietKeys int
}

// audience is the state of a feedLoad.
type audience struct {
	cfg     Config
	cluster target.FeedServer
	topic   string
	keys    []string
	feeds   []target.Feed
	stops   []func()

	awaited  atomic.Int64  // records that are written but not delivered
	complete chan struct{} // signaled when awaited falls to zero
}

// prepare writes every key once, so that all ranges are open before anything is measured.
func (l feedLoad) prepare(ctx context.Context, cfg Config, c target.Cluster) (*audience, error) {
	a := &audience{
		cfg: cfg, cluster: c.(target.FeedServer), topic: nameTopics(1)[0],
		stops: make([]func(), l.pages), complete: make(chan struct{}, 1),
	}
	for i := range l.pages {
		a.keys = append(a.keys, fmt.Sprint("user-", i))
		a.feeds = append(a.feeds, target.Feed{Topic: a.topic, Key: a.keys[i], OnRecords: a.countDelivery})
		for k := range l.quietKeys {
			a.feeds[i].QuietKeys = append(a.feeds[i].QuietKeys, fmt.Sprint(a.keys[i], "/", k))
		}
	}
	if err := a.cluster.CreateKeyed(ctx, a.topic, l.ranges); err != nil {
		return nil, err
	}
	return a, a.write(ctx, a.keys)
}

func (a *audience) countDelivery(records int) {
	if records > 0 && a.awaited.Add(int64(-records)) == 0 {
		a.complete <- struct{}{}
	}
}

func (a *audience) write(ctx context.Context, keys []string) error {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	value := bytes.Repeat([]byte("x"), feedValueBytes)
	for some := range slices.Chunk(keys, manyRecipients) {
		if err := a.cluster.WriteKeys(ctx, a.topic, some, value); err != nil {
			return err
		}
	}
	return nil
}

func (a *audience) awaitDeliveries(ctx context.Context) error {
	select {
	case <-a.complete:
		return nil
	case <-time.After(patience):
		return fmt.Errorf("%d records were not delivered", a.awaited.Load())
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// connect spreads the pages over some servers. A refused page retries, as a browser would.
func (a *audience) connect(ctx context.Context, servers []*target.Process) error {
	return forEach(a.keys, func(i int, _ string) error {
		a.feeds[i].Node = slices.Index(a.cluster.Nodes(), servers[i%len(servers)])
		return target.Retry(ctx, func(context.Context) (err error) {
			a.stops[i], err = a.cluster.Follow(ctx, &a.feeds[i])
			return err
		})
	})
}

func (a *audience) disconnect() {
	for _, stop := range a.stops {
		if stop != nil {
			stop()
		}
	}
	clear(a.stops)
}

// measureStep returns the CPU seconds and the growth in resident bytes of some servers.
func (a *audience) measureStep(servers []*target.Process, step func() error) (cpu, growth float64, _ error) {
	before, err := readUsage(a.cfg.Dir, servers)
	if err != nil {
		return 0, 0, err
	}
	stepErr := step()
	after, err := readUsage(a.cfg.Dir, servers)
	return after.serverCPU - before.serverCPU, after.residentBytes - before.residentBytes, errors.Join(stepErr, err)
}

// measureWrites is measureDeliveries for writes that have one record for each of their recipients.
func (a *audience) measureWrites(ctx context.Context, recipients int, duration time.Duration) (float64, error) {
	return a.measureDeliveries(ctx, recipients, duration, func(write int) []string {
		first := write % (len(a.keys) / recipients) * recipients
		return a.keys[first : first+recipients]
	})
}

// measureDeliveries returns the CPU milliseconds for a write and its deliveries, one write at a
// time.
func (a *audience) measureDeliveries(
	ctx context.Context, recipients int, duration time.Duration, getKeys func(write int) []string,
) (float64, error) {
	writes := 0
	cpu, _, err := a.measureStep(a.cluster.Nodes(), func() error {
		for end := time.Now().Add(duration); writes == 0 || time.Now().Before(end); writes++ {
			a.awaited.Add(int64(recipients))
			if err := a.write(ctx, getKeys(writes)); err != nil {
				return err
			}
			if err := a.awaitDeliveries(ctx); err != nil {
				return err
			}
		}
		return nil
	})
	return 1e3 * cpu / float64(writes), err
}

// measure reports the cost of writes.
func (l feedLoad) measure(ctx context.Context, cfg Config, c target.Cluster) (report.Metrics, error) {
	a, err := l.prepare(ctx, cfg, c)
	if err != nil {
		return nil, err
	}
	defer a.disconnect()
	if err := a.connect(ctx, c.Nodes()); err != nil {
		return nil, err
	}
	if _, err := a.measureWrites(ctx, 1, cfg.Warmup); err != nil {
		return nil, err
	}
	m := report.Metrics{}
	m[report.CPUPerWrite], err = a.measureWrites(ctx, 1, cfg.Duration)
	if err == nil && l.pages >= manyRecipients {
		m[report.CPUPerWideWrite], err = a.measureWrites(ctx, manyRecipients, cfg.Duration)
	}
	return m, errors.Join(err, a.checkDeliveries())
}

// measureSharedKey reports the cost of a write that all pages receive, because they follow one key.
func (l feedLoad) measureSharedKey(ctx context.Context, cfg Config, c target.Cluster) (report.Metrics, error) {
	a, err := l.prepare(ctx, cfg, c)
	if err != nil {
		return nil, err
	}
	for i := range a.feeds {
		a.feeds[i].Key = a.keys[0]
	}
	defer a.disconnect()
	if err := a.connect(ctx, c.Nodes()); err != nil {
		return nil, err
	}
	getKeys := func(int) []string { return a.keys[:1] }
	if _, err := a.measureDeliveries(ctx, l.pages, cfg.Warmup, getKeys); err != nil {
		return nil, err
	}
	cpu, err := a.measureDeliveries(ctx, l.pages, cfg.Duration, getKeys)
	return report.Metrics{report.CPUPerWrite: cpu}, errors.Join(err, a.checkDeliveries())
}

func (a *audience) checkDeliveries() error {
	if extra := -a.awaited.Load(); extra > 0 {
		return fmt.Errorf("%d records were delivered twice", extra)
	}
	return nil
}

// measureIdle reports what open feeds add to the CPU time and the memory of an idle cluster.
func (l feedLoad) measureIdle(ctx context.Context, cfg Config, c target.Cluster) (report.Metrics, error) {
	a, err := l.prepare(ctx, cfg, c)
	if err != nil {
		return nil, err
	}
	defer a.disconnect()
	if err := pause.For(ctx, settleTime); err != nil {
		return nil, err
	}
	rest := func() error { return pause.For(ctx, idleFeedTime) }
	cpuWithout, _, err := a.measureStep(c.Nodes(), rest)
	if err != nil {
		return nil, err
	}
	_, opened, err := a.measureStep(c.Nodes(), func() error {
		if err := a.connect(ctx, c.Nodes()); err != nil {
			return err
		}
		return pause.For(ctx, settleTime)
	})
	if err != nil {
		return nil, err
	}
	cpuWith, grown, err := a.measureStep(c.Nodes(), rest)
	if err != nil {
		return nil, err
	}
	_, err = a.measureWrites(ctx, l.pages, 0) // proves that every feed was still open
	return report.Metrics{
		report.FeedCores:  (cpuWith - cpuWithout) / idleFeedTime.Seconds(),
		report.KiBPerFeed: (opened + grown) / 1024 / float64(l.pages),
	}, err
}

// measureReconnection kills the primary and disconnects all pages. Each page misses one record, and
// resumes on a survivor.
func (l feedLoad) measureReconnection(ctx context.Context, cfg Config, c target.Cluster) (report.Metrics, error) {
	a, err := l.prepare(ctx, cfg, c)
	if err != nil {
		return nil, err
	}
	defer a.disconnect()
	if err := a.connect(ctx, c.Nodes()); err != nil {
		return nil, err
	}
	victim, err := a.cluster.Leader(ctx, a.topic)
	if err != nil {
		return nil, err
	}
	victim.Kill()
	a.disconnect()
	a.awaited.Add(int64(l.pages))
	if err := a.write(ctx, a.keys); err != nil {
		return nil, err
	}
	survivors := slices.DeleteFunc(slices.Clone(c.Nodes()), func(p *target.Process) bool { return p == victim })
	cpu, _, err := a.measureStep(survivors, func() error {
		if err := a.connect(ctx, survivors); err != nil {
			return err
		}
		return a.awaitDeliveries(ctx)
	})
	return report.Metrics{report.CPUPerPage: 1e3 * cpu / float64(l.pages)}, err
}
