package compactor_test

import (
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/tier/compactor"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// putShadow seals a segment in partition 0 with a record of the key "other", and a shadow
// tombstone.
func (f *fixture) putShadow(key string) {
	shadow, err := batch.BuildShadow([]byte(key), 1, 0, f.topic().Partitions.Epoch)
	f.must(err)
	in := batch.Options{Pinned: true, Slice: f.topic().Partition(0).Head().Slice}
	f.SealBatches(f.topic(), 0, f.BuildBatch(in, batch.Record{Key: []byte("other"), Value: []byte("v")}), shadow)
	Pass(time.Millisecond)
}

// expectInPartition checks what a Kafka consumer reads of a key. A tombstone is "".
func (f *fixture) expectInPartition(partition int32, key string, want ...string) {
	f.T.Helper()
	var got []string
	for _, r := range f.topic().Partition(partition) {
		f.must(f.Brokers[BrokerA].Fetcher().ScanRange(f.T.Context(), f.topic(), r, 0, nil,
			func(data []byte, _ storage.End, _ bool) bool {
				var d batch.Decoder
				_, err := d.Open(data)
				f.must(err)
				for rec := new(batch.Record); d.Next(rec); {
					if string(rec.Key) == key {
						got = append(got, string(rec.Value))
					}
				}
				return true
			}))
	}
	if !slices.Equal(got, want) {
		f.T.Fatalf("partition %d has %q for key %s, want %q", partition, got, key, want)
	}
}

func TestShadowTombstoneOutlivesItsValueAndIsThenRemoved(t *testing.T) {
	inv.Covers(t, "INV-F5")
	bubble(t, func(t *testing.T, f *fixture) {
		f.recreate(1)
		f.StartAll()
		f.put(0, "k", "old")
		f.repartition(2)
		f.putShadow("k")
		f.put(0, "other", "") // the pass rewrites the segment
		f.compact()
		f.expectInPartition(0, "other", "")
		f.expectInPartition(0, "k", "old", "")
		f.expectLast("k", "old")

		f.Ahead = -time.Hour // the segment was open during the pass
		f.put(1, "k", "")
		f.Ahead = 0
		Pass(2 * time.Minute)
		f.KillAll()
		Pass(25 * time.Hour)
		f.StartAll()
		Pass(10 * time.Minute)
		f.expectInPartition(0, "k")
		f.expectInPartition(0, "other", "")
		f.expectLast("k", "deleted")
		if purged := f.topic().Partition(0).Head().Compaction.Purged; purged.Before > 0 {
			t.Errorf("native consumers would get a gap: %+v", purged)
		}
	})
}

func TestShadowTombstoneWaitsForATombstoneInAnOpenSegment(t *testing.T) {
	bubble(t, func(_ *testing.T, f *fixture) {
		f.recreate(1)
		f.StartAll()
		f.put(0, "k", "old")
		f.repartition(2)
		f.putShadow("k")
		f.compact()
		f.Ahead = -time.Hour // the segment was open during the pass
		home := f.topic().Partition(1).Head()
		f.LeaveOpen(f.topic(), home, f.BuildBatch(batch.Options{Pinned: true, Slice: home.Slice},
			batch.Record{Key: []byte("k"), Tombstone: true}))
		f.Ahead = 0
		for _, wait := range []time.Duration{25 * time.Hour, 2 * time.Hour} { // for the seal, and then the pass
			f.expectInPartition(0, "k", "old", "")
			f.KillAll()
			Pass(wait)
			f.StartAll()
			Pass(10 * time.Minute)
		}
		f.expectInPartition(0, "k")
	})
}

func TestErasureRemovesOnlyTheShadowTombstonesOfItsKey(t *testing.T) {
	inv.Covers(t, "INV-F6")
	bubble(t, func(t *testing.T, f *fixture) {
		f.Policy.Compaction = false
		f.recreate(1)
		f.StartAll()
		f.put(0, "k", "old")
		f.put(0, "erased", "old")
		f.repartition(2)
		f.putShadow("k")
		f.putShadow("erased")
		for _, key := range []string{"other", "erased"} {
			_, err := f.service().Erase(t.Context(), f.topic(), 0, compactor.Key{Bytes: []byte(key)})
			f.must(err)
		}
		Pass(10 * time.Minute)
		f.expectInPartition(0, "other", "")
		f.expectInPartition(0, "k", "old", "")
		if f.topic().Partitions.HomeOf([]byte("erased")) == 0 {
			f.expectInPartition(0, "erased", "") // the marker
		} else {
			f.expectInPartition(0, "erased")
		}
	})
}

func TestNextValueOfAKeySupersedesItsShadowTombstone(t *testing.T) {
	inv.Covers(t, "INV-F5")
	bubble(t, func(_ *testing.T, f *fixture) {
		f.recreate(1)
		f.StartAll()
		f.put(0, "k", "old")
		f.repartition(2)
		f.put(1, "k", "newer")
		f.put(1, "k", "")
		f.putShadow("k")
		f.compact()
		f.expectInPartition(0, "k", "")
		f.put(1, "k", "again")
		f.compact()
		f.expectInPartition(0, "k")
		f.expectInPartition(1, "k", "again")
	})
}
