package compactor

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sort"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

const (
	rollTimeout      = 30 * time.Second
	concurrentRolls  = 8
	concurrentWrites = 32
	activityTimeout  = 3 * time.Second
)

// RequestPass asks for a pass over all records that a topic has now. That is done when
// Topic.WantsPass returns false. Errors: storage.ErrConflict with the obstacle, ErrTopicNotFound,
// ErrUnavailable, ErrOutcomeUnknown.
func (s *Service) RequestPass(ctx context.Context, name string) error {
	t, err := s.readRewritable(ctx, name, storage.TopicUID{})
	if err != nil {
		return err
	}
	if why := s.describeHold(t); why != "" {
		return fmt.Errorf("cannot compact topic %s, because %s: %w", name, why, storage.ErrConflict)
	}
	if !s.topics.Policy(t).Compaction {
		return fmt.Errorf("compaction is off for topic %s: run `malachi policy create NAME --compaction on` "+
			"with the topic's other settings, and then `malachi topic bind %s NAME`: %w", name, name, storage.ErrConflict)
	}
	if _, err := s.deps.Roll(ctx, name); err != nil {
		return err
	}
	if t, err = s.readTopic(ctx, name, t.UID); err != nil {
		return err
	}
	// A requested pass waits for one more segment, which has only the producer table. If a repeated
	// request covered that segment too, the pass would wait for another, and might never start.
	if t.WantsPass() && !slices.ContainsFunc(t.Ranges(), hasUnrequestedRecords) {
		return nil
	}
	return s.propose(ctx, t, metadata.RequestPass{})
}

// hasUnrequestedRecords reports whether r may have sealed, dirty records that no request covers.
func hasUnrequestedRecords(r *metadata.Range) bool {
	covered := max(r.Compaction.Wanted, r.FirstDirty())
	return slices.ContainsFunc(r.Sealed, func(seg *metadata.Segment) bool {
		return seg.End.Holds(covered) && !seg.HasOnlyControls()
	})
}

// describeHold returns why a hold keeps a topic's compaction from starting, or "".
func (s *Service) describeHold(t *metadata.Topic) string {
	k := s.topics.CachedState().KeepingOf(t, s.topics.Now())
	if k.Enforced.Compaction == k.Configured.Compaction {
		return ""
	}
	return fmt.Sprintf("its compaction was turned on, or its lag shortened, without confirmation, and is held until "+
		"%s: to start now, run `malachi topic bind %s %s --yes`", time.Unix(0, int64(k.HoldEnd)).UTC().Format(time.RFC3339), t.Name, policyOf(t))
}

// readRewritable reads a topic, and checks that a pass could run on it.
func (s *Service) readRewritable(ctx context.Context, name string, uid storage.TopicUID) (*metadata.Topic, error) {
	t, err := s.readTopic(ctx, name, uid)
	if err != nil {
		return nil, err
	}
	if why := s.findObstacleInSettings(t); why != "" {
		return nil, fmt.Errorf("cannot rewrite topic %s, because %s: %w", name, why, storage.ErrConflict)
	}
	if why := s.topics.ClockFault(); why != "" { // an isolated broker has no clocks to compare
		return nil, fmt.Errorf("cannot rewrite topic %s, because %s: %w", name, why, storage.ErrUnavailable)
	}
	return t, nil
}

// rollRanges calls SealWithTables for the ranges that hold up a request or a purge.
func (s *Service) rollRanges(ctx context.Context, t *metadata.Topic) error {
	isAwaited := len(t.Compaction.Pending()) > 0 || t.WantsPass() || t.Overrides.Declared.MaxCompactionLag() > 0
	mayHaveShadows, hasLanes := t.Partitions.Epoch > 0, t.Transactions.Has(topicconfig.Output)
	if !isAwaited && !mayHaveShadows && !hasLanes {
		return nil
	}
	ranges := makePlan(s.inputOf(t)).roll
	if len(ranges) > 0 && len(t.Compaction.Pending()) > 0 { // a restore should not find a marker without its request
		if err := s.deps.WriteManifest(ctx, t.Name, t.UID); err != nil {
			return err
		}
	}
	return s.SealWithTables(ctx, t, ranges)
}

// SealWithTables gives each range one more sealed segment, with the producer table in it.
func (s *Service) SealWithTables(ctx context.Context, t *metadata.Topic, ranges []*metadata.Range) error {
	rolls, ctx := each.WithContext(ctx)
	rolls.SetLimit(concurrentRolls)
	for _, r := range ranges {
		rolls.Go(func() error {
			ctx, cancel := context.WithTimeout(ctx, rollTimeout)
			defer cancel()
			// An empty segment would be abandoned at its seal, so the producer table is written to
			// it first.
			if !r.Partition.Copied { // a mirror has no producers, and no offset to spare
				if _, err := s.deps.Broker.Checkpoint(ctx, t, r); err != nil {
					return err
				}
			}
			now, err := s.readTopic(ctx, t.Name, t.UID)
			if err != nil || now.Head(r.ID) == nil {
				return err
			}
			return s.deps.Seal(ctx, now, []storage.SegmentID{now.Head(r.ID).ID})
		})
	}
	return rolls.Wait()
}

// SaveProducers makes sure that the producer table of r outlives its segments before start, so that
// retries are still detected after those are deleted.
func (s *Service) SaveProducers(ctx context.Context, t *metadata.Topic, r *metadata.Range, start storage.Offset) error {
	p := &plan{planInput: s.inputOf(t)}
	if !t.Transactions.Has(topicconfig.Output) && p.hasElapsed(r.SegmentAt(start-1).SealTime, p.minAge) {
		return nil
	}
	kept := sort.Search(len(r.Sealed), func(i int) bool { return r.Sealed[i].End.Holds(start) })
	tableUsers := t.FindProducerTableUsers(r, r.Sealed[kept:])
	return runEach(ctx, len(tableUsers), func(ctx context.Context, i int) error {
		_, err := s.deps.Broker.Checkpoint(ctx, t, tableUsers[i])
		return err
	})
}

// runEach calls do concurrently for 0 to n-1, until a call fails.
func runEach(ctx context.Context, n int, do func(context.Context, int) error) error {
	calls, ctx := each.WithContext(ctx)
	calls.SetLimit(concurrentWrites)
	for i := range n {
		calls.Go(func() error {
			if err := ctx.Err(); err != nil {
				return err
			}
			return do(ctx, i)
		})
	}
	return calls.Wait()
}

// ReadActivity asks a topic's coordinator what it is doing.
func (s *Service) ReadActivity(ctx context.Context, t *metadata.Topic) (*intrav1.CompactionActivity, error) {
	id, ok := s.topics.CoordinatorOf(t.UID)
	if !ok {
		return nil, fmt.Errorf("topic %s has no coordinator: %w", t.Name, storage.ErrUnavailable)
	}
	peer, err := s.findPeer(id)
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, activityTimeout)
	defer cancel()
	return peer.GetActivity(ctx, &intrav1.CompactedTopic{Name: t.Name, Uid: t.UID[:]})
}

func (s *Service) findPeer(id storage.BrokerID) (Peer, error) {
	if id == s.topics.Self {
		return s, nil
	}
	return s.deps.Broker.Peer(id)
}

func uidOf(req *intrav1.CompactedTopic) (uid storage.TopicUID) {
	copy(uid[:], req.GetUid())
	return uid
}

// GetActivity implements Peer.
func (s *Service) GetActivity(ctx context.Context, req *intrav1.CompactedTopic) (*intrav1.CompactionActivity, error) {
	t, err := s.topics.CachedActiveTopic(uidOf(req))
	if err != nil {
		return nil, err
	}
	failure, wait := s.describeDelays(t.UID)
	out := &intrav1.CompactionActivity{Error: failure}
	running, due := s.running.Load(), makePlan(s.inputOf(t))
	if due.removesMarkers { // unless a group holds them back
		in, err := s.readInput(ctx, t)
		if err != nil {
			return nil, err
		}
		due = makePlan(in)
	}
	switch {
	case running != nil && running.plan.topic.UID == t.UID:
		out.Running, out.TotalBytes = true, running.totalBytes.Load()
		out.DoneBytes = min(running.doneBytes.Load(), out.TotalBytes)
	case running != nil && (due.isDue() || len(t.Compaction.ListSearching()) > 0):
		out.Waiting = "the broker is compacting another topic"
	case due.policy.Compaction || due.markersDue || len(t.Compaction.Incomplete()) > 0:
		out.Waiting = cmp.Or(s.findObstacle(t), wait, due.waiting)
	default:
		out.Waiting = s.describeHold(t)
	}
	return out, nil
}
