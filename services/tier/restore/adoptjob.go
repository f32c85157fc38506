package restore

import (
	"context"
	"errors"
	"fmt"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/jobs"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/watch"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
)

// AwaitAt calls AwaitAdoption on another broker. Its errors match the sentinels of that call, or
// storage.ErrStaleRoute if the broker is unreachable, because another will take over.
type AwaitAt func(
	context.Context, storage.BrokerID, *intrav1.AwaitAdoptionRequest,
) (*intrav1.AwaitAdoptionResponse, error)

// RunAdoptions adopts the topics that have metadata.Topic.Adopts, until ctx is done (INV-A4). Only
// the leader of the first metadata shard copies, so that the limit applies to the whole cluster.
// The marks and the copied objects are in the metadata, so the next leader continues where it
// stopped.
func (s *Service) RunAdoptions(ctx context.Context) {
	var running jobs.Group
	defer running.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // after a panic, the wait would otherwise last as long as the copies
	visit := func(_ context.Context, t *metadata.Topic) storage.Time {
		if t.Adopts {
			s.queueAdoption(t.UID)
		}
		return storage.Never
	}
	s.topics.ScanLoop(ctx, visit, func(ctx context.Context, due watch.Changes) {
		// The scan has left out the topics that are deleted, or no longer marked.
		changed := due.Topics
		if due.All {
			changed = s.adoptions.listTopics()
			for _, t := range s.topics.ListDraining(due) {
				changed = append(changed, t.UID)
			}
		}
		for _, uid := range changed {
			s.queueAdoption(uid)
		}
		if !s.topics.LeadsCluster() {
			s.adoptions.stopAll()
			return
		}
		s.adoptions.schedule(time.Now(), s.topics.Paused(), func(t *metadata.Topic) context.CancelFunc {
			attemptCtx, stop := context.WithCancel(ctx)
			running.Go(ctx, func() { s.attemptAdoption(attemptCtx, t) })
			return stop
		})
	}, s.adoptions.wake)
}

// queueAdoption brings a topic's place in the queue up to date with the cache. A topic without a
// bucket waits for one.
func (s *Service) queueAdoption(uid storage.TopicUID) {
	t := s.findRetained(uid)
	if t != nil && (!t.Adopts || (s.topics.Policy(t).Bucket == "" && t.Borrows())) {
		t = nil
	}
	s.adoptions.update(uid, t)
}

var errAdoptionPanicked = fmt.Errorf("the adoption has failed unexpectedly: see the broker's log: %w",
	storage.ErrUnavailable)

func (s *Service) attemptAdoption(ctx context.Context, t *metadata.Topic) {
	result := adoptionResult{err: errAdoptionPanicked}
	jobs.Try(ctx, jobs.Topic(t.UID), func() {
		current, err := controlplane.Reread(ctx, s.deps.ControlPlane, t)
		if err == nil {
			_, err = s.deps.ControlPlane.ReadState(ctx)
		}
		if err == nil && current.Adopts {
			err = s.copyForeign(ctx, current, func(a Adopted) {
				result.copied = a
				s.adoptions.noteProgress(t.UID)
			})
		}
		result.err = err
	})
	wasStopped := ctx.Err() != nil
	switch {
	case result.err == nil:
		s.log.InfoContext(ctx, "topic adopted", "topic", t.Name, "uid", t.UID.String())
	case !wasStopped && !s.topics.Paused() && s.findRetained(t.UID) != nil && s.warnings.Allow("adoption"):
		s.log.WarnContext(ctx, "failed to adopt a topic; will retry", "topic", t.Name, "error", result.err)
	}
	s.adoptions.finish(t.UID, time.Now(), result, wasStopped)
}

// ListFailingAdoptions returns the adoptions that this broker keeps failing to finish, by topic.
func (s *Service) ListFailingAdoptions() []FailingAdoption {
	if s.topics.Paused() {
		return nil
	}
	return s.adoptions.listFailing(time.Now())
}

// awaitJob waits for an attempt of the job to adopt t, and follows it to another leader.
func (s *Service) awaitJob(ctx context.Context, t *metadata.Topic) (Adopted, error) {
	const leaderPoll, maxPolls = 200 * time.Millisecond, 100
	for polls := 1; ; polls++ {
		resp, err := s.askLeader(ctx, &intrav1.AwaitAdoptionRequest{Name: t.Name, Uid: t.UID[:]})
		if !errors.Is(err, storage.ErrStaleRoute) {
			return Adopted{Segments: int(resp.GetCopied().GetSegments()), Bytes: resp.GetCopied().GetBytes()}, err
		}
		if polls == maxPolls || pause.For(ctx, leaderPoll) != nil {
			return Adopted{}, fmt.Errorf("adopt topic %s: no broker runs the adoptions now: %w",
				t.Name, storage.ErrUnavailable)
		}
	}
}

func (s *Service) askLeader(
	ctx context.Context, req *intrav1.AwaitAdoptionRequest,
) (*intrav1.AwaitAdoptionResponse, error) {
	leader, known := s.topics.FindClusterLeader()
	switch {
	case !known:
		return nil, errAdoptsElsewhere
	case leader == s.topics.Self:
		return s.AwaitAdoption(ctx, req)
	}
	// A leader that hangs would never respond, so the call ends when another takes over.
	callCtx, cancel := context.WithCancelCause(ctx)
	var watcher each.Group
	defer watcher.Wait()
	defer cancel(nil)
	watcher.Go(func() {
		for pause.For(callCtx, topics.PollInterval) == nil {
			if now, _ := s.topics.FindClusterLeader(); now != leader {
				cancel(errAdoptsElsewhere)
			}
		}
	})
	resp, err := s.deps.AwaitAt(callCtx, leader, req)
	if err != nil && errors.Is(context.Cause(callCtx), errAdoptsElsewhere) {
		return nil, errAdoptsElsewhere
	}
	return resp, err
}

// AwaitAdoption implements intrav1connect.AdoptionServiceHandler.
func (s *Service) AwaitAdoption(
	ctx context.Context, req *intrav1.AwaitAdoptionRequest,
) (*intrav1.AwaitAdoptionResponse, error) {
	named := &metadata.Topic{Name: req.GetName()}
	copy(named.UID[:], req.GetUid())
	t, err := controlplane.Reread(ctx, s.deps.ControlPlane, named)
	if err != nil {
		return nil, err
	}
	if !t.Adopts {
		return &intrav1.AwaitAdoptionResponse{}, nil
	}
	result, leave := s.adoptions.addWaiter(t)
	defer leave()
	select {
	case r := <-result:
		if r.err != nil {
			return nil, r.err
		}
		copied := &v1.AdoptTopicResponse{Segments: uint64(r.copied.Segments), Bytes: r.copied.Bytes}
		return &intrav1.AwaitAdoptionResponse{Copied: copied}, nil
	case <-ctx.Done():
		return nil, fmt.Errorf("topic %s is still being adopted: %w: %w", t.Name, storage.ErrUnavailable, ctx.Err())
	}
}
