package scenarios

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/world"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
)

// readableIn and writableIn bound what an idle range takes to serve again after a fault.
const readableIn, writableIn = 15 * time.Second, 5 * time.Second

// counts has a number of records for each key. A key's record n has the value n, from 0.
type counts map[string]int

// accept requires that a record is the next one of its key.
func (c counts) accept(key, value string) error {
	if value != strconv.Itoa(c[key]) {
		return fmt.Errorf("key %s has record %q instead of %d", key, value, c[key])
	}
	c[key]++
	return nil
}

// cover returns an error if c has fewer records of a key than least.
func (c counts) cover(least counts) error {
	for key, n := range least {
		if c[key] < n {
			return fmt.Errorf("key %s has %d records instead of %d", key, c[key], n)
		}
	}
	return nil
}

func (c counts) sum() (total int) {
	for _, n := range c {
		total += n
	}
	return total
}

// spreadKeys returns one key for each of n equal ranges.
func spreadKeys(n int) (keys []string) {
	for i := 0; len(keys) < n; i++ {
		if key := fmt.Sprint("k", i); int(storage.PositionOfKey([]byte(key))>>32)*n>>32 == len(keys) {
			keys = append(keys, key)
		}
	}
	return keys
}

// ledger writes to a topic, and knows what it must hold.
type ledger struct {
	f     *fixture
	topic string
	keys  []string

	mu          sync.Mutex
	sent, acked counts
	goal        int // the writers pause only once so many records are acknowledged
}

// newLedger creates a topic.
func (f *fixture) newLedger(name string, ranges int32, policy string) *ledger {
	f.createTopic(name, ranges, policy)
	return &ledger{f: f, topic: name, keys: spreadKeys(int(ranges)), sent: counts{}, acked: counts{}}
}

func (l *ledger) copyAcked() counts {
	l.mu.Lock()
	defer l.mu.Unlock()
	return maps.Clone(l.acked)
}

// write writes the next record of a key, and reports whether the goal is reached.
func (l *ledger) write(ctx context.Context, sdk *client.Client, key string) (bool, error) {
	l.mu.Lock()
	record := client.Record{Key: []byte(key), Value: fmt.Append(nil, l.sent[key])}
	l.sent[key]++
	l.mu.Unlock()
	if err := sdk.Produce(ctx, l.topic, record); err != nil {
		return false, fmt.Errorf("write to %s: %w", l.topic, err)
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.acked[key]++
	return l.acked.sum() >= l.goal, nil
}

// writeAll writes one record to each range.
func (l *ledger) writeAll(ctx context.Context, sdk *client.Client) error {
	for _, key := range l.keys {
		if _, err := l.write(ctx, sdk, key); err != nil {
			return err
		}
	}
	return nil
}

func (l *ledger) writeRounds(n int) {
	l.f.t.Helper()
	for range n {
		l.f.must(l.writeAll(l.f.ctx, l.f.Client))
	}
}

// consume reads a topic to its end.
func consume(ctx context.Context, sdk *client.Client, name string, from client.Start) (
	records []client.Record, gaps []client.Gap, err error,
) {
	consumer, err := sdk.Consume(name,
		client.ConsumeConfig{From: from, ExitAtEnd: true, OnGap: func(g client.Gap) { gaps = append(gaps, g) }})
	if err != nil {
		return nil, nil, err
	}
	for r, err := range consumer.Records(ctx) {
		if err != nil {
			return records, gaps, err
		}
		records = append(records, r)
	}
	return records, gaps, nil
}

func (f *fixture) readAll(name string) ([]client.Record, []client.Gap) {
	f.t.Helper()
	records, gaps, err := consume(f.within(world.Patience), f.Client, name, client.Earliest())
	f.must(err)
	return records, gaps
}

// verify requires each acknowledged record once and in order, and none that was never sent.
func (l *ledger) verify(ctx context.Context, sdk *client.Client) error {
	acked := l.copyAcked()
	records, gaps, err := consume(ctx, sdk, l.topic, client.Earliest())
	if len(gaps) > 0 && !l.f.recovered {
		err = fmt.Errorf("there are the gaps %v", gaps)
	}
	if err = errors.Join(err, l.compare(records, acked)); err != nil {
		return fmt.Errorf("read %s: %w", l.topic, err)
	}
	return nil
}

func (l *ledger) compare(records []client.Record, acked counts) error {
	got := counts{}
	for _, r := range records {
		if err := got.accept(string(r.Key), string(r.Value)); err != nil {
			return err
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	return errors.Join(got.cover(acked), l.sent.cover(got))
}

// verifyAt verifies the topic through every running broker of a cluster.
func (l *ledger) verifyAt(f *fixture) {
	f.t.Helper()
	for _, b := range f.Running() {
		sdk := f.newClient(b)
		f.must(errors.Join(l.verify(f.within(world.Patience), sdk), sdk.Close(f.ctx)))
	}
}

// load is a ledger with a writer for each of four keys, and a consumer that follows them.
type load struct {
	*ledger
	followed counts // guarded by mu
	// end stops the clients, and verifies the topic.
	end func()
}

func (f *fixture) startLoad(ranges int32) *load { return f.newLedger(topic, ranges, "").startLoad() }

func (l *ledger) startLoad() *load {
	f, sdk, w := l.f, l.f.Client, l.f.newWorkers()
	for _, key := range spreadKeys(4) {
		w.group.Go(func() {
			for w.ctx.Err() == nil {
				enough, err := l.write(f.ctx, sdk, key)
				f.report(err)
				if err != nil {
					return
				} else if enough {
					_ = pause.For(w.ctx, 2*workInterval)
				}
			}
		})
	}
	u := &load{ledger: l, followed: counts{}}
	following, stopFollowing := context.WithCancel(f.ctx)
	go u.follow(following, sdk)
	u.end = func() {
		f.t.Helper()
		w.stop()
		u.awaitFollower(l.copyAcked())
		stopFollowing()
		l.verifyAt(f)
	}
	u.grow()
	return u
}

func (u *load) follow(ctx context.Context, sdk *client.Client) {
	consumer, err := sdk.Consume(u.topic, client.ConsumeConfig{})
	u.f.report(err)
	if err != nil {
		return
	}
	for r, err := range consumer.Records(ctx) {
		u.mu.Lock()
		if err == nil {
			err = u.followed.accept(string(r.Key), string(r.Value))
		}
		u.mu.Unlock()
		if err != nil && ctx.Err() == nil {
			u.f.t.Errorf("follow %s: %v", u.topic, err)
			return
		}
	}
}

func (u *load) awaitFollower(goal counts) {
	u.f.t.Helper()
	u.f.await("the consumer has caught up", func() error {
		u.mu.Lock()
		defer u.mu.Unlock()
		return u.followed.cover(goal)
	})
}

// grow waits until every key has new records, also at the consumer. It returns in the middle of a
// burst of writes, so that a fault meets some of them.
func (u *load) grow() {
	u.f.t.Helper()
	goal := counts{}
	for _, key := range spreadKeys(4) {
		goal[key] = u.copyAcked()[key] + 2
	}
	u.awaitFollower(goal)
	u.mu.Lock()
	middle := u.acked.sum() + 10
	u.goal = middle + 10
	u.mu.Unlock()
	for began := time.Now(); u.copyAcked().sum() < middle && time.Since(began) < time.Second; {
		u.f.Sleep(time.Millisecond)
	}
}

// idleTopics have no background writes, because a write could hide a stuck range.
type idleTopics []*ledger

// createIdleTopics creates and writes to enough topics to cover every metadata shard.
func (f *fixture) createIdleTopics(ranges int32) (all idleTopics) {
	for n := range 8 {
		all = append(all, f.newLedger(fmt.Sprint("idle-", n), ranges, ""))
		all[n].writeRounds(1)
	}
	return all
}

// each calls do for all topics concurrently.
func (all idleTopics) each(ctx context.Context, sdk *client.Client,
	do func(*ledger, context.Context, *client.Client) error,
) {
	all[0].f.t.Helper()
	errs := make([]error, len(all))
	var calls sync.WaitGroup
	for i, l := range all {
		calls.Go(func() { errs[i] = do(l, ctx, sdk) })
	}
	calls.Wait()
	all[0].f.must(errors.Join(errs...))
}

// checkAvailable requires that every range is readable before any write, and then writable.
func (all idleTopics) checkAvailable(sdk *client.Client) {
	f := all[0].f
	f.t.Helper()
	writing := f.within(readableIn + writableIn)
	all.each(f.within(readableIn), sdk, (*ledger).verify)
	all.each(writing, sdk, (*ledger).writeAll)
}

func TestLedgerDetectsViolations(t *testing.T) {
	inv.Covers(t, "INV-H1")
	l := &ledger{sent: counts{"a": 3, "b": 1}, acked: counts{"a": 2, "b": 1}}
	for read, legal := range map[string]bool{
		"a0 b0 a1": true, "a0 a1 a2 b0": true,
		"a0 b0": false, "a1 b0": false, "a1 a0 b0": false, "a0 a1": false, "a0 a1 a1 b0": false, "a0 a1 b0 b1": false,
	} {
		var records []client.Record
		for r := range strings.FieldsSeq(read) {
			records = append(records, client.Record{Key: []byte(r[:1]), Value: []byte(r[1:])})
		}
		if err := l.compare(records, l.acked); (err == nil) != legal {
			t.Errorf("%s: got %v, want success: %t", read, err, legal)
		}
	}
}
