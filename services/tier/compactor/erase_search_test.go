package compactor_test

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/compactor"
	. "github.com/malachilog/malachi/services/tier/internal/tiertest"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/compaction"
)

// failingSearch finds no partition that holds a key.
type failingSearch struct {
	compactor.Appender
	err error
}

func (s failingSearch) FindHolders(context.Context, *metadata.Topic, []byte) (partition.Holders, error) {
	return partition.Holders{}, fmt.Errorf("search: %w", s.err)
}

// putAwayFromHome starts a topic of three partitions, in which one that is not a key's home holds
// that key.
func (f *fixture) putAwayFromHome(key, value string) (holder int32) {
	f.recreate(3)
	f.StartAll()
	holder = (f.topic().Partitions.HomeOf([]byte(key)) + 1) % 3
	f.put(holder, key, value)
	return holder
}

// readHistory returns the records of a key as "partition:value", with "deleted" for a tombstone.
func (f *fixture) readHistory(key string) (values []string) {
	page, err := f.Brokers[BrokerA].Fetcher().Fetch(f.T.Context(), &v1.FetchRequest{
		Topic: name, Filter: &v1.Filter{Key: rpc.Payload([]byte(key), v1.Encoding_DATA)},
	})
	f.must(err)
	for _, r := range page.GetRecords() {
		value := string(r.GetValue().GetData())
		if r.GetTombstone() {
			value = "deleted"
		}
		values = append(values, fmt.Sprintf("%d:%s", r.GetPartition(), value))
	}
	slices.Sort(values)
	return values
}

func TestErasureWithAnIncompleteSearchMarksEveryPartition(t *testing.T) {
	bubble(t, func(t *testing.T, f *fixture) {
		f.Policy.Compaction = false // so that only the erasure can remove the value
		holder := f.putAwayFromHome("k", "secret")
		f.put(holder, "other", "kept")
		f.Brokers[BrokerA].Compaction.Appender = failingSearch{f.World, storage.ErrTooLarge}
		_, err := f.service().Erase(t.Context(), f.topic(), 0, compactor.Key{Bytes: []byte("k")})
		f.must(err)
		f.awaitRequests()
		if got := f.readHistory("k"); !slices.Equal(got, []string{"0:deleted", "1:deleted", "2:deleted"}) {
			t.Errorf("the key has %v, want only a tombstone in each partition", got)
		}
		f.expectLast("other", "kept")
	})
}

func TestErasureWithAFailedSearchDeletesNothing(t *testing.T) {
	bubble(t, func(t *testing.T, f *fixture) {
		f.putAwayFromHome("k", "kept")
		f.Brokers[BrokerA].Compaction.Appender = failingSearch{f.World, storage.ErrUnavailable}
		_, err := f.service().Erase(t.Context(), f.topic(), 0, compactor.Key{Bytes: []byte("k")})
		if n := len(f.topic().Compaction.Erasures); !errors.Is(err, storage.ErrUnavailable) || n > 0 {
			t.Errorf("%d erasures have started: %v", n, err)
		}
		f.expectLast("k", "kept")
	})
}

// skewedClocks gives each partition its own clock, and records the time of the last marker.
type skewedClocks struct {
	compactor.Appender
	skews  map[int32]time.Duration
	marked storage.Time
}

func (s *skewedClocks) read(partition int32) storage.Time {
	return storage.Time(time.Now().Add(s.skews[partition]).UnixNano())
}

func (s *skewedClocks) Checkpoint(
	ctx context.Context, t *metadata.Topic, r *metadata.Range,
) (compaction.Appended, error) {
	at, err := s.Appender.Checkpoint(ctx, t, r)
	at.Time = s.read(r.Partition.Number)
	return at, err
}

func (s *skewedClocks) AppendMarker(
	ctx context.Context, t *metadata.Topic, r *metadata.Range, key []byte, headers ...batch.RecordHeader,
) (compaction.Appended, error) {
	at, err := s.Appender.AppendMarker(ctx, t, r, key, headers...)
	at.Time = s.read(r.Partition.Number)
	s.marked = at.Time
	return at, err
}

func TestMarkerLiesBetweenOldAndNewRecordsOnEveryClock(t *testing.T) {
	inv.Covers(t, "INV-I2")
	bubble(t, func(t *testing.T, f *fixture) {
		holder := f.putAwayFromHome("k", "old")
		ahead, behind := (holder+1)%3, (holder+2)%3
		clocks := &skewedClocks{Appender: f.World, skews: map[int32]time.Duration{
			ahead: 20 * time.Second, behind: -20 * time.Second,
		}}
		f.Brokers[BrokerA].Compaction.Appender = clocks
		old := clocks.read(ahead)
		_, err := f.service().Erase(t.Context(), f.topic(), 0, compactor.Key{Bytes: []byte("k")})
		if next := clocks.read(behind); err != nil || clocks.marked <= old || next <= clocks.marked {
			t.Errorf("the marker has the time %d, want one between %d and %d: %v", clocks.marked, old, next, err)
		}
	})
}
