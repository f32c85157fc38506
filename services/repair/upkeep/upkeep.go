// Package upkeep brings a broker's own copies to what is recorded. Every broker does that, whether it coordinates topics or not.
//
//   - finish.go: a copy of a segment that was sealed gets the recorded end, one of an abandoned segment goes;
//   - heal.go: a copy that is missing or damaged is made anew, and one that the record gives to other brokers is removed.
//
// Run owns all goroutines. Each loop compares what is recorded with what is there, so after a crash the next look goes on. What no record speaks of is left alone.
package upkeep

import (
	"context"
	"iter"
	"log/slog"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/replication"
)

// ControlPlane is what is recorded.
type ControlPlane interface {
	CachedTopicByUID(storage.TopicUID) (*metadata.Topic, bool)
	// ReadTopic reads a topic behind everything that was decided before the call.
	ReadTopic(ctx context.Context, name string) (*metadata.Topic, error)
	UpdateReplicas(context.Context, metadata.UpdateReplicas) (*metadata.Segment, error)
	Watch() *watch.Watcher
}

// Replicas are the own replicas, as a pass sees them.
type Replicas interface {
	Fence(ctx context.Context, id storage.SegmentID, header []byte) (rangelog.Vote, error)
	Extend(ctx context.Context, id storage.SegmentID, holder storage.BrokerID, end storage.End) (storage.End, storage.Digest, error)
	Seal(context.Context, storage.SegmentID, storage.End, storage.Digest) error
	Drop(context.Context, storage.SegmentID) error
}

// Local is what only the own broker's replicas are asked for.
type Local interface {
	// Rejoin lets a follower's replica of an earlier boot take appends again.
	Rejoin(context.Context, storage.SegmentID) error
	// Fenced reports whether a replica is fenced and neither sealed nor dropped.
	Fenced(storage.SegmentID) bool
	// ResolveAsUnknown leaves appends that wait for the recorded end of a segment without an acknowledgement: too few copies held it.
	ResolveAsUnknown(storage.SegmentID, storage.End)
}

// Copies are the own copies of sealed segments.
type Copies interface {
	// Heal puts a proved copy here, if there is none.
	Heal(ctx context.Context, seg *metadata.Segment) error
	// CheckCopy reads the own copy whole and compares it with the record.
	CheckCopy(seg *metadata.Segment, pace func(n int) error) error
}

// Store lists what lies on this broker's disk.
type Store interface {
	Live() []storage.SegmentID
	List() ([]storage.SegmentID, error)
}

// Deps are the collaborators of an Upkeep.
type Deps struct {
	Self         storage.BrokerID
	Boot         storage.Boot
	ControlPlane ControlPlane
	Topics       iter.Seq[*metadata.Topic] // all that are known here
	Own          Replicas
	Local        Local
	Copies       Copies
	Store        Store
	RequestSeal  func(storage.SegmentID, replication.Reason)
	Logger       *slog.Logger
}

// Upkeep looks after one broker's copies.
type Upkeep struct {
	deps     Deps
	suspects suspects
	settled  atomic.Bool
	healed   bool // the last look at the own copies found nothing to do; the loop's own
}

// New returns the upkeep of a broker. It does no I/O.
func New(deps Deps) *Upkeep {
	return &Upkeep{deps: deps, suspects: suspects{ids: map[storage.SegmentID]bool{}, wake: make(chan struct{}, 1)}}
}

// Run runs the loops until ctx ends.
func (u *Upkeep) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { u.FinishLoop(ctx); return nil })
	g.Go(func() error { u.healLoop(ctx); return nil })
	g.Go(func() error { u.scrubLoop(ctx); return nil })
	return g.Wait()
}

// Sealed are the sealed segments with data of some topics.
func Sealed(topics iter.Seq[*metadata.Topic]) iter.Seq2[*metadata.Topic, *metadata.Segment] {
	return func(yield func(*metadata.Topic, *metadata.Segment) bool) {
		for t := range topics {
			for _, r := range t.Ranges() {
				for _, seg := range r.Closed {
					if seg.HasData() && !yield(t, seg) {
						return
					}
				}
			}
		}
	}
}
