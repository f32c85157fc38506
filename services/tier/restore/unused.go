package restore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// Terraform and Kafka clients create their topics as soon as a new cluster responds. A restore
// therefore replaces a topic that has never held a record: see metadata.Topic.Replaces.

// isUnused reports whether a topic has never held a record. A write can end that at any moment, so
// the state machine checks it again before a replacement.
func (s *Service) isUnused(ctx context.Context, t *metadata.Topic) (bool, error) {
	if !t.MayBeUnused() {
		return false, nil
	}
	hasRecords, err := s.deps.HasOpenRecords(ctx, t)
	if err != nil {
		return false, fmt.Errorf("find out whether topic %s has records: %w: %s",
			t.Name, storage.ErrUnavailable, storage.Text(err))
	}
	return !hasRecords, nil
}

// explainKept returns why a restored topic with so many partitions cannot replace holder, or "".
// source is the UID in the bucket.
func (s *Service) explainKept(
	ctx context.Context, holder *metadata.Topic, source storage.TopicUID, partitions int,
) (why string, _ error) {
	why = "this cluster has another topic named " + holder.Name
	if holder.UID == source {
		return why, nil
	}
	if isUnused, err := s.isUnused(ctx, holder); !isUnused {
		return why, err
	}
	if n := holder.Partitions.Count; n != partitions { // its running clients would misplace keys
		return fmt.Sprintf("this cluster has an empty topic named %s with %d Kafka partitions instead of %d",
			holder.Name, n, partitions), nil
	}
	all, err := s.deps.ControlPlane.ReadAll(ctx)
	if err != nil {
		return why, err
	}
	// Such a consumer would keep its position in the empty topic, and commit it over the restored
	// one.
	for name, members := range all.KafkaGroups {
		isConsumer := members.Table != nil || members.ProtocolType == classic.ConsumerType // unlike Connect's workers
		if isConsumer && len(members.ListConsumers(holder.Name)) > 0 {
			return fmt.Sprintf("the Kafka group %s consumes this cluster's empty topic %s: stop its members first",
				name, holder.Name), nil
		}
	}
	return "", nil
}

// takeName calls importTopic once the name of t is free, or held by an unused topic without an open
// segment. It sets the Nonce and Replaces of t. Errors: storage.ErrTopicExists, and those of
// importTopic.
func (s *Service) takeName(
	ctx context.Context, t *metadata.Topic, source storage.TopicUID, importTopic func() error,
) (err error) {
	const maxTries = 5 // a client can create the topic, or open a segment, during the import
	for try := 1; ; try++ {
		if t.Replaces, err = s.sealHolder(ctx, t, source); err != nil {
			return err
		}
		if t.Nonce, err = s.deps.ControlPlane.NewNonce(); err != nil {
			return err
		}
		if err = importTopic(); !errors.Is(err, storage.ErrTopicExists) || try == maxTries {
			return err
		}
	}
}

// sealHolder seals the unused topic that has the name of t, and returns its UID. That is zero if
// the name is free.
func (s *Service) sealHolder(
	ctx context.Context, t *metadata.Topic, source storage.TopicUID,
) (none storage.TopicUID, _ error) {
	holder, err := s.deps.ControlPlane.ReadTopic(ctx, t.Name)
	if errors.Is(err, storage.ErrTopicNotFound) {
		return none, nil
	}
	if err != nil {
		return none, err
	}
	why, err := s.explainKept(ctx, holder, source, t.Partitions.Count)
	if err != nil {
		return none, err
	}
	if why != "" {
		return none, fmt.Errorf("%s: %w", why, storage.ErrTopicExists)
	}
	var open []storage.SegmentID
	for _, r := range holder.Owners() {
		if r.Open != nil {
			open = append(open, r.Open.ID)
		}
	}
	if err := s.deps.Seal(ctx, holder, open); err != nil && !errors.Is(err, storage.ErrTopicNotFound) {
		return none, err
	}
	return holder.UID, nil
}

// noteTakenName adds a notice to a preview if another topic has the name. holder may be nil.
func (s *Service) noteTakenName(ctx context.Context, r *Restorable, holder *metadata.Topic) {
	if holder == nil {
		return
	}
	if r.Notice != "" {
		r.Notice += "; "
	}
	// After an error, the preview shows the usual reason, and the restore reports the error.
	if why, _ := s.explainKept(ctx, holder, r.UID, r.Plan.State.Partitions.Count); why != "" {
		r.Notice += "it will NOT be restored while " + why
	} else {
		r.Notice += "it replaces this cluster's topic " + holder.Name + ", which has never held a record"
	}
}

// readTargetFor is readTarget for a restore of all policies. The unused topics that the source has
// too are about to be replaced, so they do not keep "default" from getting the source's settings.
func (s *Service) readTargetFor(
	ctx context.Context, url string, cluster storage.ClusterID, src sourcePolicies,
) (target, error) {
	local, err := s.readTarget(ctx)
	if err != nil || src.skippedDefault(local.state) == (root.Settings{}) {
		return local, err
	}
	h, err := s.readHistory(ctx, url, cluster, Options{})
	if err != nil {
		return local, err
	}
	inSource := map[string]bool{}
	for _, t := range h.newest.Topics {
		inSource[t.Name] = true
	}
	isReplaced := make([]bool, len(local.topics))
	each.Run(len(local.topics), concurrentPlans, func(i int) {
		if t := local.topics[i]; inSource[t.Name] {
			isReplaced[i], _ = s.isUnused(ctx, t) // after an error, it counts as used
		}
	})
	local.replaced = map[storage.TopicUID]bool{}
	for i, t := range local.topics {
		local.replaced[t.UID] = isReplaced[i]
	}
	return local, nil
}

// hasOwnRecords reports whether any topic that was created in this cluster has held a record.
func (s *Service) hasOwnRecords(ctx context.Context) (bool, error) {
	local, err := s.readTarget(ctx)
	if err != nil {
		return false, err
	}
	isUnused, errs := make([]bool, len(local.topics)), make([]error, len(local.topics))
	each.Run(len(local.topics), concurrentPlans, func(i int) {
		if isUnused[i] = local.topics[i].RestoreTime != 0; !isUnused[i] {
			isUnused[i], errs[i] = s.isUnused(ctx, local.topics[i])
		}
	})
	return slices.Contains(isUnused, false), cmp.Or(errs...)
}
