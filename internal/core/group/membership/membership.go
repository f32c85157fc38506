// Package membership is a Kafka group in whichever protocol its members use, as a pure state
// machine. It passes each request to package classic or package consumer, and converts the group
// between them.
//
// A group changes to the consumer protocol when the first such member joins, and back when only
// classic members are left. Each conversion is one compare-and-swap of the stored Record.
package membership

import (
	"errors"

	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/core/group/consumer"
	"github.com/malachilog/malachi/storage"
)

// retryTime is how long a group waits after it has found no room to become classic.
const retryTime storage.Time = 60e9

// Group is a group at its coordinator. It is for one goroutine. Call Flush after each other method,
// before acting on its result. Times are from a monotonic clock.
type Group struct {
	// Requests go to consumer unless that is nil. Both are set until a conversion is stored.
	classic  *classic.Group
	consumer *consumer.Group

	stamp   uint64 // of the record, while classic is nil
	outbox  []delivery
	retryAt storage.Time
	// becomesClassic means that Flush converts the group.
	becomesClassic bool
	isBroken       bool
}

type delivery struct {
	to    classic.Waiter
	reply classic.Reply
}

// Load continues from a stored record. All sessions restart.
func Load(r Record, now storage.Time) *Group {
	if r.Table == nil {
		return &Group{classic: classic.Load(r.Record, now)}
	}
	return &Group{consumer: consumer.Load(r.Table, r.Generation, now), stamp: r.Stamp}
}

// Store is classic.Store. With a change, the record has no members, and the group gets a table.
type Store func(expect uint64, r classic.Record, change *consumer.Change) (stamp uint64, _ error)

// Flush stores what has changed, and then sends the replies. After an error, the only method to
// call is Close, unless the group IsUsable.
func (g *Group) Flush(store Store, now storage.Time) (err error) {
	if g.consumer == nil {
		err = g.classic.Flush(func(expect uint64, r classic.Record) (uint64, error) { return store(expect, r, nil) })
		g.isBroken = err != nil
		return err
	}
	err = g.flushTable(store, now)
	if err == nil && g.becomesClassic {
		err = g.storeAsClassic(store, now)
	}
	g.isBroken = err != nil && !errors.Is(err, classic.ErrFull)
	for _, d := range g.outbox {
		if err != nil {
			d.reply = classic.Reply{Err: err}
		}
		d.to(d.reply)
	}
	g.outbox, g.becomesClassic = nil, false
	return err
}

func (g *Group) flushTable(store Store, now storage.Time) error {
	err := g.consumer.Flush(func(change *consumer.Change, epoch int32) error {
		stamp, err := store(g.Stamp(), classic.Record{Generation: epoch, ProtocolType: classic.ConsumerType}, change)
		if err == nil {
			g.classic, g.stamp = nil, stamp
		}
		return err
	}, now)
	if g.classic != nil { // the conversion has failed
		g.consumer = nil
	}
	return err
}

// storeAsClassic leaves the group as it is if there is no room. It works, with another assignor.
func (g *Group) storeAsClassic(store Store, now storage.Time) error {
	record, err := g.consumer.ToClassic()
	if err == nil {
		record.Stamp, err = store(g.stamp, record, nil)
	}
	if errors.Is(err, classic.ErrFull) {
		g.retryAt = now + retryTime
		return nil
	}
	if err == nil {
		g.classic, g.consumer = classic.Load(record, now), nil
	}
	return err
}

// NeedsStore reports whether Flush may store a record.
func (g *Group) NeedsStore() bool {
	if g.consumer == nil {
		return g.classic.NeedsStore()
	}
	return g.becomesClassic || g.consumer.NeedsStore()
}

// IsUsable reports whether the group agrees with its stored record after the last Flush.
func (g *Group) IsUsable() bool { return !g.isBroken }

// Close answers all waiters. The group must not be used afterwards.
func (g *Group) Close() {
	if g.classic != nil {
		g.classic.Close()
	}
	for _, d := range g.outbox {
		d.to(classic.Reply{Err: classic.ErrClosed})
	}
}

// Stamp identifies the record that the group has loaded or stored last.
func (g *Group) Stamp() uint64 {
	if g.classic != nil {
		return g.classic.Stamp()
	}
	return g.stamp
}

// State returns the current phase.
func (g *Group) State() classic.State {
	if g.consumer != nil {
		return g.consumer.State()
	}
	return g.classic.State()
}

// IsIdle reports whether the group has nothing in memory that is worth keeping.
func (g *Group) IsIdle() bool {
	if g.consumer != nil {
		return g.consumer.IsEmpty()
	}
	return g.classic.IsIdle()
}

// IsFenced reports whether the caller's instance belongs to another member.
func (g *Group) IsFenced(c classic.Caller) bool {
	if g.consumer != nil {
		return g.consumer.IsFenced(c)
	}
	return g.classic.IsFenced(c)
}

// Describe returns the current membership, without its stamp and time.
func (g *Group) Describe() Record {
	if g.consumer == nil {
		return Record{Record: g.classic.Describe()}
	}
	header := classic.Record{Generation: g.consumer.Epoch(), ProtocolType: classic.ConsumerType}
	return Record{header, g.consumer.Table()}
}

// DescribeConsumers reports false for a classic group.
func (g *Group) DescribeConsumers() (consumer.Description, bool) {
	if g.consumer == nil {
		return consumer.Description{}, false
	}
	return g.consumer.Describe(), true
}

// ConsumerHeartbeat is consumer.Group.Heartbeat. A join converts a classic group, which needs the
// catalog unless the group is empty. Further errors: consumer.ErrIncompatible.
func (g *Group) ConsumerHeartbeat(
	h *consumer.Heartbeat, catalog consumer.Catalog, now storage.Time,
) (consumer.Reply, error) {
	if g.consumer != nil {
		return g.consumer.Heartbeat(h, now)
	}
	if h.Generation != consumer.JoinEpoch {
		return consumer.Reply{}, classic.ErrUnknownMember
	}
	// During a classic rebalance, only the members know who owns a partition.
	state := g.classic.State()
	canConvert := state == classic.Empty || (state == classic.Stable && catalog != nil)
	if !canConvert {
		return consumer.Reply{}, consumer.ErrBusy
	}
	converted, err := consumer.FromClassic(g.classic.Describe(), catalog, now)
	if err != nil {
		return consumer.Reply{}, err
	}
	reply, err := converted.Heartbeat(h, now)
	if err == nil {
		g.consumer = converted
	}
	return reply, err
}

// forgetEmptyTable makes an empty group classic in memory. Its next record replaces the table.
func (g *Group) forgetEmptyTable(now storage.Time) {
	if g.consumer != nil && g.consumer.IsEmpty() {
		record := g.Describe().Record
		record.Stamp = g.stamp
		g.classic, g.consumer = classic.Load(record, now), nil
	}
}

// Join is classic.Group.Join. A group with a table needs the member's resolved subscription.
func (g *Group) Join(j classic.Join, resolved *consumer.Subscription, w classic.Waiter, now storage.Time) {
	g.forgetEmptyTable(now)
	switch {
	case g.consumer == nil:
		g.classic.Join(j, w, now)
	case resolved == nil:
		g.outbox = append(g.outbox, delivery{w, classic.Reply{Err: consumer.ErrBusy}})
	default:
		g.outbox = append(g.outbox, delivery{w, g.consumer.JoinClassic(j, *resolved, now)})
	}
}

// Sync is classic.Group.Sync.
func (g *Group) Sync(s classic.Sync, w classic.Waiter, now storage.Time) {
	if g.consumer == nil {
		g.classic.Sync(s, w, now)
	} else {
		g.outbox = append(g.outbox, delivery{w, g.consumer.SyncClassic(s, now)})
	}
}

// Heartbeat is classic.Group.Heartbeat, or consumer.Group.HeartbeatClassic.
func (g *Group) Heartbeat(c classic.Caller, resolved *consumer.Subscription, now storage.Time) error {
	if g.consumer == nil {
		return g.classic.Heartbeat(c, now)
	}
	return g.consumer.HeartbeatClassic(c, resolved, now)
}

// Renew is consumer.Group.Renew. It does nothing in a classic group.
func (g *Group) Renew(c classic.Caller, now storage.Time) {
	if g.consumer != nil {
		g.consumer.Renew(c, now)
	}
}

// Leave removes a member. The instance alone is enough to name a static one.
func (g *Group) Leave(id, instance string, now storage.Time) error {
	if g.consumer == nil {
		return g.classic.Leave(id, instance, now)
	}
	return g.consumer.Leave(id, instance)
}

// CheckCommit returns nil if the caller may commit offsets of some partitions.
func (g *Group) CheckCommit(c classic.Caller, partitions consumer.Committed, now storage.Time) error {
	if g.consumer == nil {
		return g.classic.CheckCommit(c, now)
	}
	return g.consumer.CheckCommit(c, partitions)
}

// Delete removes the record of an empty group. Errors: classic.ErrNotEmpty.
func (g *Group) Delete(now storage.Time) error {
	g.forgetEmptyTable(now)
	if g.consumer != nil {
		return classic.ErrNotEmpty
	}
	return g.classic.Delete()
}

// Tick applies the timeouts, and returns the IDs of the members that it has removed.
func (g *Group) Tick(now storage.Time) (expired []string) {
	if g.consumer == nil {
		return g.classic.Tick(now)
	}
	expired = g.consumer.Tick(now)
	g.becomesClassic = now >= g.retryAt && g.consumer.IsReadyForClassic()
	return expired
}
