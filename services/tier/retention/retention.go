// Package retention enforces retention policies: it evicts local replicas of uploaded segments and
// advances range start offsets. Package sweep deletes the expired data.
//
// A topic's coordinator decides from the metadata alone. Each broker drops its own replica after
// verifying the object. Disk pressure overrides local retention. Nothing expires while the clock is
// untrusted, and nothing expires or is evicted while tiering is paused.
//
// Run owns the goroutines. Buckets are contacted only before an eviction, and to read a page of
// which only some segments expire. An outage delays no other expiry.
package retention

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/controlplane/workqueue"
	"github.com/malachilog/malachi/services/tier/fold"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// ControlPlane records what is evicted and expired.
type ControlPlane interface {
	Tier(context.Context, metadata.TierCommand) (*metadata.Segment, error)
	UpdateReplicas(context.Context, metadata.UpdateReplicas) (*metadata.Segment, error)
	ReadAll(context.Context) (*metadata.Catalog, error)
	ReadState(context.Context) (*root.State, error)
	ReadTopic(ctx context.Context, name string) (*metadata.Topic, error)
}

// Deps are a Service's collaborators.
type Deps struct {
	Topics       *topics.View
	ControlPlane ControlPlane
	Fold         *fold.Service
	// ReadPage returns the segments of a folded entry.
	ReadPage func(context.Context, *metadata.Segment) (metadata.Page, error)
	// CheckEvictable returns nil if this broker can read the segment's object and tiering is not
	// paused.
	CheckEvictable func(context.Context, *metadata.Segment) error
	// SaveProducers is compactor.Service.SaveProducers.
	SaveProducers func(context.Context, *metadata.Topic, *metadata.Range, storage.Offset) error
	// SealWithTables is compactor.Service.SealWithTables.
	SealWithTables func(context.Context, *metadata.Topic, []*metadata.Range) error
	// BytesToFree returns how much disk space must be freed.
	BytesToFree func() uint64
	// FreeBytes returns the free disk space.
	FreeBytes func() (_ uint64, known bool)
	Logger    *slog.Logger
}

// Service performs this broker's share of eviction and expiry.
type Service struct {
	deps   Deps
	log    *slog.Logger
	topics *topics.View

	warnings pause.Limiter
}

// New returns the service. It does no I/O.
func New(deps Deps) *Service {
	return &Service{
		deps: deps, log: deps.Logger, topics: deps.Topics,
	}
}

// Run enforces retention until ctx is done.
func (s *Service) Run(ctx context.Context) {
	var loops jobs.Group
	loops.Start(ctx, "retention", s.retentionLoop)
	loops.Start(ctx, "eviction", s.evictLoop)
	loops.Start(ctx, "disk-pressure-eviction", s.diskPressureLoop)
	loops.Wait()
}

// retentionLoop enforces retention for the topics that this broker coordinates.
func (s *Service) retentionLoop(ctx context.Context) {
	s.topics.ScanLoop(ctx, func(ctx context.Context, t *metadata.Topic) storage.Time {
		if !s.topics.Leads(t.UID) {
			return storage.Never
		}
		hiddenDue := s.deleteHidden(ctx, t)
		if next := s.findNextDue(t); next != workqueue.Again {
			return min(next, hiddenDue)
		}
		if err := s.enforceRetention(ctx, t); err != nil && ctx.Err() == nil && s.warnings.Allow("enforce") {
			s.log.WarnContext(ctx, "failed to enforce a topic's retention policy", "topic", t.Name, "error", err)
		}
		return workqueue.Again
	}, nil, nil)
}

// findNextDue returns workqueue.Again if enforceRetention may have work now, and otherwise the time
// at which it first may. It does no I/O.
func (s *Service) findNextDue(t *metadata.Topic) storage.Time {
	in, needsPage := s.topics.Input(t, s.topics.Policy(t)), false
	in.OmitReasons, in.ReadPage = true, func(storage.SegmentID) []tiering.Segment { needsPage = true; return nil }
	plan := tiering.NewPlan(in)
	if needsPage || slices.ContainsFunc(plan.Actions, deletes) || s.isNearSegmentLimit(t) ||
		hasTimeAfter(t, in.Now+storage.Time(tiering.MaxSkew)) {
		return workqueue.Again
	}
	return plan.Next
}

func deletes(a tiering.Action) bool { return a.Kind == tiering.Evict || a.Kind == tiering.Advance }

// enforceRetention proposes a topic's due evictions and expiries. It stops at the first error; a
// later scan retries.
func (s *Service) enforceRetention(ctx context.Context, t *metadata.Topic) error {
	if s.topics.Paused() {
		return nil
	}
	// Seal times from a clock that ran ahead would delay expiry, but only a trusted clock may
	// correct them (INV-T12).
	if s.topics.ClockFault() == "" {
		if corrected, err := s.clampFutureTimes(ctx, t); corrected || err != nil {
			return err // the change triggers another scan
		}
	}
	t, actions, planErr := s.planDeletions(ctx, t)
	if t == nil {
		return planErr
	}
	for _, a := range actions {
		if s.topics.Paused() { // a long list of actions must not outlast a pause
			return nil
		}
		var err error
		switch a.Kind {
		case tiering.Evict:
			_, err = s.deps.ControlPlane.Tier(ctx, &metadata.DropLocal{
				TopicName:     t.Name,
				Topic:         t.UID,
				Segment:       a.Segment,
				ExpectVersion: uint64(t.Segment(a.Segment).ReplicaVersion),
				Wanted:        a.Local,
			})
		case tiering.Advance:
			s.log.InfoContext(ctx, "retention is advancing the start offset of a range",
				"topic", t.Name, "range", a.Range.String(), "start", uint64(a.Start))
			if err = s.AdvanceStart(ctx, t, a.Range, a.Start); errors.Is(err, storage.ErrConflict) {
				// The later actions expire newer records, which must not go before these.
				return planErr
			}
		default:
			continue // replicas handle uploads
		}
		if err != nil && !errors.Is(err, storage.ErrConflict) { // the next scan sees the newer metadata
			return err
		}
	}
	return errors.Join(planErr, s.pruneIfNearSegmentLimit(ctx, t))
}

// maxPagesPerPlan is half of the page cache, so that both plans and the split of a folded entry
// share one download. Each expiry triggers the next scan.
const maxPagesPerPlan = 64

// planDeletions returns the actions that are due and the topic that they refer
// to. A plan that deletes anything is made again after linearizable reads: the
// policy may have been relaxed, or the topic bound to another one (INV-C15).
// After an unreadable page it returns both the error and the actions that do not depend on it.
func (s *Service) planDeletions(ctx context.Context, t *metadata.Topic) (*metadata.Topic, []tiering.Action, error) {
	plan := func(t *metadata.Topic) (tiering.Plan, error) {
		in := s.topics.Input(t, s.topics.Policy(t))
		in.OmitReasons, in.MaxPages = true, maxPagesPerPlan
		return makePlan(ctx, t, in, s.deps.Fold.ReadPage)
	}
	if cached, err := plan(t); !slices.ContainsFunc(cached.Actions, deletes) {
		return t, nil, err
	}
	t, err := s.deps.ControlPlane.ReadTopic(ctx, t.Name)
	if err == nil {
		_, err = s.deps.ControlPlane.ReadState(ctx) // also updates the cache that Plan uses
	}
	if err != nil {
		return nil, nil, err
	}
	fresh, err := plan(t)
	return t, fresh.Actions, err
}

// propose submits cmd and ignores conflicts, because the next scan sees the newer metadata.
func (s *Service) propose(ctx context.Context, cmd metadata.TierCommand) error {
	if _, err := s.deps.ControlPlane.Tier(ctx, cmd); err != nil && !errors.Is(err, storage.ErrConflict) {
		return err
	}
	return nil
}

// limitWarningInterval rate-limits the warning about the segment limit.
const limitWarningInterval = time.Hour

// isNearSegmentLimit reports whether a topic has reached 80% of the segment limit, at which it
// rejects writes.
func (s *Service) isNearSegmentLimit(t *metadata.Topic) bool {
	return t.Segments() >= metadata.MaxSegmentsAt(s.topics.CachedState().Level)/5*4
}

// warnIfNearSegmentLimit is isNearSegmentLimit with a periodic warning.
func (s *Service) warnIfNearSegmentLimit(t *metadata.Topic) bool {
	if !s.isNearSegmentLimit(t) {
		return false
	}
	if s.warnings.AllowFor("limit", t.UID.String(), limitWarningInterval) {
		s.log.Warn("a topic is approaching the segment limit, at which it rejects writes",
			"topic", t.Name, "segments", t.Segments(), "most", metadata.MaxSegmentsAt(s.topics.CachedState().Level),
			"what_to_do", metadata.SegmentLimitHelp)
	}
	return true
}

// pruneIfNearSegmentLimit removes expired segments from the metadata without the grace period, and
// leaves their objects to the sweep. Neither expired segments nor a bucket outage may block writes.
func (s *Service) pruneIfNearSegmentLimit(ctx context.Context, t *metadata.Topic) error {
	if !s.warnIfNearSegmentLimit(t) || s.topics.ClockFault() != "" {
		return nil
	}
	if now, ok := s.topics.CachedTopicByUID(t.UID); ok {
		t = now // the start may just have moved
	}
	for _, r := range t.Ranges() {
		n := 0
		for n < len(r.Sealed) && r.Sealed[n].DeleteTime() != 0 {
			n++
		}
		if n == 0 {
			continue
		}
		if err := s.propose(ctx, &metadata.ForgetSegments{
			TopicName: t.Name, Topic: t.UID, Range: r.ID, BeforeSeq: r.Sealed[n-1].LastSeq() + 1,
		}); err != nil {
			return err
		}
	}
	return nil
}
