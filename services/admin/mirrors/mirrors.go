// Package mirrors implements the public MirrorService. Its client, the copier, reads the source, so
// brokers store no foreign credentials. No state or goroutine outlives a call.
//
//   - mirrors.go creates, resizes and promotes mirrors.
//   - copies.go stores batches, and late.go appends those that follow a promotion.
//   - groups.go stores the offsets and checkpoints of groups, and limits or rewinds them.
//   - status.go stores the copiers' reports, and shows them.
package mirrors

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/admin/resize"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/produce"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/override"
)

// sealTimeout is how long a promotion waits for the seals of the copied ranges.
const sealTimeout = time.Minute

// jumpOffsets is how far the offsets of a range jump after a loss of unknown size.
const jumpOffsets = metadata.MaxCopiedSpan + 1

// Deps are the service's collaborators. All are required.
type Deps struct {
	ControlPlane *controlplane.ControlPlane
	Coordinator  resize.Coordinator
	// GuardLayout is transactions.Service.GuardLayout.
	GuardLayout resize.Guard
	// Append is produce.Service.AppendCopies.
	Append func(context.Context, []produce.Copy) []error
	// AppendLate is produce.Service.AppendLate.
	AppendLate func(_ context.Context, _ produce.Copy, end int64) (records int, _ error)
	// ReadEnds is fetch.Service.ReadEnds.
	ReadEnds func(context.Context, ...*metadata.Topic) wire.Ends
}

// Service implements malachiv1connect.MirrorServiceHandler.
type Service struct {
	deps Deps
	cp   *controlplane.ControlPlane
}

// New returns the service.
func New(deps Deps) *Service { return &Service{deps: deps, cp: deps.ControlPlane} }

func checkName(name string) error {
	if err := metadata.ValidTopicName(name); err != nil {
		return &rpc.Error{Reason: v1.Reason_INVALID_TOPIC_NAME, Cause: err}
	}
	return nil
}

// readTopic is a linearizable read of the topic with a name and a UID.
func (s *Service) readTopic(ctx context.Context, name, uid string) (*metadata.Topic, error) {
	if err := checkName(name); err != nil {
		return nil, err
	}
	if _, err := storage.ParseTopicUID(uid); err != nil {
		return nil, &rpc.Error{Reason: v1.Reason_INVALID_ARGUMENT, Text: "uid", Cause: err}
	}
	t, err := s.cp.ReadTopic(ctx, name)
	if err == nil && t.UID.String() != uid {
		return nil, fmt.Errorf("topic %s has another UID: %w", name, storage.ErrTopicNotFound)
	}
	return t, err
}

// readCopying is readTopic for a mirror that accepts copies.
func (s *Service) readCopying(ctx context.Context, name, uid string) (*metadata.Topic, error) {
	t, err := s.readTopic(ctx, name, uid)
	if err == nil && t.ExplainNotCopying() != "" {
		return nil, fmt.Errorf("%s: %w", t.ExplainNotCopying(), storage.ErrConflict)
	}
	return t, err
}

// CreateMirror creates a mirror.
func (s *Service) CreateMirror(ctx context.Context, req *v1.CreateMirrorRequest) (*v1.CreateMirrorResponse, error) {
	n, err := s.parseCreation(ctx, req)
	if err != nil {
		return nil, err
	}
	t, err := s.cp.CreateTopic(ctx, *n)
	if err != nil {
		return nil, err
	}
	return &v1.CreateMirrorResponse{Mirror: s.describe(ctx, t, s.deps.ReadEnds(ctx, t))}, nil
}

// CheckMirror fails as CreateMirror would.
func (s *Service) CheckMirror(ctx context.Context, req *v1.CheckMirrorRequest) (*v1.CheckMirrorResponse, error) {
	n, err := s.parseCreation(ctx, req.GetCreation())
	if err == nil {
		err = s.cp.CheckNewMirror(ctx, *n)
	}
	if err != nil {
		return nil, err
	}
	return &v1.CheckMirrorResponse{}, nil
}

// parseCreation validates a request, and authorizes its overrides.
func (s *Service) parseCreation(ctx context.Context, req *v1.CreateMirrorRequest) (*controlplane.NewTopic, error) {
	if err := checkName(req.GetTopic()); err != nil {
		return nil, err
	}
	if n := len(req.GetStartOffsets()); n < 1 || n > partition.Max {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "%d partitions: a mirror has 1 to %d", n, partition.Max)
	}
	n := &controlplane.NewTopic{
		Name: req.GetTopic(), Partitions: len(req.GetStartOffsets()),
		Bases: req.GetStartOffsets(), ReuseOffsets: req.GetReuseOffsets(),
		Mirror: partition.Mirror{
			State: partition.Copying, Cluster: req.GetSourceCluster(), TopicID: req.GetSourceTopicId(),
		},
	}
	if !n.Mirror.IsValid() {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
			"source_cluster is required, and the source's IDs have at most %d bytes", partition.MaxSourceID)
	}
	var err error
	n.Policy = req.GetPolicy()
	n.Overrides, err = gate.ApplyOverrides(override.Set{}, req.GetOverrides())
	if err == nil {
		err = gate.AuthorizeOverrides(ctx, s.cp, n.Policy, n.Overrides)
	}
	if err != nil {
		return nil, err
	}
	if req.GetNonce() != "" {
		sum := sha256.Sum256([]byte(req.GetNonce()))
		copy(n.Nonce[:], sum[:])
	}
	return n, nil
}

// AddMirrorPartitions raises a mirror's number of partitions.
func (s *Service) AddMirrorPartitions(
	ctx context.Context, req *v1.AddMirrorPartitionsRequest,
) (*v1.AddMirrorPartitionsResponse, error) {
	wanted := int(req.GetPartitions())
	if err := metadata.ValidPartitions(int64(wanted)); err != nil {
		return nil, err
	}
	t, err := s.readCopying(ctx, req.GetTopic(), req.GetUid())
	if err == nil && wanted > t.Partitions.Count {
		err = s.cp.CheckPartitions(ctx, t.Name, wanted)
	}
	if err != nil {
		return nil, err
	}
	job := resize.Job{
		Topic: t, Coordinator: s.deps.Coordinator, Guard: s.deps.GuardLayout,
		ReadTopic: func(ctx context.Context, name string) (*metadata.Topic, error) {
			return s.readCopying(ctx, name, req.GetUid())
		},
	}
	err = job.Run(ctx, func(t *metadata.Topic) (resize.Round, error) {
		return resize.ToPartitions(max(wanted, t.Partitions.Count))(t) // another copier may have added more
	})
	if err != nil {
		return nil, err
	}
	return &v1.AddMirrorPartitionsResponse{}, nil
}

// PromoteMirror makes a mirror an ordinary topic.
func (s *Service) PromoteMirror(ctx context.Context, req *v1.PromoteMirrorRequest) (*v1.PromoteMirrorResponse, error) {
	t, err := s.readTopic(ctx, req.GetTopic(), req.GetUid())
	if err == nil {
		t, err = s.cp.PromoteMirror(ctx, t, req.GetSourceLost())
	}
	if err != nil {
		return nil, err
	}
	t, err = s.awaitSeals(ctx, t)
	if err != nil {
		return nil, err
	}
	// Without copied ends, the topic's records have been renumbered since.
	ends := listCopiedEnds(t)
	isPlanned := ends != nil && !hasLostSource(t)
	if isPlanned {
		if err := s.limitCopiedGroups(ctx, t, ends); err != nil {
			return nil, err
		}
	}
	if !mirror.HoldsLate(mirror.ReportGroup, s.findReports(t)) {
		_, err = s.cp.ChangeGroup(ctx, metadata.GroupChange{
			TopicName: t.Name, Topic: t.UID, Group: mirror.ReportGroup, Change: group.Change{Kind: group.Delete},
		})
	}
	if err != nil && !errors.Is(err, group.ErrNoGroup) {
		return nil, fmt.Errorf("topic %s is promoted, but its reports remain: repeat the call: %w", t.Name, err)
	}
	// This comes last, so that the call still completes an interrupted promotion.
	if isPlanned && req.GetSourceLost() {
		return nil, fmt.Errorf("topic %s is already promoted without --source-lost, so its offsets do not jump: "+
			"if a consumer was ahead of the copy, move it back to the copied ends in `malachi mirror status %[1]s "+
			"-o json`: %w", t.Name, storage.ErrConflict)
	}
	return &v1.PromoteMirrorResponse{CopiedEndOffsets: ends}, nil
}

// listCopiedEnds returns nil if the records of a promoted topic may have other offsets than they
// had in the source. A conversion renumbers them, and so does a restore under a name with a floor.
func listCopiedEnds(t *metadata.Topic) (ends []int64) {
	if t.Partitions.Epoch > 1 {
		return nil
	}
	for number := range int32(t.Partitions.Count) { // an elastic topic has none
		p := t.Partition(number)
		if slices.ContainsFunc(p, func(r *metadata.Range) bool { return r.Restored }) {
			return nil
		}
		ends = append(ends, findCopiedEnd(p))
	}
	return ends
}

// requireCopiedEnds is listCopiedEnds for a call that cannot do without them. t must be current.
func requireCopiedEnds(t *metadata.Topic) ([]int64, error) {
	if err := checkPromoted(t); err != nil {
		return nil, err
	}
	ends := listCopiedEnds(t)
	if ends == nil {
		return nil, fmt.Errorf("topic %s has been converted or restored, so the source's offsets no longer apply: %w",
			t.Name, storage.ErrConflict)
	}
	return ends, nil
}

// checkPromoted fails until a promotion has finished. t must be current.
func checkPromoted(t *metadata.Topic) error {
	switch {
	case t.Partitions.Mirror.State != partition.Promoted:
		return fmt.Errorf("topic %s is not a promoted mirror: %w", t.Name, storage.ErrConflict)
	case t.HasCopiedHead():
		return fmt.Errorf("the promotion of topic %s has not finished: retry: %w", t.Name, storage.ErrUnavailable)
	}
	return nil
}

// hasLostSource reports whether a topic's copied ranges have ended otherwise than by a planned
// promotion, which alone keeps their timeline.
func hasLostSource(t *metadata.Topic) bool {
	return slices.ContainsFunc(t.Partition(0), func(r *metadata.Range) bool {
		return r.Partition.Copied && changesTimeline(r)
	})
}

func changesTimeline(r *metadata.Range) bool {
	return len(r.Children) > 0 && r.Children[0].Timeline != r.ID.Timeline
}

// awaitSeals returns a promoted topic once its copied ranges have their final ends.
func (s *Service) awaitSeals(ctx context.Context, t *metadata.Topic) (*metadata.Topic, error) {
	waiting, cancel := context.WithTimeout(ctx, sealTimeout)
	defer cancel()
	sealed, err := s.cp.Await(waiting, t.UID, func(t *metadata.Topic) bool { return !t.HasCopiedHead() })
	if err != nil && waiting.Err() != nil {
		return nil, fmt.Errorf("topic %s is promoted, but some partitions take no writes until their segments are "+
			"sealed: see `malachi cluster status`, and repeat the call: %w", t.Name, storage.ErrUnavailable)
	}
	return sealed, err
}

// findCopiedEnd returns the offset after the last copied one of a promoted partition. It is 0 for a
// partition that was added after the promotion.
func findCopiedEnd(p metadata.Partition) (end int64) {
	for _, r := range p {
		if !r.Partition.Copied {
			break
		}
		end = r.Partition.OffsetOf(findEndBeforeJump(r))
	}
	return end
}

// findEndBeforeJump returns the end of a sealed range, without the jump that follows a loss of
// unknown size.
func findEndBeforeJump(r *metadata.Range) storage.Offset {
	if last := r.Last(); last != nil && last.Loss() != nil && !last.LossKnown() {
		return last.Loss().From
	}
	// Retention removes the segment that records the loss. The child's timeline still shows the
	// jump, because only --source-lost and a recovery change it.
	end := r.SealedEnd.Next()
	if changesTimeline(r) && end >= jumpOffsets {
		return end - jumpOffsets
	}
	return end
}
