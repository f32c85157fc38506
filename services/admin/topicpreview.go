package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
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
	change := root.Change{Before: st, After: controlplane.Assume(st, assumed...), Time: now()}
	next, err := s.applySettings(ctx, change.After, t, u, update)
	if err != nil {
		return nil, fmt.Errorf("topic %s: %w", t.Name, err)
	}
	// As in the control plane, only a binding or overrides can confirm.
	next = withHold(change, t, next, u.Confirmed && u.DeriveOverrides != nil)

	out := &v1.PreviewTopicResponse{Reductions: &v1.Reductions{}}
	if u.DeriveOverrides != nil || u.DeletionProtection != nil {
		out.Risks = append(listKeepingRisks(change, t, next), listOrderRisks(change, assumed, t, next)...)
		if r, less := change.Compare(t, next); less {
			out.Reductions = firstReductions([]root.Reduction{r})
		}
	}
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

// listOrderRisks returns a risk if a topic's change deletes records only while some of the assumed
// changes are missing.
func listOrderRisks(c root.Change, assumed []controlplane.PolicyUpdate, before, after *metadata.Topic) []*v1.Risk {
	if before.DeletionProtection && after.DeletionProtection { // such an order is refused or held
		return nil
	}
	interim := []*root.State{c.Before}
	for _, u := range assumed {
		interim = append(interim, controlplane.Assume(c.Before, u))
	}
	was, will := c.Before.KeepingOf(before, c.Time).Configured, c.After.KeepingOf(after, c.Time).Configured
	for _, st := range interim {
		early := st.KeepingOf(after, c.Time).Configured
		isCause := early != st.KeepingOf(before, c.Time).Configured
		if isCause && early.KeepsLessThan(was) && early.KeepsLessThan(will) {
			return []*v1.Risk{newRisk(v1.Risk_DEPENDS_ON_ORDER, true,
				"%s, if its change is applied before the change of its policy",
				describeReduction(root.Reduction{Topic: after, Before: was, After: early}))}
		}
	}
	return nil
}

// listPartitionRisks returns the risks of changing a topic's partitions or its partitioner.
func (s *Service) listPartitionRisks(
	ctx context.Context, st *root.State, t *metadata.Topic, req *v1.UpdateTopicRequest, named *partition.Partitioner,
) (risks []*v1.Risk, err error) {
	next := *t
	if req.KafkaPartitions != nil {
		next.Partitions.Count = int(req.GetKafkaPartitions())
		_, err = resize.ToPartitions(next.Partitions.Count)(t)
	} else if req.Ranges != nil {
		_, err = resize.ToRanges(int(req.GetRanges()))(t)
	}
	if err != nil {
		return nil, err
	}
	if next.Partitions.Count == 0 && t.IsPinned() && req.KafkaPartitions != nil {
		return []*v1.Risk{newRisk(v1.Risk_INVALIDATES_OFFSETS, true,
			"topic %s would become elastic: its Kafka consumers will fail, and lose their offsets", t.Name)}, nil
	}
	changesPartitioner := named != nil && *named != t.Partitions.Partitioner
	if changesPartitioner {
		next.Partitions.Partitioner, next.Partitions.PartitionerChanged = *named, true
	}
	moved := describeMovedKeys(t, &next, changesPartitioner)
	if moved == "" {
		return nil, nil
	}
	risks = append(risks,
		newRisk(v1.Risk_MOVES_KEYS, false, "keys of topic %s can move to another partition: %s", t.Name, moved))
	if p, _ := st.PolicyOf(t); p.Compaction && next.Partitions.Count > t.Partitions.Count && s.mayHaveRecords(ctx, t) {
		risks = append(risks, newRisk(v1.Risk_MOVES_COMPACTED_KEYS, true,
			"topic %s is compacted, and its records would stay in their partitions while their keys move, so a Kafka "+
				"consumer could end with an old value, or without a key: create a topic with %d partitions, the same "+
				"policy and overrides, and its producers' partitioner, and fill it with `malachi copy`",
			t.Name, next.Partitions.Count))
	}
	return risks, nil
}

// mayHaveRecords is also true if a primary does not respond.
func (s *Service) mayHaveRecords(ctx context.Context, t *metadata.Topic) bool {
	return slices.ContainsFunc(s.rangesOf(ctx, t, t.Ranges()), func(r *v1.Range) bool {
		return r.CommittedEnd == nil || r.GetCommittedEnd() > r.GetStart()
	})
}
