package holders

import (
	"context"
	"sync"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// giveUpFor is how long FindInherited leaves a topic alone that is too large to search without the
// key index. Otherwise each of its tombstones would wait for the whole time limit.
const giveUpFor = time.Minute

// Inherited is the result of FindInherited.
type Inherited struct {
	// Values has, by key and partition, the append time of each value that was found.
	Values map[string]map[int32]storage.Time
	// Complete is false if the topic is too large for the time limit, or has damaged records.
	// Values then has every partition that can have one.
	Complete bool
	// Scanned is the number of bytes that were decoded.
	Scanned int
}

// FindInherited finds the values that are older than their key's home, and are still its last
// record in another partition. Native consumers read them before the home, but Kafka consumers in
// any order. indexed says whether the topic has a key index. It fails as Find does.
func (f *Finder) FindInherited(ctx context.Context, t *metadata.Topic, q Query, indexed bool) (Inherited, error) {
	s := &inheritedSearch{search: f.newSearch(t, q), values: map[string]map[int32]storage.Time{}}
	out := Inherited{Values: s.values}
	if !indexed && f.update(t, func(w *watched) bool { return time.Since(w.gaveUp) < giveUpFor }) {
		s.assumeValues()
		return out, nil
	}
	limited, cancel := context.WithTimeout(ctx, q.Limit)
	defer cancel()
	err := s.eachPartition(limited, s.findValues)
	out.Complete, out.Scanned = err == nil, int(s.scanned.Load())
	if err = s.keepRetryable(ctx, limited, err); err != nil || out.Complete {
		return out, err
	}
	if limited.Err() != nil {
		f.update(t, func(w *watched) bool { return renew(&w.gaveUp, 0) })
	}
	s.assumeValues()
	return out, nil
}

// assumeValues notes a value wherever a key can have inherited one, as late as it can have been
// appended. A needless shadow tombstone deletes a key that is being deleted anyway.
func (s *inheritedSearch) assumeValues() {
	for _, r := range s.topic.Ranges() {
		if r.State != metadata.RangeSealed || len(r.Closed) == 0 || !r.SealedEnd.Holds(r.FirstVisible()) {
			continue
		}
		for _, key := range s.Keys {
			if !s.isInherited(r, key) {
				continue
			}
			if s.values[string(key)] == nil {
				s.values[string(key)] = map[int32]storage.Time{}
			}
			latest := s.values[string(key)]
			latest[r.Partition.Number] = max(latest[r.Partition.Number], r.Last().SealTime)
		}
	}
}

// inheritedSearch is the state of one call of FindInherited.
type inheritedSearch struct {
	*search
	valuesMu sync.Mutex
	values   map[string]map[int32]storage.Time
}

// selectKeys returns the keys whose inherited values r can have or replace.
func (s *inheritedSearch) selectKeys(r *metadata.Range) map[string]bool {
	s.valuesMu.Lock()
	defer s.valuesMu.Unlock()
	wanted := map[string]bool{}
	for _, key := range s.Keys {
		if _, found := s.values[string(key)][r.Partition.Number]; found || s.isInherited(r, key) {
			wanted[string(key)] = true
		}
	}
	return wanted
}

// findValues notes the inherited values in r, and forgets those that a record of r replaces.
func (s *inheritedSearch) findValues(ctx context.Context, r *metadata.Range) error {
	number, wanted := r.Partition.Number, s.selectKeys(r)
	return s.scanRecords(ctx, r, 0, wanted, func(rec *batch.Record, origin origin) {
		if !wanted[string(rec.Key)] {
			return
		}
		s.valuesMu.Lock()
		defer s.valuesMu.Unlock()
		switch key := string(rec.Key); {
		case rec.Tombstone || !s.isInherited(r, rec.Key):
			delete(s.values[key], number)
		case s.values[key] == nil:
			s.values[key] = map[int32]storage.Time{number: origin.appended}
		default:
			s.values[key][number] = origin.appended
		}
	}, func(storage.End, bool) bool { return true })
}

// isInherited reports whether r can hold a key, and is an ancestor of its home in a partition
// that did not get the tombstone.
func (s *inheritedSearch) isInherited(r *metadata.Range, key []byte) bool {
	home := s.topic.Partitions.HomeOf(key)
	missed := r.Partition.Number != home || s.NotAtHome[string(key)] && r.State == metadata.RangeSealed
	return missed && s.precedes(r, home) && r.KeySlice().Holds(storage.PositionOfKey(key))
}
