package groups

import (
	"context"
	"errors"
	"hash/maphash"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/core/group/consumer"
	"github.com/malachilog/malachi/storage"
)

// refusalTime is how long a subscription that did not fit is not tried again. Each attempt costs a
// new plan, and can cost a command that the metadata shard refuses.
const refusalTime = storage.Time(10 * time.Second)

// fit calls try with a subscription. If the group has no room for its new topics or partitions, it
// calls try again without them.
func (r *resolver) fit(ctx context.Context, s consumer.Subscription, try func(consumer.Subscription) error) error {
	var err error
	attempts := r.listAttempts(s)
	for i, attempt := range attempts {
		err = try(attempt)
		if errors.Is(err, classic.ErrFull) {
			continue
		}
		// Only now is it certain that the topics were the cause, and not the number of members.
		for _, refused := range attempts[:i] {
			r.findMisfits().add(refused, r.service.now(), r.service.refusalTime)
			r.call.Warn(ctx, "a Kafka group has no room for new topics or partitions, and does not read them: "+
				"divide its topics among several groups, or delete unused groups", "group", access.Redact(r.group))
		}
		break
	}
	return err
}

// listAttempts returns at least one version of a subscription, the largest first. A selector that
// is new to the group must fit whole, so that its member gets an error instead of too few topics.
func (r *resolver) listAttempts(s consumer.Subscription) []consumer.Subscription {
	attempts := []consumer.Subscription{s}
	if r.table == nil || !r.table.HasSelector(s.Selector) {
		return attempts
	}
	attempts = append(attempts, limitTo(s, r.table.MapTopics()))
	if r.isMember && s.Equal(r.current.Selector) { // even the group's other topics take some room
		attempts = append(attempts, limitTo(s, r.mapCurrent()))
	}
	attempts = slices.CompactFunc(attempts, func(a, b consumer.Subscription) bool {
		return slices.Equal(a.Topics, b.Topics)
	})
	for len(attempts) > 1 && r.findMisfits().has(attempts[0], r.service.now()) {
		attempts = attempts[1:]
	}
	return attempts
}

// limitTo leaves a subscription only the given topics, with at most their numbers of partitions.
func limitTo(s consumer.Subscription, limits map[string]consumer.Topic) consumer.Subscription {
	out := consumer.Subscription{Selector: s.Selector}
	for _, t := range s.Topics {
		limit, isKnown := limits[t.Name]
		if isKnown {
			t.Partitions = min(t.Partitions, limit.Partitions)
			out.Topics = append(out.Topics, t)
		}
	}
	return out
}

// measureTopics returns about how many bytes it takes to store the topics of a subscription.
func (r *resolver) measureTopics(s consumer.Subscription) int {
	return min(r.table.MeasureTopics(r.listAttempts(s)[0].Topics), classic.MaxBytes)
}

// findMisfits returns an empty set if the group is not loaded.
func (r *resolver) findMisfits() *misfits {
	held, isLoaded := r.service.slots.Load(r.group)
	if !isLoaded {
		return new(misfits)
	}
	return &held.(*slot).misfits
}

// misfits are the subscriptions for which a group has recently had no room. It is safe for
// concurrent use.
type misfits struct {
	mu    sync.Mutex
	seed  maphash.Seed
	until map[uint64]storage.Time // by the hash of the topics
}

func (m *misfits) add(s consumer.Subscription, now, duration storage.Time) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.until == nil {
		m.seed, m.until = maphash.MakeSeed(), map[uint64]storage.Time{}
	}
	maps.DeleteFunc(m.until, func(_ uint64, until storage.Time) bool { return now >= until })
	m.until[m.hash(s)] = now + duration
}

func (m *misfits) has(s consumer.Subscription, now storage.Time) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.until != nil && now < m.until[m.hash(s)]
}

func (m *misfits) hash(s consumer.Subscription) uint64 {
	var h maphash.Hash
	h.SetSeed(m.seed)
	for _, t := range s.Topics {
		maphash.WriteComparable(&h, t)
	}
	return h.Sum64()
}
