// Package upkeep keeps a broker's local replicas consistent with the metadata. It runs on every
// broker.
//
//   - finish.go finalizes the replicas of sealed segments and drops those of abandoned ones.
//   - heal.go scrubs replicas, rebuilds missing or corrupt ones, and deletes reassigned ones.
//   - unusable.go replaces the open segments whose local replica is damaged.
//
// If the disk has no room for a replica, both withdraw the broker from the replica set. While that
// is unsafe, incomplete.go reports the replica.
//
// Run owns all goroutines. Each loop compares the disk with the metadata, so it resumes after a
// crash. A replica that the metadata does not mention is never deleted: the Keeper moves it to the
// salvage directory.
package upkeep

import (
	"context"
	"iter"
	"log/slog"
	"sync/atomic"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/services/segments/repair/pacing"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/replication"
)

// ControlPlane reads the metadata and confirms new replicas.
type ControlPlane interface {
	CachedTopicByUID(storage.TopicUID) (*metadata.Topic, bool)
	// ReadTopic is a linearizable read.
	ReadTopic(ctx context.Context, name string) (*metadata.Topic, error)
	UpdateReplicas(context.Context, metadata.UpdateReplicas) (*metadata.Segment, error)
	Watch() *watch.Watcher
}

// Replicas holds the operations of the seal protocol.
type Replicas interface {
	Fence(ctx context.Context, id storage.SegmentID, header []byte) (rangelog.FenceResponse, error)
	Extend(
		ctx context.Context, id storage.SegmentID, holder storage.BrokerID, end storage.End,
	) (storage.End, storage.Digest, error)
	Seal(context.Context, storage.SegmentID, storage.End, storage.Digest) error
	Drop(context.Context, storage.SegmentID) error
}

// Local holds the replica operations that are not available remotely.
type Local interface {
	// Rejoin lets a follower's replica of an earlier boot take appends again.
	Rejoin(context.Context, storage.SegmentID) error
	// Fenced reports whether a replica is fenced and neither sealed nor dropped.
	Fenced(storage.SegmentID) bool
	// ResolveAsUnknown completes the waiting appends without acknowledging any, because too few
	// replicas held the sealed end.
	ResolveAsUnknown(storage.SegmentID, storage.End)
}

// Healer verifies and rebuilds local replicas of sealed segments.
type Healer interface {
	// Heal ensures that this broker has a verified replica.
	Heal(ctx context.Context, seg *metadata.Segment) error
	// AdmitCatchUp claims the space for the rest of a short replica, until done is called.
	AdmitCatchUp(seg *metadata.Segment) (done func(), _ error)
	// CheckCopy reads the whole local replica and compares it with the metadata.
	CheckCopy(seg *metadata.Segment, pace func(n int) error) error
}

// Store lists the replicas on this broker's disk.
type Store interface {
	Live() []storage.SegmentID
	LiveOfTopic(storage.TopicUID) []storage.SegmentID
	// TakeChanged returns the replicas that were opened or fenced since the last call.
	TakeChanged() []storage.SegmentID
	IsLive(storage.SegmentID) bool
	// VerifyOpen reads an open replica, and returns storage.ErrCorrupt if its file is damaged.
	VerifyOpen(id storage.SegmentID, pace func(n int) error) error
	// StayFullWithout keeps the deletion of a live replica from ending the state of a full disk.
	StayFullWithout(storage.SegmentID)
	// ForgetRefusals undoes StayFullWithout.
	ForgetRefusals()
	workqueue.Disk
}

// Keeper saves records that the cluster has lost. See salvage.Keeper for the contracts.
type Keeper interface {
	Protect(storage.SegmentID) error
	Collect(context.Context, []storage.SegmentID) error
}

// keepNothing is the default Keeper.
type keepNothing struct{}

func (keepNothing) Protect(storage.SegmentID) error                    { return nil }
func (keepNothing) Collect(context.Context, []storage.SegmentID) error { return nil }

// Deps are the collaborators of an Upkeep.
type Deps struct {
	Self         storage.BrokerID
	Boot         storage.Boot
	ControlPlane ControlPlane
	Topics       iter.Seq[*metadata.Topic] // all cached topics, active or draining
	Own          Replicas
	Local        Local
	Healer       Healer
	Store        Store
	Keeper       Keeper // optional
	RequestSeal  func(storage.SegmentID, replication.Reason)
	Pacer        *pacing.Pacer
	Logger       *slog.Logger
	// CanSealWithoutSelf reports whether enough other replicas of an open segment are usable.
	CanSealWithoutSelf func(*metadata.Segment) bool
	// Withdraw removes this broker from a segment for which it has no room, if that is safe. The
	// local replica has no records from held on.
	Withdraw func(ctx context.Context, t *metadata.Topic, seg *metadata.Segment, held storage.End) error
}

// Upkeep maintains the local replicas of one broker.
type Upkeep struct {
	deps       Deps
	suspects   suspects
	incomplete incomplete
	unusable   unusable
	settled    atomic.Bool
	catchUps   chan struct{} // see maxCatchUps
	withdrawal chan struct{} // see catchUpOrWithdraw
	// givenUp is the last argument of Store.StayFullWithout, or nil: see reviewGivenUp.
	givenUp atomic.Pointer[storage.SegmentID]
}

// New returns the upkeep of a broker. It does no I/O.
func New(deps Deps) *Upkeep {
	if deps.Keeper == nil {
		deps.Keeper = keepNothing{}
	}
	return &Upkeep{
		deps:       deps,
		suspects:   suspects{ids: map[storage.SegmentID]bool{}, wake: make(chan struct{}, 1)},
		incomplete: incomplete{ids: map[storage.SegmentID]bool{}},
		unusable:   unusable{refusesFence: map[storage.SegmentID]bool{}},
		catchUps:   make(chan struct{}, maxCatchUps),
		withdrawal: make(chan struct{}, 1),
	}
}

// Run runs the loops until ctx ends.
func (u *Upkeep) Run(ctx context.Context) error {
	var loops jobs.Group
	loops.Start(ctx, "replica-sealing", u.FinishLoop)
	loops.Start(ctx, "replica-repair", u.healLoop)
	loops.Start(ctx, "replica-scrub", u.scrubLoop)
	loops.Start(ctx, "replica-scrub", u.scrubOpenLoop)
	loops.Wait()
	return nil
}

// Sealed iterates over the sealed segments of topics that need replicas.
func Sealed(topics iter.Seq[*metadata.Topic]) iter.Seq2[*metadata.Topic, *metadata.Segment] {
	return listSealed(topics, watch.Changes{All: true})
}

// listSealed is Sealed for the ranges that may have changed.
func listSealed(topics iter.Seq[*metadata.Topic], changes watch.Changes) iter.Seq2[*metadata.Topic, *metadata.Segment] {
	return func(yield func(*metadata.Topic, *metadata.Segment) bool) {
		for t := range topics {
			for r := range workqueue.Ranges(changes, t) {
				for _, seg := range r.Sealed {
					if t.NeedsReplicas(seg) && !yield(t, seg) {
						return
					}
				}
			}
		}
	}
}
