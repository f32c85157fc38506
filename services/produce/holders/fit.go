package holders

import (
	"context"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/partition"
)

const (
	// With two partitions, a wrong partitioner fits fitKeys different keys once in 2^64 topics.
	fitKeys = 64
	// fitBytes limits what is read of a range that has few keys.
	fitBytes = 1 << 20
)

// FindPartitioner returns the partitioner that fits a sample of the topic's keys: see
// partition.Fit. It ignores q.Keys, and fails as Find does if the sample is too small.
func (f *Finder) FindPartitioner(ctx context.Context, t *metadata.Topic, q Query) (partition.Partitioner, error) {
	s := &fitSearch{search: f.newSearch(t, q), fewest: t.FewestPartitions(), seen: map[string]bool{}}
	limited, cancel := context.WithTimeout(ctx, q.Limit)
	defer cancel()
	err := s.eachPartition(limited, s.sampleRange)
	if s.hasEnough() {
		err = nil
	}
	return s.fit.Best(), s.keepRetryable(ctx, limited, err)
}

// fitSearch is the state of one call of FindPartitioner. The search's mutex guards fit and seen.
type fitSearch struct {
	*search
	fewest int
	fit    partition.Fit
	seen   map[string]bool
}

func (s *fitSearch) hasEnough() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.fit.Keys >= fitKeys
}

// sampleRange reads from the start of the last sealed segment, because the open one can be empty.
func (s *fitSearch) sampleRange(ctx context.Context, r *metadata.Range) error {
	if r.Len() == 0 || !s.current[r.ID] || r.Slice.Depth == 0 || s.hasEnough() {
		return nil
	}
	var counts []int
	for n := max(s.fewest, int(r.Partition.Number)+1); n <= s.topic.Partitions.Count; n++ {
		if partition.SliceOf(r.Partition.Number, n) == r.Slice {
			counts = append(counts, n)
		}
	}
	from, read := r.Start, 0
	for _, seg := range r.Closed {
		if seg.HasData() && !seg.HasOnlyControls() {
			from = seg.Base
		}
	}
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
		if len(r.Key) > 0 && !r.Tombstone && !s.seen[string(r.Key)] {
			s.seen[string(r.Key)] = true
			keys = append(keys, slices.Clone(r.Key))
		}
	}
	s.fit.Add(keys, number, counts)
	return int(h.PlainBytes)
}
