package holders

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/admin/resize"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

const searchLimit = 3 * time.Second

// newTopic creates a topic, and then grows it to each of the later numbers of partitions.
func newTopic(t *testing.T, partitions int, later ...int) *metadata.Topic {
	machine, uid := metadata.New(storage.CurrentLevel), storage.TopicUID{1}
	apply := func(cmd metadata.Command) {
		entry, err := metadata.Encode(cmd)
		if err != nil {
			t.Fatal(err)
		}
		if r, err := machine.Apply(entry); err != nil || r.Outcome != metadata.OutcomeOK {
			t.Fatalf("%T: got %+v, %v; want OutcomeOK", cmd, r, err)
		}
	}
	apply(&metadata.InitVnode{Cluster: storage.ClusterID{7}, RingVersion: 1, Arcs: []metadata.Arc{{Last: ^uint64(0)}}})
	apply(&metadata.CreateTopic{
		Nonce: metadata.Nonce{1}, UID: uid, Name: "t", InitialRanges: 1, Partitions: partitions, Time: 1,
	})
	for _, n := range later {
		round, err := resize.ToPartitions(n)(machine.View().TopicByUID(uid))
		if err != nil {
			t.Fatal(err)
		}
		apply(&metadata.ReplaceRanges{TopicName: "t", Topic: uid, Ranges: round.Steps[0], Partitions: round.Partitions})
	}
	return machine.View().TopicByUID(uid)
}

// scanSlowly returns a Scan of ranges whose small batches each take a while to read.
func scanSlowly(t *testing.T, batches int, each time.Duration) Scan {
	var b batch.Builder
	if err := b.Add(&batch.Record{Value: []byte("v"), Time: 1}, 0); err != nil {
		t.Fatal(err)
	}
	data, err := b.Build(nil, batch.Options{})
	if err != nil {
		t.Fatal(err)
	}
	return func(
		ctx context.Context, _ *metadata.Topic, _ *metadata.Range, _ storage.Offset, _ []storage.Position,
		visit func([]byte, storage.End, bool) bool,
	) error {
		for range batches {
			if err := pause.For(ctx, each); err != nil {
				return err
			}
			visit(data, 0, false)
		}
		return nil
	}
}

// A search that no retry can finish must not block a tombstone, and one that only had to wait must.
func TestSearchThatTimesOutFailsOnlyIfItHadToWait(t *testing.T) {
	inv.Covers(t, "INV-F5")
	for name, c := range map[string]struct {
		partitions, batches int
		each                time.Duration
		complete            bool
		err                 error
	}{
		"small topic":     {partitions: 4, batches: 10, each: time.Millisecond, complete: true},
		"slow bucket":     {partitions: 4, batches: 100, each: 50 * time.Millisecond},
		"many partitions": {partitions: 2048, batches: 1, each: 10 * time.Millisecond},
		"hung bucket":     {partitions: 4, batches: 1, each: time.Hour, err: storage.ErrUnavailable},
		"late recovery":   {partitions: 4, batches: 2, each: 2900 * time.Millisecond, err: storage.ErrUnavailable},
	} {
		t.Run(name, func(t *testing.T) {
			topic, scan := newTopic(t, c.partitions), scanSlowly(t, c.batches, c.each)
			synctest.Test(t, func(t *testing.T) {
				found, err := New(scan).Find(t.Context(), topic, Query{Keys: [][]byte{[]byte("k")}, Limit: searchLimit})
				if found.Complete != c.complete || !errors.Is(err, c.err) {
					t.Errorf("complete: %t, error: %v", found.Complete, err)
				}
			})
		})
	}
}

func TestSearchVisitsNoRangeAfterItsEnd(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	s := &search{topic: newTopic(t, 8)}
	err := s.eachPartition(ctx, func(_ context.Context, r *metadata.Range) error {
		t.Errorf("partition %d was visited", r.Partition.Number)
		return nil
	})
	if !errors.Is(err, context.Canceled) {
		t.Errorf("got %v", err)
	}
}

func TestOneAccountLeavesSlotsToOthers(t *testing.T) {
	hung, small := newTopic(t, 8), newTopic(t, 2)
	scans := map[*metadata.Topic]Scan{hung: scanSlowly(t, 1, time.Hour), small: scanSlowly(t, 1, time.Millisecond)}
	synctest.Test(t, func(t *testing.T) {
		f := New(func(
			ctx context.Context, t *metadata.Topic, r *metadata.Range, from storage.Offset, keys []storage.Position,
			visit func([]byte, storage.End, bool) bool,
		) error {
			return scans[t](ctx, t, r, from, keys, visit)
		})
		keys := [][]byte{[]byte("k")}
		for range 10 {
			go func() { _, _ = f.Find(t.Context(), hung, Query{Keys: keys, Owner: "greedy", Limit: time.Minute}) }()
		}
		synctest.Wait()
		// One name in 256 shares its slots with the greedy account.
		if !slices.ContainsFunc([]string{"a", "b", "c", "d"}, func(owner string) bool {
			found, _ := f.Find(t.Context(), small, Query{Keys: keys, Owner: owner, Limit: searchLimit})
			return found.Complete
		}) {
			t.Error("one account has taken all slots")
		}
	})
}

// queryMovedKey returns a query for a key whose home is not partition 0.
func queryMovedKey(topic *metadata.Topic) Query {
	key := []byte("k")
	for topic.Partitions.HomeOf(key) == 0 {
		key = append(key, 'k')
	}
	return Query{Keys: [][]byte{key}, Limit: searchLimit}
}

func TestUnreadableHistoryIsSearchedAgain(t *testing.T) {
	topic := newTopic(t, 1, 2)
	for name, scan := range map[string]Scan{
		"hung bucket": scanSlowly(t, 1, time.Hour),
		"failover": func(
			context.Context, *metadata.Topic, *metadata.Range, storage.Offset, []storage.Position,
			func([]byte, storage.End, bool) bool,
		) error {
			return storage.ErrUnavailable
		},
	} {
		synctest.Test(t, func(t *testing.T) {
			f, query := New(scan), queryMovedKey(topic)
			if _, err := f.FindInherited(t.Context(), topic, query, false); !errors.Is(err, storage.ErrUnavailable) {
				t.Errorf("during a %s: %v", name, err)
			}
			f.scan = scanSlowly(t, 1, time.Millisecond)
			if found, err := f.FindInherited(t.Context(), topic, query, false); err != nil || !found.Complete {
				t.Errorf("after a %s: %+v, %v", name, found, err)
			}
		})
	}
}

func TestLargeHistoryDoesNotDelayEveryTombstone(t *testing.T) {
	topic, scan := newTopic(t, 1, 2), scanSlowly(t, 100, 100*time.Millisecond)
	query := queryMovedKey(topic)
	synctest.Test(t, func(t *testing.T) {
		f := New(scan)
		expect := func(indexed, searches bool) {
			t.Helper()
			if found, err := f.FindInherited(t.Context(), topic, query, indexed); err != nil || found.Complete ||
				found.Scanned > 0 != searches {
				t.Errorf("found %+v, %v", found, err)
			}
		}
		expect(false, true)
		expect(false, false)
		expect(true, true)
		<-time.After(searchBackoff)
		expect(false, true)
	})
}
