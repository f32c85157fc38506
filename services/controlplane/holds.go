package controlplane

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"math"
	"slices"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/retainrules"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

// listTimeout bounds the wait for a metadata shard, which a change of a policy does not need.
const listTimeout = 3 * time.Second

// Confirmation decides when a change that makes a topic keep less takes effect.
type Confirmation struct {
	// Confirmed applies the change immediately. Otherwise it is held in protected topics for
	// retainrules.HoldDuration, or refused if that is not possible.
	Confirmed bool
	// IsDeclarative means that the change is one of several that arrive in any order. It is held in
	// all topics, because the settings between two of them can keep less than the final ones. Also
	// see root.State.ImplyRetention.
	IsDeclarative bool
	// ClockFault is the reason to distrust this broker's clock, which dates the hold.
	ClockFault string
}

// CheckCanHold returns an error if a deletion in a topic would have to be held, and cannot be.
func (c Confirmation) CheckCanHold(level storage.Level, t *metadata.Topic) error {
	switch {
	case c.Confirmed:
		return nil
	case !t.DeletionProtection && level < storage.LevelUnprotectedHolds:
		return fmt.Errorf("the deletion in topic %s cannot be held without deletion protection, so keep the "+
			"protection, or delete the records now by confirming the policy or the binding with --yes: %w",
			t.Name, &LevelError{Needs: storage.LevelUnprotectedHolds, Cluster: level})
	case c.ClockFault != "":
		return fmt.Errorf("the deletion in topic %s cannot be held, because this broker distrusts its clock (%s): "+
			"use another broker, or confirm the change: %w", t.Name, c.ClockFault, storage.ErrUnavailable)
	}
	return nil
}

// CheckCanHoldAll is CheckCanHold for the topics that keep less after a change of the policies.
func (c Confirmation) CheckCanHoldAll(level storage.Level, reductions []root.Reduction) error {
	for _, r := range reductions {
		if !r.Topic.DeletionProtection && !c.IsDeclarative {
			continue
		}
		if err := c.CheckCanHold(level, r.Topic); err != nil {
			return err
		}
	}
	return nil
}

// checkPolicyHolds calls CheckCanHoldAll, but lists the topics only if it can fail.
func (c Policies) checkPolicyHolds(ctx context.Context, change root.Change, how Confirmation) error {
	level := change.Before.Level
	if how.CheckCanHold(level, &metadata.Topic{DeletionProtection: !how.IsDeclarative}) == nil {
		return nil
	}
	topics, _ := c.ReadOrCachedTopics(ctx)
	return how.CheckCanHoldAll(level, change.Reductions(topics))
}

// ReadOrCachedTopics returns all active topics. If a metadata shard is unreadable, it returns the
// cached ones, and complete is false.
func (c Policies) ReadOrCachedTopics(ctx context.Context) (_ iter.Seq[*metadata.Topic], complete bool) {
	ctx, cancel := context.WithTimeout(ctx, listTimeout)
	defer cancel()
	if all, err := c.core.ReadAll(ctx); err == nil {
		return all.Topics(), true
	}
	return TopicCache(c).CachedTopicsOfAllShards(), false
}

// CachedTopicsOfAllShards iterates over the active topics of all shards.
func (c TopicCache) CachedTopicsOfAllShards() iter.Seq[*metadata.Topic] {
	return func(yield func(*metadata.Topic) bool) {
		for _, vnode := range c.core.Vnodes() {
			for _, t := range c.CachedTopics(vnode) {
				if !yield(t) {
					return
				}
			}
		}
	}
}

// CachedHolds returns the topics whose deletion is held, the one whose hold ends first in front.
func (c TopicCache) CachedHolds() (out []root.Reduction) {
	st, now := c.core.CachedState(), c.core.now()
	for t := range c.CachedTopicsOfAllShards() {
		if k := st.KeepingOf(t, now); k.IsHeld() {
			out = append(out, root.Reduction{
				Topic: t, Before: k.Enforced, After: k.Configured,
				HoldEnd: k.HoldEnd, AwaitsConfirmation: k.AwaitsConfirmation(),
			})
		}
	}
	endOf := func(r root.Reduction) storage.Time {
		if r.AwaitsConfirmation {
			return math.MaxInt64
		}
		return r.HoldEnd
	}
	slices.SortFunc(out, func(a, b root.Reduction) int {
		return cmp.Or(cmp.Compare(endOf(a), endOf(b)), a.CompareNames(b))
	})
	return out
}

// initialHold returns the hold of a new topic, which exempts it from earlier changes of policies. A
// stale version only holds the topic needlessly.
func (c Topics) initialHold(s topicconfig.Settings) (h retainrules.Hold) {
	st := c.core.CachedState()
	if s.DeletionProtection || st.HoldsAllTopicsOf(s.Policy, c.core.now()) {
		h.PolicyVersion = st.PolicyVersion
	}
	t := &metadata.Topic{Policy: s.Policy, Overrides: s.Overrides}
	h.Inherited = st.InheritedHold(t, retainrules.Retention{})
	return h
}

// addHold completes the command for an update of t with the hold that it needs.
func (c Topics) addHold(ctx context.Context, u TopicUpdate, t *metadata.Topic, cmd *metadata.UpdateTopic) (err error) {
	st, next := c.core.CachedState(), cmd.ApplyTo(t)
	rebinds := u.Policy != nil || u.DeriveOverrides != nil
	// A topic that loses its protection takes over the holds of its policies, and the cache can
	// lack the newest one.
	if rebinds || (t.DeletionProtection && !next.DeletionProtection) {
		if st, err = c.core.readRoot(ctx); err != nil {
			return err
		}
	}
	change := root.Change{Before: st, After: st, Time: c.core.now(), HoldsAll: u.IsDeclarative}
	u.Confirmed = u.Confirmed && rebinds
	if cmd.Hold, err = u.ChooseHold(change, t, next); err != nil || u.Review == nil {
		return err
	}
	return u.Review(change, t, cmd.ApplyTo(t))
}

// ChooseHold returns root.Change.HoldAfter, or the error of CheckCanHold.
func (c Confirmation) ChooseHold(change root.Change, before, after *metadata.Topic) (retainrules.Hold, error) {
	hold := change.HoldAfter(before, after, c.Confirmed)
	if hold.End <= change.Time {
		return hold, nil
	}
	return hold, c.CheckCanHold(change.Before.Level, after)
}
