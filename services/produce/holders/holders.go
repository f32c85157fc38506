// Package holders finds the partitions that hold a key. Kafka producers choose their partitions
// themselves, so only the records can tell.
//
//   - holders.go searches for given keys, for tombstones, erasures and conditional appends.
//   - inherited.go searches for values from before a conversion or added partitions.
//   - fit.go finds the partitioner of a topic's Kafka producers.
//   - known.go remembers what earlier searches have read.
//   - limits.go limits the warnings for each topic.
//
// It keeps only caches, and no goroutine outlives a call.
package holders

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/internal/slots"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

const (
	// maxScansPerSearch leaves some of an account's slots to its other calls.
	maxScansPerSearch = 4
	// A search that times out counts as too large after minWorkBytes, or if it never paused for
	// maxPause. Looking for one key in one range counts as lookupBytes.
	minWorkBytes, lookupBytes = 8 << 20, 1 << 10
	maxPause                  = time.Second
	// maxCached bounds each cache. A full one is emptied, which also drops deleted topics.
	maxCached = 1 << 16
)

// Scan is fetch.Service.ScanRange.
type Scan func(
	ctx context.Context, t *metadata.Topic, r *metadata.Range, from storage.Offset, keys []storage.Position,
	visit func(data []byte, end storage.End, skipped bool) bool,
) error

// Finder searches topics that have several partitions. It is safe for concurrent use.
type Finder struct {
	scan  Scan
	slots *slots.Pool

	mu sync.Mutex
	// If the writers agree on all but a few keys, a search reads only what is new since the last.
	known   map[rangeLayout]knownPart
	watched map[topicLayout]*watched
}

type rangeLayout struct {
	id     storage.RangeID
	layout partition.Topic
}

// New returns a finder.
func New(scan Scan) *Finder {
	return &Finder{
		scan: scan, slots: slots.NewForScans(),
		known: map[rangeLayout]knownPart{}, watched: map[topicLayout]*watched{},
	}
}

// Query says what to search for.
type Query struct {
	Keys [][]byte
	// Owner is the account whose slots the search uses.
	Owner string
	Limit time.Duration
	// HasMisplacedKeys means that keys have moved, or are known to be outside their homes.
	HasMisplacedKeys bool
	// NotAtHome has the keys whose home got no tombstone. FindInherited searches its past too.
	NotAtHome map[string]bool
}

// Found is the result of a search.
type Found struct {
	// Keys has the keys that were found outside their home.
	Keys map[string]partition.Holders
	// Complete is false if the topic is too large for the time limit, or IsDamaged.
	Complete, IsDamaged bool
	// MayHaveMissed means that the search is incomplete, and that the topic can have keys outside
	// their homes.
	MayHaveMissed bool
	// Scanned is the number of bytes that were decoded.
	Scanned int
}

// search is the state of one call of Find.
type search struct {
	*Finder
	Query
	topic            *metadata.Topic
	current          map[storage.RangeID]bool // the ranges since the topic became partitioned
	scanned, lookups atomic.Int64
	sawStray         atomic.Bool // any key outside its home

	mu       sync.Mutex
	found    map[string]partition.Holders
	advanced time.Time // when a batch or a range was last finished
	paused   bool
}

func (f *Finder) newSearch(t *metadata.Topic, q Query) *search {
	s := &search{
		Finder: f, Query: q, topic: t, current: map[storage.RangeID]bool{}, found: map[string]partition.Holders{},
		advanced: time.Now(),
	}
	for _, r := range t.Owners() {
		for ; r != nil && r.Partition.Pinned && !s.current[r.ID]; r = parentOf(t, r) {
			s.current[r.ID] = true
		}
	}
	return s
}

// Find searches the records that were acknowledged before t was read. It stops at the time limit,
// and fails with storage.ErrUnavailable while a range cannot be read.
func (f *Finder) Find(ctx context.Context, t *metadata.Topic, q Query) (Found, error) {
	s := f.newSearch(t, q)
	limited, cancel := context.WithTimeout(ctx, q.Limit)
	defer cancel()
	err := s.eachPartition(limited, s.findTraces)
	mayHaveMissed := err != nil && (s.sawStray.Load() || q.HasMisplacedKeys)
	if err == nil && len(s.found) > 0 {
		err = s.checkHomes(limited)
	}
	out := Found{Keys: s.found, Complete: err == nil, MayHaveMissed: mayHaveMissed, Scanned: int(s.scanned.Load())}
	out.IsDamaged = err != nil && limited.Err() == nil
	return out, s.keepRetryable(ctx, limited, err)
}

// keepRetryable returns storage.ErrUnavailable if a retry could finish a search that ended with
// err, and otherwise nil. limited is ctx with the search's time limit.
func (s *search) keepRetryable(ctx, limited context.Context, err error) error {
	switch {
	case err == nil:
		return nil
	case ctx.Err() != nil:
	case limited.Err() != nil: // a retry helps only if the search had to wait
		if paused := s.noteProgress(); !paused || s.scanned.Load()+s.lookups.Load()*lookupBytes >= minWorkBytes {
			return nil
		}
	case !rpc.Retryable(err): // damaged records matter only in a topic with keys outside their homes
		return nil
	}
	return fmt.Errorf("cannot find the partitions that hold a key: %s: %w", storage.Text(err), storage.ErrUnavailable)
}

// noteProgress reports whether the search has ever been without progress for maxPause.
func (s *search) noteProgress() (paused bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.paused = s.paused || time.Since(s.advanced) >= maxPause
	s.advanced = time.Now()
	return s.paused
}

func parentOf(t *metadata.Topic, r *metadata.Range) *metadata.Range {
	if len(r.Parents) == 0 {
		return nil
	}
	return t.Range(r.Parents[0].Range) // the ranges of a partitioned topic never merge
}

// eachPartition calls do for all ranges: concurrently for the partitions, and oldest first within
// one.
func (s *search) eachPartition(ctx context.Context, do func(context.Context, *metadata.Range) error) error {
	scans, ctx := each.WithContext(ctx)
	scans.SetLimit(maxScansPerSearch)
	for n := range int32(s.topic.Partitions.Count) {
		scans.Go(func() error {
			for _, r := range s.topic.Partition(n) {
				if err := ctx.Err(); err != nil { // do hashes every key before it looks at ctx
					return err
				}
				if err := do(ctx, r); err != nil {
					return err
				}
				s.noteProgress()
			}
			return nil
		})
	}
	return scans.Wait()
}

// precedes reports whether r is, or is an ancestor of, the active range of a partition.
func (s *search) precedes(r *metadata.Range, number int32) bool {
	return !s.current[r.ID] || r.Slice.Holds(partition.PositionOf(number))
}

// isOutsideHome reports whether a record of a key in r is outside the key's home. The records
// that the home has inherited are at home.
func (s *search) isOutsideHome(r *metadata.Range, key []byte) bool {
	home := s.topic.Partitions.HomeOf(key)
	return r.Partition.Number != home && !s.precedes(r, home)
}

// findTraces notes the last record of each key that r holds outside the key's home.
func (s *search) findTraces(ctx context.Context, r *metadata.Range) error {
	wanted, id := map[string]bool{}, rangeLayout{r.ID, s.topic.Partitions.Layout()}
	for _, key := range s.Keys {
		if s.isOutsideHome(r, key) {
			wanted[string(key)] = true
		}
	}
	known := s.loadKnown(id).since(r.FirstVisible()).without(wanted)
	if len(known.strays) > 0 {
		s.sawStray.Store(true)
	}
	isListed := true // every stray key so far
	return s.scanRecords(ctx, r, known.end, wanted, func(rec *batch.Record, origin origin) {
		if origin.shadow {
			return
		}
		if isListed && s.isOutsideHome(r, rec.Key) {
			isListed = known.addStray(rec.Key, origin.decoder.Offset())
			s.sawStray.Store(true)
		}
		if wanted[string(rec.Key)] {
			s.noteTrace(string(rec.Key), r.Partition.Number, partition.Trace{Tombstone: rec.Tombstone})
		}
	}, func(end storage.End, skipped bool) bool {
		if isListed && !skipped {
			known.end = end.Next()
			s.storeKnown(id, known)
		}
		return true
	})
}

func (s *search) noteTrace(key string, number int32, t partition.Trace) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.found[key].Others == nil {
		s.found[key] = partition.Holders{Others: map[int32]partition.Trace{}}
	}
	s.found[key].Others[number] = t
}

// checkHomes sets NotAtHome. A record at home does not count if one of the other holders follows
// it.
func (s *search) checkHomes(ctx context.Context) error {
	var atHome sync.Map
	err := s.eachPartition(ctx, func(ctx context.Context, r *metadata.Range) error {
		wanted := map[string]bool{}
		for key, h := range s.found {
			precedesHolder := slices.ContainsFunc(h.Moved(), func(number int32) bool { return s.precedes(r, number) })
			if s.precedes(r, s.topic.Partitions.HomeOf([]byte(key))) && !precedesHolder {
				wanted[key] = true
			}
		}
		return s.scanRecords(ctx, r, 0, wanted, func(rec *batch.Record, origin origin) {
			if wanted[string(rec.Key)] && !origin.shadow {
				atHome.Store(string(rec.Key), true)
				delete(wanted, string(rec.Key))
			}
		}, func(storage.End, bool) bool { return len(wanted) > 0 })
	})
	for key, h := range s.found {
		_, held := atHome.Load(key)
		h.NotAtHome = err == nil && !held
		s.found[key] = h
	}
	return err
}

// FindFirst reports whether the oldest record of a key in some range has one of these IDs, and how
// many bytes it has decoded. The topic can be elastic.
func (f *Finder) FindFirst(
	ctx context.Context, t *metadata.Topic, owner string, key []byte, ids []string,
) (found bool, scanned int, _ error) {
	s, position := f.newSearch(t, Query{Owner: owner}), storage.PositionOfKey(key)
	var matched atomic.Bool
	scans, ctx := each.WithContext(ctx)
	scans.SetLimit(maxScansPerSearch)
	for _, r := range t.Ranges() {
		if !r.KeySlice().Holds(position) {
			continue
		}
		scans.Go(func() error {
			if err := ctx.Err(); err != nil {
				return err
			}
			wanted := map[string]bool{string(key): true}
			return s.scanRecords(ctx, r, 0, wanted, func(rec *batch.Record, origin origin) {
				if wanted[string(rec.Key)] && !origin.shadow {
					matched.CompareAndSwap(false, slices.Contains(ids, origin.decoder.ID(rec)))
					clear(wanted)
				}
			}, func(storage.End, bool) bool { return len(wanted) > 0 })
		})
	}
	err := scans.Wait()
	return matched.Load(), int(s.scanned.Load()), err
}

// origin is what a search knows of a record besides its content.
type origin struct {
	appended storage.Time
	shadow   bool
	decoder  *batch.Decoder // positioned at the record
}

// scanRecords visits at least the records of r that have a wanted key, and none without a key.
// After each batch, it stops unless next returns true.
func (s *search) scanRecords(
	ctx context.Context, r *metadata.Range, from storage.Offset, wanted map[string]bool,
	visit func(*batch.Record, origin), next func(end storage.End, skipped bool) bool,
) error {
	if len(wanted) == 0 {
		return nil
	}
	positions := make([]storage.Position, 0, len(wanted))
	for key := range wanted {
		positions = append(positions, storage.PositionOfKey([]byte(key)))
	}
	release, err := s.slots.Acquire(ctx, s.Owner)
	if err != nil {
		return err
	}
	defer release()
	s.lookups.Add(int64(len(wanted)))
	var d batch.Decoder
	err = s.scan(ctx, s.topic, r, from, positions, func(data []byte, end storage.End, skipped bool) bool {
		h, _ := d.Open(data) // Err reports a failure
		s.scanned.Add(int64(h.PlainBytes))
		s.noteProgress()
		for rec := new(batch.Record); d.Next(rec); {
			if rec.Key != nil && d.Offset() >= r.FirstVisible() {
				visit(rec, origin{d.AppendTime(), h.IsShadow(), &d})
			}
		}
		return d.Err() == nil && next(end, skipped)
	})
	return errors.Join(err, d.Err())
}
