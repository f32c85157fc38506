//go:build linux

package drill

import (
	"context"
	"fmt"
	"maps"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/storage"
)

const (
	topic = "drill"
	// ledgerKeys is also the largest number of ranges of which each has a key.
	ledgerKeys = 8
)

// counts has a number of records for each key. A key's record n has the value n, from 0.
type counts map[string]int

// accept requires that a record is the next one of its key.
func (c counts) accept(r client.Record) error {
	if key := string(r.Key); string(r.Value) != strconv.Itoa(c[key]) {
		return fmt.Errorf("key %s has record %q instead of %d", key, r.Value, c[key])
	}
	c[string(r.Key)]++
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

// ledger writes to a topic, and knows what it must hold.
type ledger struct {
	c     *cluster
	topic string
	keys  []string

	mu              sync.Mutex
	acked, followed counts
}

// newLedger creates a topic.
func (c *cluster) newLedger(name string, ranges int32, policy string) *ledger {
	c.t.Helper()
	c.createTopic(name, ranges, policy)
	l := &ledger{c: c, topic: name, acked: counts{}, followed: counts{}}
	for i := 0; len(l.keys) < ledgerKeys; i++ {
		if key := fmt.Sprint("k", i); int(storage.PositionOfKey([]byte(key))>>32)*ledgerKeys>>32 == len(l.keys) {
			l.keys = append(l.keys, key)
		}
	}
	return l
}

func (c *cluster) createTopic(name string, ranges int32, policy string) (uid string) {
	c.t.Helper()
	req := &v1.CreateTopicRequest{Name: name, Nonce: name, InitialRanges: ranges, Policy: policy}
	return testcluster.Call(c.t, c.client().Admin().CreateTopic, req).GetTopic().GetUid()
}

func (l *ledger) copyCounts() (acked, followed counts) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return maps.Clone(l.acked), maps.Clone(l.followed)
}

// write writes the next record of a key, and reports its success.
func (l *ledger) write(s *client.Client, key string) bool {
	acked, _ := l.copyCounts()
	record := client.Record{Key: []byte(key), Value: fmt.Append(nil, acked[key])}
	if err := s.Produce(l.c.t.Context(), l.topic, record); err != nil {
		l.c.report("produce to "+l.topic, err)
		return false
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.acked[key]++
	return true
}

// startLoad starts a writer for each key, and a consumer that follows them. The first key is
// written often, so that a fault is likely to meet a batch in flight. end stops the writers, and
// verifies the topic through every running broker.
func (l *ledger) startLoad(producer, consumer *client.Client) (end func()) {
	t := l.c.t
	writing, stop := context.WithCancel(t.Context())
	var writers sync.WaitGroup
	t.Cleanup(writers.Wait)
	for i, key := range l.keys {
		writers.Go(func() {
			interval := 5*time.Millisecond + time.Duration(min(i, 1))*200*time.Millisecond
			for ok := true; ok && pause.For(writing, interval) == nil; {
				ok = l.write(producer, key)
			}
		})
	}
	l.startFollower(consumer)
	l.awaitProgress()
	return func() {
		t.Helper()
		stop()
		writers.Wait()
		for _, b := range l.c.nodes {
			if b.Running() {
				l.verify(l.c.client(b))
			}
		}
	}
}

// startFollower checks each record as it arrives, until the test ends.
func (l *ledger) startFollower(s *client.Client) {
	var follower sync.WaitGroup
	l.c.t.Cleanup(follower.Wait)
	follower.Go(func() {
		l.c.report("follow "+l.topic, consume(l.c.t.Context(), s, l.topic, false, func(r client.Record) error {
			l.mu.Lock()
			defer l.mu.Unlock()
			return l.followed.accept(r)
		}))
	})
}

// awaitProgress waits until, for every key, a record that is sent after this call is acknowledged
// and has reached the consumer. It returns how long each took.
func (l *ledger) awaitProgress() (write, read time.Duration) {
	l.c.t.Helper()
	began := time.Now()
	goal, _ := l.copyCounts()
	for _, key := range l.keys {
		goal[key] += 2 // one may be in flight
	}
	l.await(began, func(acked, _ counts) error { return acked.cover(goal) })
	write = time.Since(began)
	l.await(began, func(_, followed counts) error { return followed.cover(goal) })
	return write, time.Since(began)
}

// await waits until check returns nil. It fails the test if that is stallLimit after began.
func (l *ledger) await(began time.Time, check func(acked, followed counts) error) {
	l.c.t.Helper()
	for {
		acked, followed := l.copyCounts()
		err := check(acked, followed)
		if err == nil {
			return
		}
		if time.Since(began) > stallLimit || l.c.t.Failed() {
			l.c.logBlockedRanges()
			l.c.t.Fatalf("no progress in topic %s for %v, with %v acknowledged and %v read: %v",
				l.topic, time.Since(began), acked, followed, err)
		}
		_ = pause.For(l.c.t.Context(), 20*time.Millisecond)
	}
}

// verify requires exactly the acknowledged records, in each key's order. No writer may run.
func (l *ledger) verify(s *client.Client) {
	l.c.t.Helper()
	acked, _ := l.copyCounts()
	l.verifyCounts(s, acked)
}

func (l *ledger) verifyCounts(s *client.Client, want counts) {
	l.c.t.Helper()
	ctx, cancel := context.WithTimeout(l.c.t.Context(), testwait.Limit)
	defer cancel()
	got := counts{}
	if err := consume(ctx, s, l.topic, true, got.accept); err != nil || !maps.Equal(got, want) {
		l.c.t.Fatalf("topic %s has %v, want %v: %v", l.topic, got, want, err)
	}
}

// consume passes each record of a topic to f.
func consume(ctx context.Context, s *client.Client, topic string, exitAtEnd bool, f func(client.Record) error) error {
	consumer, err := s.Consume(topic, client.ConsumeConfig{ExitAtEnd: exitAtEnd})
	if err != nil {
		return err
	}
	for r, err := range consumer.Records(ctx) {
		if err == nil {
			err = f(r)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func TestLedgerDetectsViolations(t *testing.T) {
	inv.Covers(t, "INV-H1")
	for read, legal := range map[string]bool{
		"a0 b0 a1": true, "a0 b0": false, "a1 b0": false, "a1 a0 b0": false, "a0 a1": false, "a0 a1 a1 b0": false,
	} {
		got, ok := counts{}, true
		for r := range strings.FieldsSeq(read) {
			ok = ok && got.accept(client.Record{Key: []byte(r[:1]), Value: []byte(r[1:])}) == nil
		}
		if ok = ok && got.cover(counts{"a": 2, "b": 1}) == nil; ok != legal {
			t.Errorf("%s is accepted: %v", read, ok)
		}
	}
}
