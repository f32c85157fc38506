package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/consent"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/admin/resize"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/gate"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// maxAssumedForTopic is the number of policies on which a topic depends: its own, and "default".
const maxAssumedForTopic = 2

// PreviewTopic returns the risks of an UpdateTopic request. It fails if the request is invalid for
// the topic, but checks neither quotas nor the caller's grants for policies.
func (s *Service) PreviewTopic(ctx context.Context, req *v1.PreviewTopicRequest) (*v1.PreviewTopicResponse, error) {
	update := cmp.Or(req.GetUpdate(), &v1.UpdateTopicRequest{})
	if req.GetDeletion() {
		return s.previewDeletion(ctx, update.GetName(), update.GetUid())
	}
	u, err := s.parseTopicUpdate(ctx, update)
	if err != nil {
		return nil, err
	}
	assumed, _, err := parseAssumed(req.GetAssume(), maxAssumedForTopic)
	if err != nil {
		return nil, err
	}
	t, err := s.readTopic(ctx, u.Name)
	if err != nil {
		return nil, err
	}
	st, err := s.deps.Cluster.ReadState(ctx)
	if err != nil {
		return nil, err
	}
	change := root.Change{
		Before:   st,
		After:    controlplane.Assume(st, assumed...),
		Time:     now(),
		HoldsAll: u.IsDeclarative,
	}
	next, err := s.applySettings(ctx, change.After, t, u, update)
	if err != nil {
		return nil, fmt.Errorf("topic %s: %w", t.Name, err)
	}
	// As in the control plane, only a binding or overrides can confirm.
	u.Confirmed = u.Confirmed && u.DeriveOverrides != nil
	if next, err = withHold(change, u.Confirmation, t, next); err != nil {
		return nil, err
	}

	var reductions []root.Reduction
	out := &v1.PreviewTopicResponse{}
	if u.DeriveOverrides != nil || u.DeletionProtection != nil {
		out.Risks, reductions = listKeepingRisks(change, t, next), listReduction(change, t, next)
	}
	out.Reductions, out.Digest = firstReductions(reductions), digestReductions(reductions, false)
	if update.GetUpgrade() {
		for _, risk := range out.Risks { // the request names no setting, so its author may not expect them
			risk.NeedsConsent = true
		}
		out.Risks = append(out.Risks, listUpgradeRisks(t)...)
	}
	if admission.From(ctx).Permits(access.Need{Actions: toSeeSettings, Name: t.Name}) {
		out.Warnings = listTopicWarnings(change.After, next)
	}
	moves, err := s.listPartitionRisks(ctx, change.After, next, update, u.Partitioner)
	if err != nil {
		return nil, err
	}
	out.Risks = append(out.Risks, moves...)
	return out, nil
}

func (s *Service) previewDeletion(ctx context.Context, name, uid string) (*v1.PreviewTopicResponse, error) {
	t, err := s.readTopicWithUID(ctx, name, uid)
	if err != nil {
		return nil, err
	}
	risks, err := s.listDeletionRisks(ctx, t)
	return &v1.PreviewTopicResponse{Risks: risks}, err
}

// applySettings returns a copy of t with the settings of an update, or the update's error.
func (s *Service) applySettings(
	ctx context.Context, st *root.State, t *metadata.Topic, u controlplane.TopicUpdate, req *v1.UpdateTopicRequest,
) (_ *metadata.Topic, err error) {
	if err := u.Check(t); err != nil {
		return nil, err
	}
	next := *t
	next.Settings = topicconfig.Apply(t.Settings, u.Update)
	next.Policy = storedPolicyName(next.Policy)
	if err := metadata.ValidSettings(next.Settings); err != nil {
		return nil, err
	}
	if _, exists := st.NamedPolicy(next.Policy); !exists && u.Policy != nil {
		return nil, fmt.Errorf("policy %s: %w", next.Policy, storage.ErrPolicyNotFound)
	}
	if next.Overrides, err = deriveOverrides(t, req); err != nil {
		return nil, err
	}
	if needs := topicconfig.Level(next.Settings); needs > st.Level && next.Overrides != t.Overrides {
		return nil, &controlplane.LevelError{Needs: needs, Cluster: st.Level}
	}
	if next.Overrides.KeepsLike(t.Overrides) || allowsHold(ctx, req, access.Manage, access.View) {
		return &next, nil
	}
	return &next, gate.CheckProtectionIn(st, t, next.Policy, next.Overrides)
}

// listPartitionRisks returns the risks of changing a topic's partitions or its partitioner.
func (s *Service) listPartitionRisks(
	ctx context.Context, st *root.State, t *metadata.Topic, req *v1.UpdateTopicRequest, named *partition.Partitioner,
) (_ []*v1.Risk, err error) {
	count := t.Partitions.Count
	if req.KafkaPartitions != nil {
		count = int(req.GetKafkaPartitions())
		_, err = resize.ToPartitions(count)(t)
	} else if req.Ranges != nil {
		_, err = resize.ToRanges(int(req.GetRanges()))(t)
	}
	if err != nil {
		return nil, err
	}
	if count == 0 && t.IsPinned() && req.KafkaPartitions != nil {
		risk := newRisk(v1.Risk_INVALIDATES_OFFSETS, true,
			"topic %s would become elastic: its Kafka consumers will fail, and lose their offsets", t.Name)
		if t.Partitions.Count > 0 && s.mayHaveRecords(ctx, t) { // an unfinished conversion has lost them already
			risk.Accept = consent.ChangedOffsets
		}
		return []*v1.Risk{risk}, nil
	}
	isOpen := t.Partitions.Choice == partition.Open
	// Naming a guess that keys contradict ends the refusal of the writes that would split a key.
	isContradicted := t.Partitions.IsGuessed() && t.Partitions.HasMisplacedKeys()
	mayMoveKeys := count > t.Partitions.Count ||
		(named != nil && (isOpen || isContradicted || *named != t.Partitions.Partitioner))
	if count < 2 || !mayMoveKeys || !s.mayHaveRecords(ctx, t) {
		return nil, nil
	}
	// While the choice is open, only Kafka producers have placed keys, and naming their partitioner
	// moves none.
	if isOpen && count == t.Partitions.Count {
		misfits, err := s.deps.SampleMisfits(ctx, t)
		if err != nil || !(misfits | t.Partitions.Misfits).Has(*named) {
			return nil, err
		}
	}
	p, _ := st.PolicyOf(t)
	return []*v1.Risk{riskOfMovedKeys(t, count, p.Compaction)}, nil
}

// mayHaveRecords is also true if a primary does not respond.
func (s *Service) mayHaveRecords(ctx context.Context, t *metadata.Topic) bool {
	return slices.ContainsFunc(s.rangesOf(ctx, t, t.Ranges()), func(r *v1.Range) bool {
		return r.CommittedEnd == nil || r.GetCommittedEnd() > r.GetStart()
	})
}
