// Package retention carries out what the plan says of copies and records that are kept no longer: it evicts local copies of segments that have an object, and moves the starts of ranges.
// What lies before a start is removed by package sweep.
//
// The broker that leads a topic decides, by the record alone. Each holder takes its own copy off the record, once it has seen the object. A disk that needs room evicts whatever policies
// keep locally. While this broker's clock cannot be trusted, nothing is expired, and while tiering is paused, nothing is evicted either.
//
// Run owns the goroutines. It asks no bucket but for the objects of copies that are to go: one that does not answer holds up no retention.
package retention

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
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
	// Spares is nil if this broker sees the object of a segment and can read it, and tiering is not paused, so that its copy may go.
	Spares func(context.Context, *metadata.Segment) error
	// Room is how many bytes this broker's disk needs back.
	Room   func() uint64
	Logger *slog.Logger
}

// Service evicts and expires what is this broker's to decide about.
type Service struct {
	deps   Deps
	log    *slog.Logger
	topics *topics.View

	toldFull time.Time // when it was last said that the disk stays full because tiering is paused; roomLoop alone uses it

	// keepLoop alone uses these.
	told    time.Time                      // when it was last said that something could not be done
	crowded map[storage.TopicUID]time.Time // when it was last said that a topic nears its bound
}

// New returns the service. It does no I/O.
func New(deps Deps) *Service {
	return &Service{deps: deps, log: deps.Logger, topics: deps.Topics, crowded: map[storage.TopicUID]time.Time{}}
}

// Run keeps topics as their policies say until ctx ends.
func (s *Service) Run(ctx context.Context) {
	var loops sync.WaitGroup
	loops.Go(func() { s.keepLoop(ctx) })
	loops.Go(func() { s.evictLoop(ctx) })
	loops.Go(func() { s.roomLoop(ctx) })
	loops.Wait()
}

// keepLoop carries out, for the topics whose metadata this broker leads, what the plan says of evictions and retention. It asks no bucket: one that does not answer must not
// hold up retention.
func (s *Service) keepLoop(ctx context.Context) {
	s.topics.Each(ctx, func(ctx context.Context, t *metadata.Topic) {
		if !s.topics.Leads(t.UID) {
			return
		}
		if err := s.keep(ctx, t); err != nil && ctx.Err() == nil && time.Since(s.told) > pause.WarnInterval {
			s.told = time.Now()
			s.log.WarnContext(ctx, "tiers of a topic are not as its policy says yet", "topic", t.Name, "error", err)
		}
	}, nil, nil)
}

// keep does what is due for one topic. It stops at the first command without an answer and looks again later.
func (s *Service) keep(ctx context.Context, t *metadata.Topic) error {
	if s.topics.Paused() {
		return nil
	}
	if s.topics.Clock() == "" {
		if corrected, err := s.correctTimes(ctx, t); corrected || err != nil {
			return err // the change brings the next look
		}
	}
	t, actions, err := s.planDeletions(ctx, t)
	if err != nil {
		return err
	}
	for _, a := range actions {
		if s.topics.Paused() { // there may be many
			return nil
		}
		var cmd metadata.TierCommand
		switch a.Kind {
		case tiering.Evict:
			cmd = &metadata.DropLocal{TopicName: t.Name, Topic: t.UID, Segment: a.Segment, ExpectVersion: uint64(t.Segment(a.Segment).ReplicaVersion), Wanted: a.Local}
		case tiering.Advance:
			cmd = &metadata.AdvanceStart{TopicName: t.Name, Topic: t.UID, Range: a.Range, Start: a.Start, Time: s.topics.Time()}
			s.log.InfoContext(ctx, "retention moves the start of a range", "topic", t.Name, "range", a.Range.String(), "start", uint64(a.Start))
		default:
			continue // its holder does that
		}
		if err := s.propose(ctx, cmd); err != nil {
			return err
		}
	}
	return s.makePlace(ctx, t)
}

// planDeletions returns the actions that are due and the topic that they refer
// to. A plan that deletes anything is made again after linearizable reads: the
// policy may have been relaxed, or the topic bound to another one (INV-C15).
func (s *Service) planDeletions(ctx context.Context, t *metadata.Topic) (*metadata.Topic, []tiering.Action, error) {
	deletes := func(a tiering.Action) bool { return a.Kind == tiering.Evict || a.Kind == tiering.Advance }
	if !slices.ContainsFunc(s.topics.Plan(t, true).Actions, deletes) {
		return t, nil, nil
	}
	t, err := s.deps.ControlPlane.ReadTopic(ctx, t.Name)
	if err == nil {
		_, err = s.deps.ControlPlane.ReadState(ctx) // also updates the cache that Plan uses
	}
	if err != nil {
		return nil, nil, err
	}
	return t, s.topics.Plan(t, true).Actions, nil
}

// propose is a command whose refusal by a newer record is no failure: the next look sees that.
func (s *Service) propose(ctx context.Context, cmd metadata.TierCommand) error {
	if _, err := s.deps.ControlPlane.Tier(ctx, cmd); err != nil && !errors.Is(err, storage.ErrConflict) {
		return err
	}
	return nil
}

// crowdedAgain is between two warnings that a topic nears its bound.
const crowdedAgain = time.Hour

// isCrowded reports whether a topic has four fifths of the segments that one can have. At all of them it takes no writes.
func (s *Service) isCrowded(t *metadata.Topic) bool {
	most := metadata.MostSegments(s.topics.CachedState().Level)
	if t.Segments() < most/5*4 {
		delete(s.crowded, t.UID)
		return false
	}
	if now := time.Now(); now.Sub(s.crowded[t.UID]) >= crowdedAgain {
		s.crowded[t.UID] = now
		s.log.Warn("a topic nears the number of segments at which it takes no writes", "topic", t.Name, "segments", t.Segments(), "most", most,
			"what_to_do", "shorten its retention, or let its policy make larger segments: segment_max_bytes, segment_max_age")
	}
	return true
}

// makePlace forgets at once what retention has condemned of a topic that is crowded, without the grace, and leaves the objects to the sweep: what is condemned must not keep
// the topic from being written to, nor must a bucket that does not answer.
func (s *Service) makePlace(ctx context.Context, t *metadata.Topic) error {
	if !s.isCrowded(t) || s.topics.Clock() != "" {
		return nil
	}
	if now, ok := s.topics.CachedTopicByUID(t.UID); ok {
		t = now // the start may just have moved
	}
	for _, r := range t.Ranges() {
		n := 0
		for n < len(r.Closed) && r.Closed[n].DeleteTime() != 0 {
			n++
		}
		if n == 0 {
			continue
		}
		if err := s.propose(ctx, &metadata.ForgetSegments{TopicName: t.Name, Topic: t.UID, Range: r.ID, BeforeSeq: r.Closed[n-1].ID.Seq + 1}); err != nil {
			return err
		}
	}
	return nil
}
