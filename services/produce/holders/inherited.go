package holders

import (
	"context"
	"sync"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// searchBackoff is how long FindInherited leaves a topic alone that is too large to search without
// the key index. Otherwise each of its tombstones would wait for the whole time limit.
const searchBackoff = time.Minute

// Inherited is the result of FindInherited.
type Inherited struct {
	// Values has, by key and partition, the append time of each value that was found.
	Values map[string]map[int32]storage.Time
	// Complete is false if the topic is too large for the time limit, or IsDamaged.
	Complete, IsDamaged bool
	// Scanned is the number of bytes that were decoded.
	Scanned int
}

// FindInherited finds the values that are older than their key's home, and are still its last
// record in another partition. Native consumers read them before the home, but Kafka consumers in
// any order. indexed says whether the topic has a key index. It fails as Find does.
func (f *Finder) FindInherited(ctx context.Context, t *metadata.Topic, q Query, indexed bool) (Inherited, error) {
	if !indexed && f.update(t, func(w *watched) bool { return time.Since(w.gaveUp) < searchBackoff }) {
		return Inherited{}, nil
	}
	limited, cancel := context.WithTimeout(ctx, q.Limit)
	defer cancel()
	s := &inheritedSearch{search: f.newSearch(t, q), values: map[string]map[int32]storage.Time{}}
	err := s.eachPartition(limited, s.findValues)
	out := Inherited{Values: s.values, Complete: err == nil, Scanned: int(s.scanned.Load())}
	out.IsDamaged = err != nil && limited.Err() == nil
	if err = s.keepRetryable(ctx, limited, err); err == nil && !out.Complete && limited.Err() != nil {
		f.update(t, func(w *watched) bool { return renew(&w.gaveUp, 0) })
	}
	return out, err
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
	missed := r.Partition.Number != home || (s.NotAtHome[string(key)] && r.State == metadata.RangeSealed)
	return missed && s.precedes(r, home) && r.KeySlice().Holds(storage.PositionOfKey(key))
}
