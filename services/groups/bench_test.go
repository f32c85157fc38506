package groups

import (
	"fmt"
	"slices"
	"testing"

	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/services/controlplane/metadata"
)

// resizeTopic doubles or halves the number of ranges until it is n.
func (c *cluster) resizeTopic(n int) *metadata.Topic {
	for {
		t := c.machine.View().TopicByUID(topic)
		if len(t.Owners()) == n {
			return t
		}
		parents := 1
		if len(t.Owners()) > n {
			parents = 2
		}
		for ranges := range slices.Chunk(t.Owners(), parents) {
			replace := &metadata.ReplaceRanges{TopicName: t.Name, Topic: topic}
			for _, r := range ranges {
				replace.Ranges = append(replace.Ranges, r.ID)
			}
			c.apply(replace)
		}
	}
}

// BenchmarkCommitAfterResize measures the commit that takes a group through a
// resize: Stand runs on the broker that is called, Apply in the state machine.
func BenchmarkCommitAfterResize(b *testing.B) {
	for _, sizes := range [][2]int{{1, 2048}, {1024, 2048}, {2048, 1024}, {2048, 1}, {2048, 2048}} {
		c, s := newCluster(b, 1)
		c.resizeTopic(sizes[0])
		(&reader{c: c, s: s}).poll()
		g := c.CachedGroup(metadata.GroupID{Topic: topic, Name: "bills"})
		view := metadata.Lineage{Topic: c.resizeTopic(sizes[1])}
		at := group.Cursor{Member: g.Members[0].ID, Generation: g.Generation}
		for _, r := range view.Owners() {
			at.Positions = append(at.Positions, frontier.Position{Range: r.ID, Slice: r.Slice, Offset: 1})
		}
		commit := group.Change{Kind: group.Heartbeat, Member: at.Member, Generation: g.Generation}
		commit.Commits = group.ListCommits(g, at, view)
		b.Run(fmt.Sprintf("Stand/%d-to-%d", sizes[0], sizes[1]), func(b *testing.B) {
			for b.Loop() {
				group.ListCommits(g, at, view)
			}
		})
		b.Run(fmt.Sprintf("Apply/%d-to-%d", sizes[0], sizes[1]), func(b *testing.B) {
			for b.Loop() {
				if next, err := group.Apply(g, &commit, view); err != nil || len(next.Positions) != sizes[1] {
					b.Fatalf("the commit was not recorded: %v", err)
				}
			}
		})
	}
}
