// Package retrydedup finds the records that an earlier attempt of an idempotent request has stored,
// although the topic has changed its placement since.
//
// Each range deduplicates on its own, which suffices only while all attempts go to the same ranges
// under the same producer IDs. Two rules cover the rest:
//
//   - A broker sends a batch only to a segment that was opened before the placement which it used
//     ended. Package produce checks that.
//   - Before a broker uses a placement that it knows to be recent, it seals the open segments, and
//     loads the producer tables of all ranges.
//
// An attempt with a former placement is therefore in those tables, or will never be stored.
//
// The metadata has the times of the last changes, but not the versions at which they happened, so
// each broker also notes the changes that it sees (changes.go). All other state is in memory.
// match.go does no I/O.
package retrydedup

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/producers"
)

const (
	// maxLoads limits the ranges of a topic that are sealed and read at a time.
	maxLoads = 16
	// maxLoadTime ends a load in time for a client with the default timeout to learn the cause.
	maxLoadTime  = 5 * time.Second
	pollInterval = 10 * time.Millisecond
)

// History reads sealed segments. See history.History for the contracts.
type History interface {
	CheckDurable(ctx context.Context, at producers.Location, quorum int) error
	Window() time.Duration
	LoadTable(ctx context.Context, t *metadata.Topic, next storage.SegmentID) (*producers.Table, error)
	ReadDurable(context.Context, producers.Location) ([]byte, error)
}

// Topics is the broker's metadata cache. See package controlplane for the contracts.
type Topics interface {
	CachedActiveTopic(storage.TopicUID) (*metadata.Topic, error)
	CachedTopicsOfAllShards() iter.Seq[*metadata.Topic]
	Watch() *watch.Watcher
}

// Deps are a Loader's collaborators.
type Deps struct {
	History History
	Topics  Topics
	// CatchUp returns nil once the cache has all changes from before the call. It may be nil if Run
	// is not called.
	CatchUp func(context.Context) error
	// RequestSeal does not block, and drops repeated requests.
	RequestSeal func(storage.SegmentID)
	Now         func() time.Time
}

// Loader loads the marks of topics. It is safe for concurrent use.
type Loader struct {
	Deps
	mu     sync.RWMutex
	topics map[storage.TopicUID]placement
	loads  map[storage.TopicUID]*load
	// replaying means that the cache can still be applying changes from before the broker started.
	replaying bool
}

// load belongs to one placement of a topic. It keeps its progress between calls.
type load struct {
	version uint64
	turn    chan struct{} // its holder owns the other fields

	missing []storage.SegmentID // the next segment of each range that is not read yet
	marks   Marks
}

// New returns a loader.
func New(deps Deps) *Loader {
	return &Loader{
		Deps: deps, topics: map[storage.TopicUID]placement{}, loads: map[storage.TopicUID]*load{},
		replaying: deps.CatchUp != nil,
	}
}

// Load returns the marks of the batches that were stored within the history's window and with an
// earlier placement than t's, and of some later ones. It returns none, and does no I/O, unless a
// change within that window can have moved the request. named says whether any of its records names
// a partition. Errors wrap storage.ErrUnavailable.
func (l *Loader) Load(ctx context.Context, t *metadata.Topic, named bool) (Marks, error) {
	if !l.HasRecentChange(t, named) {
		return Marks{}, nil
	}
	ctx, cancel := context.WithTimeout(ctx, maxLoadTime)
	defer cancel()
	marks, err := l.finishLoad(ctx, l.findLoad(t, l.observe(t)))
	if err != nil && !errors.Is(err, storage.ErrTopicNotFound) { // the append reports a deletion
		return Marks{}, fmt.Errorf("the partitions or the partitioner of topic %s have changed, so all its ranges "+
			"are needed to detect duplicates: %s: %w", t.Name, storage.Text(err), storage.ErrUnavailable)
	}
	return marks, nil
}

// HasRecentChange reports whether Load may have to read producer tables.
func (l *Loader) HasRecentChange(t *metadata.Topic, named bool) bool {
	p := l.observe(t)
	until := p.lastChange(named).until
	return !until.IsZero() && l.Now().Before(until)
}

// HasRecentConversion reports whether Load can find batches from before a conversion.
func (l *Loader) HasRecentConversion(t *metadata.Topic) bool {
	return l.HasRecentChange(t, true) && l.Now().Before(l.observe(t).converted)
}

// findLoad returns the load of t's placement, or of a later one, which serves as well. t can be
// older than p.
func (l *Loader) findLoad(t *metadata.Topic, p placement) *load {
	l.mu.Lock()
	defer l.mu.Unlock()
	uid, version := t.UID, t.MetaVersion
	d := l.loads[uid]
	if d != nil && d.version >= min(p.version, version) {
		return d
	}
	d = &load{version: version, turn: make(chan struct{}, 1), marks: NewMarks(t.PeakPartitions())}
	for _, r := range t.Owners() {
		d.missing = append(d.missing, storage.SegmentID{Range: r.ID, Seq: r.NextSegment})
	}
	l.loads[uid] = d
	time.AfterFunc(p.named.until.Sub(l.Now()), func() { l.dropLoad(uid, version) })
	return d
}

// dropLoad frees a topic's marks, unless they have been replaced.
func (l *Loader) dropLoad(uid storage.TopicUID, version uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if d := l.loads[uid]; d != nil && d.version == version {
		delete(l.loads, uid)
	}
}

func (l *Loader) finishLoad(ctx context.Context, d *load) (Marks, error) {
	select {
	case d.turn <- struct{}{}:
		defer func() { <-d.turn }()
	case <-ctx.Done():
		return Marks{}, ctx.Err()
	}
	if len(d.missing) > 0 {
		if err := l.readMissing(ctx, d); err != nil {
			return Marks{}, err
		}
	}
	return d.marks, nil
}

// readMissing keeps each table that it reads, so that a slow or blocked range does not make the
// next call repeat the others. The caller must hold the turn.
func (l *Loader) readMissing(ctx context.Context, d *load) error {
	var mu sync.Mutex // guards read and d.marks
	read := map[storage.SegmentID]bool{}
	since := storage.Time(l.Now().Add(-l.History.Window()).UnixNano())
	var loads each.ErrGroup
	loads.SetLimit(maxLoads)
	for _, next := range d.missing {
		loads.Go(func() error {
			if err := ctx.Err(); err != nil {
				return err
			}
			table, err := l.sealAndRead(ctx, next)
			if err != nil {
				return err
			}
			mu.Lock()
			defer mu.Unlock()
			d.marks.Add(table, since)
			read[next] = true
			return nil
		})
	}
	err := loads.Wait()
	d.missing = slices.DeleteFunc(d.missing, func(id storage.SegmentID) bool { return read[id] })
	return err
}

// sealAndRead returns the producer table that precedes a segment, which need not exist.
func (l *Loader) sealAndRead(ctx context.Context, next storage.SegmentID) (*producers.Table, error) {
	for {
		t, err := l.Topics.CachedActiveTopic(next.Range.Topic)
		if err != nil {
			return nil, err
		}
		switch r := t.Range(next.Range); {
		case r == nil || r.NextSegment < next.Seq: // the cache is behind
		case r.Open != nil && r.Open.ID.Seq < next.Seq:
			l.RequestSeal(r.Open.ID)
		default:
			return l.History.LoadTable(ctx, t, next)
		}
		if pause.For(ctx, pollInterval) != nil {
			return nil, fmt.Errorf("the open segment of range %s is not sealed yet", next.Range)
		}
	}
}
