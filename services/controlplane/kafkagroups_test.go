package controlplane

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/group/classic"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/tiering"
)

func TestKafkaOffsetsExpireOnlyAfterTheLastMember(t *testing.T) {
	inv.Covers(t, "INV-W9")
	t.Parallel()
	var hours atomic.Int64
	n := newNode(t)
	n.deps.Now = func() time.Time { return time.Now().Add(time.Duration(hours.Load()) * time.Hour) }
	c, ctx := n.start(), t.Context()
	check := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	checkAt := func(hour int64, kept bool) {
		t.Helper()
		hours.Store(hour)
		check(nil, c.ExpireGroups(ctx))
		if _, g, err := c.ReadGroup(ctx, "orders", "g"); err != nil || (g != nil) != kept {
			t.Fatalf("hour %d: group %+v, %v", hour, g, err)
		}
	}
	topic, err := c.CreateTopic(ctx, NewTopic{Name: "orders", InitialRanges: 1})
	check(nil, err)
	check(c.UpdatePolicy(ctx, PolicyUpdate{Settings: root.Settings{GroupMaxIdle: new(tiering.Max(24 * time.Hour))}}))
	store := group.Change{Kind: group.Store, Offsets: group.Offsets{{}}}
	check(c.ChangeGroup(ctx, metadata.GroupChange{TopicName: "orders", Topic: topic.UID, Group: "g", Change: store}))
	live := classic.Record{Stamp: 1, Members: []classic.Member{{ID: "m"}}}
	check(nil, c.PutKafkaGroup(ctx, metadata.PutKafkaGroup{Name: "g", Record: live}))
	checkAt(0, true)
	checkAt(100, true)
	check(nil, c.PutKafkaGroup(ctx, metadata.PutKafkaGroup{Name: "g", Expect: 1, Record: classic.Record{Stamp: 2}}))
	checkAt(123, true)
	checkAt(125, false)
}

func TestMembershipChangesAreAnnounced(t *testing.T) {
	t.Parallel()
	c := newNode(t).start()
	if _, err := c.ReadKafkaGroup(t.Context(), "g"); err != nil { // its shard has started
		t.Fatal(err)
	}
	changes := c.WatchKafkaGroups()
	defer changes.Close()
	for stamp := range uint64(3) { // the start of another shard can announce one of them
		changes.Take()
		put := metadata.PutKafkaGroup{Name: "g", Expect: stamp, Record: classic.Record{Stamp: stamp + 1}}
		if err := c.PutKafkaGroup(t.Context(), put); err != nil {
			t.Fatal(err)
		}
		testwait.Until(t, "the change is announced", func() bool { return changes.Take().All })
	}
}
