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

// Consent decides when a change that makes a protected topic keep less takes effect.
type Consent struct {
	// Confirmed applies the change immediately. Otherwise it is held for retainrules.HoldDuration,
	// or refused if that is not possible.
	Confirmed bool
	// ClockFault is the reason to distrust this broker's clock, which dates the hold.
	ClockFault string
}

// checkCanHold returns an error if the deletion in a protected topic cannot be held.
func (c Consent) checkCanHold(topic string) error {
	switch {
	case c.Confirmed:
		return nil
	case c.ClockFault != "":
		return fmt.Errorf("the deletion in the protected topic %s cannot be held, because this broker distrusts "+
			"its clock (%s): use another broker, or confirm the change: %w", topic, c.ClockFault, storage.ErrUnavailable)
	}
	return nil
}

// checkPolicyHolds is checkCanHold for all topics that a change of the policies affects.
func (c Policies) checkPolicyHolds(ctx context.Context, change root.Change, consent Consent) error {
	if consent.checkCanHold("") == nil {
		return nil
	}
	topics, _ := c.ReadOrCachedTopics(ctx)
	for _, r := range change.Reductions(topics) {
		if r.Topic.DeletionProtection {
			return consent.checkCanHold(r.Topic.Name)
		}
	}
	return nil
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
	if s.DeletionProtection {
		h.PolicyVersion = st.PolicyVersion
	}
	t := &metadata.Topic{Policy: s.Policy, Overrides: s.Overrides}
	h.Inherited = st.InheritedHold(t, retainrules.Retention{})
	return h
}

// addHold completes the command for an update of t with the hold that it needs.
func (c Topics) addHold(ctx context.Context, u TopicUpdate, t *metadata.Topic, cmd *metadata.UpdateTopic) (err error) {
	st, rebinds := c.core.CachedState(), u.Policy != nil || u.DeriveOverrides != nil
	if rebinds {
		if st, err = c.core.readRoot(ctx); err != nil {
			return err
		}
	}
	if u.Observe != nil {
		u.Observe(st, t)
	}
	hold := root.Change{Before: st, After: st, Time: c.core.now()}.HoldAfter(t, cmd.ApplyTo(t), rebinds && u.Confirmed)
	if hold.End != 0 && cmd.ApplyTo(t).DeletionProtection {
		err = u.checkCanHold(t.Name)
	}
	cmd.Hold = hold
	return err
}
