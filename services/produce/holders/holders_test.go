package holders

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

const searchLimit = 3 * time.Second

func newTopic(t *testing.T, partitions int) *metadata.Topic {
	machine, uid := metadata.New(storage.CurrentLevel), storage.TopicUID{1}
	for _, cmd := range []metadata.Command{
		&metadata.InitVnode{Cluster: storage.ClusterID{7}, RingVersion: 1, Arcs: []metadata.Arc{{Last: ^uint64(0)}}},
		&metadata.CreateTopic{
			Nonce: metadata.Nonce{1}, UID: uid, Name: "t", InitialRanges: 1, Partitions: partitions, Time: 1,
		},
	} {
		entry, err := metadata.Encode(cmd)
		if err != nil {
			t.Fatal(err)
		}
		if r, err := machine.Apply(entry); err != nil || r.Outcome != metadata.OutcomeOK {
			t.Fatalf("%T: %+v, %v", cmd, r, err)
		}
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
				found, err := New(scan).Find(t.Context(), topic, [][]byte{[]byte("k")}, searchLimit)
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
