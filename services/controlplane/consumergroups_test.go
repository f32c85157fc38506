package controlplane

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

func TestGroupIsRecentOnlyAfterARecentLinearizableRead(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-G1")
	n := newNode(t)
	c := n.start()
	topic := n.create(c, "orders")
	reset := group.Change{Kind: group.Reset, Start: metadata.Lineage{Topic: topic}.Beginning().Positions}
	change := metadata.GroupChange{TopicName: "orders", Topic: topic.UID, Group: "g", Change: reset}
	if _, err := c.ChangeGroup(t.Context(), change); err != nil {
		t.Fatal(err)
	}
	if _, _, err := c.ReadGroup(t.Context(), "orders", "g"); err != nil {
		t.Fatal(err)
	}
	if _, g := c.CachedRecentGroup("orders", "g", time.Hour); g == nil {
		t.Error("after a read, the group is not recent")
	}
	if _, g := c.CachedRecentGroup("orders", "g", 0); g != nil {
		t.Error("the group is recent although the read is too old")
	}
	if _, g := c.CachedRecentGroup("other", "g", time.Hour); g != nil {
		t.Error("a topic that does not exist has a group")
	}
}
