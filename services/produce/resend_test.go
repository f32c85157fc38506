package produce

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/produce/former"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/partition"
	"github.com/malachilog/malachi/storage/producers"
)

func TestWriteDoesNotOutlastItsPlacement(t *testing.T) {
	w, uid := newWorld(t, 1), storage.TopicUID{9}
	w.must(&metadata.CreateTopic{
		Nonce: w.nonce(), UID: uid, Name: "p", InitialRanges: 1, Partitions: 2, Partitioner: partition.Murmur2, Time: 1,
	})
	w.must(&metadata.OpenSegment{
		TopicName: "p", Topic: uid, Range: storage.RangeID{Topic: uid}, Nonce: w.nonce(), Header: []byte("h"),
		Replicas: []storage.BrokerID{self}, Quorum: 1, ReplicationFactor: 1, PrimaryBoot: 1, Time: 2,
	})
	update := func(p *partition.Partitioner) *metadata.Topic {
		w.must(&metadata.UpdateTopic{
			Name: "p", UID: uid, Nonce: w.nonce(), ExpectVersion: w.view().TopicByUID(uid).MetaVersion, Partitioner: p,
			DeletionProtection: new(true),
		})
		return w.view().TopicByUID(uid)
	}
	c := &call{placedBy: w.view().TopicByUID(uid)}
	if now := update(nil); c.checkPlacement(now) != nil || now.MayHaveMovedKeys(true, 0) {
		t.Error("an update of another setting counts as a change of the placement")
	}
	for _, p := range []partition.Partitioner{partition.CRC32, partition.Murmur2, partition.CRC32} {
		now := update(&p)
		if err := c.checkPlacement(now); !errors.Is(err, ErrConverted) {
			t.Errorf("after a change to %s: %v", p, err)
		}
		if p == partition.CRC32 { // the last change returns to this partitioner
			c.placedBy = now
		}
	}
}

func TestWriteDoesNotOutlastThePartitionerOfAnEmptyTopic(t *testing.T) {
	w, uid := newWorld(t, 1), storage.TopicUID{9}
	w.must(&metadata.CreateTopic{Nonce: w.nonce(), UID: uid, Name: "p", InitialRanges: 1, Partitions: 2, Time: 1})
	c := &call{placedBy: w.view().TopicByUID(uid)}
	w.must(&metadata.UpdateTopic{
		Name: "p", UID: uid, Nonce: w.nonce(), ExpectVersion: c.placedBy.MetaVersion,
		Partitioner: new(partition.Murmur2),
	})
	if err := c.checkPlacement(w.view().TopicByUID(uid)); !errors.Is(err, ErrConverted) {
		t.Errorf("a write that the former partitioner has placed: %v", err)
	}
}

// flakyHistory fails to read the table of one range.
type flakyHistory struct {
	former.History
	failing atomic.Pointer[storage.RangeID]
	reads   atomic.Int32
}

func (*flakyHistory) Window() time.Duration { return time.Hour }

func (h *flakyHistory) LoadTable(
	_ context.Context, _ *metadata.Topic, next storage.SegmentID,
) (*producers.Table, error) {
	if id := h.failing.Load(); id != nil && *id == next.Range {
		return nil, storage.ErrUnavailable
	}
	h.reads.Add(1)
	return producers.NewTable(), nil
}

func TestFailedLoadKeepsTheTablesOfTheOtherRanges(t *testing.T) {
	const partitions = 40
	w, uid := newWorld(t, 1), storage.TopicUID{9}
	w.must(&metadata.CreateTopic{
		Nonce: w.nonce(), UID: uid, Name: "p", InitialRanges: 1, Partitions: partitions, Time: 1,
	})
	topic, history := w.view().TopicByUID(uid), new(flakyHistory)
	loader := former.New(former.Deps{
		History: history, Topic: func(storage.TopicUID) (*metadata.Topic, error) { return topic, nil },
	})
	history.failing.Store(&topic.Owners()[0].ID)
	if _, err := loader.Load(t.Context(), topic); !errors.Is(err, storage.ErrUnavailable) {
		t.Fatalf("a load without one range: %v", err)
	}
	history.failing.Store(nil)
	if _, err := loader.Load(t.Context(), topic); err != nil || history.reads.Load() != partitions {
		t.Errorf("%d ranges took %d reads: %v", partitions, history.reads.Load(), err)
	}
}
