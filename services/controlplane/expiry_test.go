package controlplane

import (
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/tiering"
)

func TestGroupsExpireOnlyByPolicy(t *testing.T) {
	t.Parallel()
	var hours atomic.Int64
	n := newNode(t)
	n.deps.Now = func() time.Time { return time.Now().Add(time.Duration(hours.Load()) * time.Hour) }
	c := n.start()
	topic, err := c.CreateTopic(t.Context(), NewTopic{Name: "orders", InitialRanges: 1})
	if err != nil {
		t.Fatal(err)
	}
	reset := group.Change{Kind: group.Reset, Start: metadata.Lineage{Topic: topic}.Beginning().Positions}
	change := metadata.GroupChange{TopicName: "orders", Topic: topic.UID, Group: "g", Change: reset}
	if _, err := c.ChangeGroup(t.Context(), change); err != nil {
		t.Fatal(err)
	}
	checkAt := func(hour int64, kept bool) {
		t.Helper()
		hours.Store(hour)
		if err := c.ExpireGroups(t.Context()); err != nil {
			t.Fatal(err)
		}
		if _, g, err := c.ReadGroup(t.Context(), "orders", "g"); err != nil || (g != nil) != kept {
			t.Fatalf("hour %d: group %+v, %v", hour, g, err)
		}
	}
	checkAt(0, true)
	checkAt(1000, true)
	day := tiering.Max(24 * time.Hour)
	if _, err := c.UpdatePolicy(t.Context(), PolicyUpdate{Settings: root.Settings{GroupMaxIdle: &day}}); err != nil {
		t.Fatal(err)
	}
	checkAt(1000, true)
	checkAt(1023, true)
	changes := c.WatchGroupsByTopic()
	defer changes.Close()
	changes.Take()
	checkAt(1025, false)
	testwait.Until(t, "the expiry is announced", func() bool {
		return slices.Contains(changes.Take().Topics, topic.UID)
	})
}
