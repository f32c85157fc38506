// Package former finds the records that an earlier attempt of an idempotent request has stored,
// although the topic has changed its placement since.
//
// Each range deduplicates on its own, which suffices only while all attempts go to the same ranges
// under the same producer IDs. Two rules cover the rest:
//
//   - A broker sends a batch only to a segment that was opened before the placement which it used
//     ended. Package produce checks that.
//   - Before a broker uses a placement that can have a predecessor, it seals the open segments, and
//     loads the producer tables of all ranges.
//
// An attempt with a former placement is therefore in those tables, or will never be stored.
//
// It keeps only caches, and no goroutine outlives a call. match.go does no I/O.
package former

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/producers"
)

const (
	// maxLoads limits the ranges of a topic that are sealed and read at a time.
	maxLoads = 16
	// maxTopics bounds the cache. A full one is emptied, which also drops deleted topics.
	maxTopics = 1 << 16
	// maxLoadTime ends a load in time for a client with the default timeout to learn the cause.
	maxLoadTime  = 5 * time.Second
	pollInterval = 10 * time.Millisecond
)

// History reads sealed segments. See history.History for the contracts.
type History interface {
	Window() time.Duration
	LoadTable(ctx context.Context, t *metadata.Topic, next storage.SegmentID) (*producers.Table, error)
	ReadDurable(context.Context, producers.Location) ([]byte, error)
}

// Deps are a Loader's collaborators.
type Deps struct {
	History History
	// Topic returns a cached topic.
	Topic func(storage.TopicUID) (*metadata.Topic, error)
	// RequestSeal does not block, and drops repeated requests.
	RequestSeal func(storage.SegmentID)
}

// Loader loads the marks of topics. It is safe for concurrent use.
type Loader struct {
	Deps
	mu     sync.Mutex
	topics map[storage.TopicUID]*load
}

// load belongs to one placement of a topic. It keeps its progress between calls.
type load struct {
	placement metadata.Placement
	version   uint64
	turn      chan struct{} // its holder owns the other fields

	missing []storage.SegmentID // the next segment of each range that is not read yet
	marks   Marks
}

// New returns a loader.
func New(deps Deps) *Loader { return &Loader{Deps: deps, topics: map[storage.TopicUID]*load{}} }

// Load returns the marks of all batches that were stored with an earlier placement than t's, and of
// some later ones. They are empty once the history's window has passed. Errors wrap
// storage.ErrUnavailable.
func (l *Loader) Load(ctx context.Context, t *metadata.Topic) (Marks, error) {
	ctx, cancel := context.WithTimeout(ctx, maxLoadTime)
	defer cancel()
	marks, err := l.finishLoad(ctx, t.UID, l.findLoad(t))
	if err != nil && !errors.Is(err, storage.ErrTopicNotFound) { // the append reports a deletion
		return Marks{}, fmt.Errorf("the partitions or the partitioner of topic %s have changed, so all its ranges "+
			"are needed to detect duplicates: %s: %w", t.Name, storage.Text(err), storage.ErrUnavailable)
	}
	return marks, nil
}

// findLoad returns the load of t's placement, or of a later one, which serves as well.
func (l *Loader) findLoad(t *metadata.Topic) *load {
	l.mu.Lock()
	defer l.mu.Unlock()
	d := l.topics[t.UID]
	if d != nil && (d.placement == t.Placement() || d.version > t.MetaVersion) {
		return d
	}
	d = &load{
		placement: t.Placement(), version: t.MetaVersion, turn: make(chan struct{}, 1),
		marks: NewMarks(t.MostPartitions()),
	}
	for _, r := range t.Owners() {
		d.missing = append(d.missing, storage.SegmentID{Range: r.ID, Seq: r.NextSegment})
	}
	if len(l.topics) >= maxTopics {
		clear(l.topics)
	}
	l.topics[t.UID] = d
	return d
}

func (l *Loader) finishLoad(ctx context.Context, uid storage.TopicUID, d *load) (Marks, error) {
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
		l.expireMarks(uid, d.version)
	}
	return d.marks, nil
}

// readMissing keeps each table that it reads, so that a slow or blocked range does not make the
// next call repeat the others. The caller must hold the turn.
func (l *Loader) readMissing(ctx context.Context, d *load) error {
	var mu sync.Mutex // guards read and d.marks
	read := map[storage.SegmentID]bool{}
	var loads errgroup.Group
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
			d.marks.Add(table)
			read[next] = true
			return nil
		})
	}
	err := loads.Wait()
	d.missing = slices.DeleteFunc(d.missing, func(id storage.SegmentID) bool { return read[id] })
	return err
}

// expireMarks drops a topic's marks after the history's window, unless they have been replaced.
func (l *Loader) expireMarks(uid storage.TopicUID, version uint64) {
	time.AfterFunc(l.History.Window(), func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		if d := l.topics[uid]; d != nil && d.version == version {
			l.topics[uid] = &load{placement: d.placement, version: version, turn: d.turn}
		}
	})
}

// sealAndRead returns the producer table that precedes a segment, which need not exist.
func (l *Loader) sealAndRead(ctx context.Context, next storage.SegmentID) (*producers.Table, error) {
	for {
		t, err := l.Topic(next.Range.Topic)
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
