package holders

import (
	"context"
	"slices"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

const (
	// With two partitions, a wrong partitioner fits fitKeys different keys once in 2^64 topics.
	fitKeys = 64
	// fitBytes limits what is read from one offset on, if there are few keys.
	fitBytes = 1 << 20
)

// FindPartitioner compares the partitioners with a sample of the topic's keys. It ignores q.Keys,
// and fails as Find does if the sample is too small.
func (f *Finder) FindPartitioner(ctx context.Context, t *metadata.Topic, q Query) (partition.Fit, error) {
	s := &fitSearch{search: f.newSearch(t, q), fewest: t.FewestPartitions(), seen: map[storage.Position]bool{}}
	limited, cancel := context.WithTimeout(ctx, q.Limit)
	defer cancel()
	err := s.eachPartition(limited, s.sampleNewest)
	if err == nil && s.fit.IsTied() {
		err = s.eachPartition(limited, s.sampleOlder)
	}
	if s.fit.Keys >= fitKeys {
		err = nil
	}
	return s.fit, s.keepRetryable(ctx, limited, err)
}

// fitSearch is the state of one call of FindPartitioner. The search's mutex guards fit and seen.
type fitSearch struct {
	*search
	fewest int
	fit    partition.Fit
	seen   map[storage.Position]bool
}

func (s *fitSearch) hasEnough() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.fit.Keys >= fitKeys && !s.fit.IsTied()
}

// listStarts returns where the sealed segments with records begin, newest first, and then the
// range's start.
func listStarts(r *metadata.Range) (starts []storage.Offset) {
	for _, seg := range slices.Backward(r.Sealed) {
		if seg.Base > r.Start && seg.HasData() && !seg.HasOnlyControls() {
			starts = append(starts, seg.Base)
		}
	}
	return append(starts, r.Start)
}

// sampleNewest reads from the start of the last sealed segment, because the open one can be empty.
func (s *fitSearch) sampleNewest(ctx context.Context, r *metadata.Range) error {
	return s.sampleFrom(ctx, r, listStarts(r)[0])
}

// sampleOlder goes back to the start of a range, in steps that double.
func (s *fitSearch) sampleOlder(ctx context.Context, r *metadata.Range) (err error) {
	starts := listStarts(r)
	for i := 0; i < len(starts)-1 && err == nil; {
		i = min(2*i+1, len(starts)-1)
		err = s.sampleFrom(ctx, r, starts[i])
	}
	return err
}

func (s *fitSearch) sampleFrom(ctx context.Context, r *metadata.Range, from storage.Offset) error {
	if r.Len() == 0 || !s.current[r.ID] || r.Slice.Depth == 0 || s.hasEnough() {
		return nil
	}
	// A producer can use an earlier number of partitions until it refreshes its metadata.
	var counts []int
	for n := s.topic.Partitions.Count; n >= max(s.fewest, int(r.Partition.Number)+1); n-- {
		counts = append(counts, n)
	}
	read := 0
	release, err := s.slots.Acquire(ctx, s.Owner)
	if err != nil {
		return err
	}
	defer release()
	return s.scan(ctx, s.topic, r, from, nil, func(data []byte, _ storage.End, _ bool) bool {
		s.noteProgress()
		read += s.addBatch(data, r.Partition.Number, counts)
		return read < fitBytes && !s.hasEnough()
	})
}

// addBatch samples the new keys of a batch, and returns its decoded size.
func (s *fitSearch) addBatch(data []byte, number int32, counts []int) int {
	var d batch.Decoder
	h, _ := d.Open(data) // a damaged batch has no records
	s.mu.Lock()
	defer s.mu.Unlock()
	var keys [][]byte
	for r := new(batch.Record); len(keys) < fitKeys && d.Next(r); {
		// librdkafka spreads empty keys at random, and an erasure can put a tombstone anywhere.
		if at := storage.PositionOfKey(r.Key); len(r.Key) > 0 && !r.Tombstone && !s.seen[at] {
			s.seen[at] = true
			keys = append(keys, slices.Clone(r.Key))
		}
	}
	s.fit.Add(keys, number, counts)
	return int(h.PlainBytes)
}
