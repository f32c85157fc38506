package upgrade

import (
	"encoding/json"
	"slices"
	"testing"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// The frozen topic "folded" and a vnode split are what feature level 5 added.
const (
	foldedSegments = 7 // at least four of them are folded
	foldedRecords  = foldedSegments * keys
)

func writeFoldedTopic(t *testing.T, b *broker, binary string) {
	b.malachi(binary, "topic", "create", "folded", "--policy", "cold")
	c := connect(t, "none", b)
	for n := range foldedRecords {
		if err := c.Produce(t.Context(), "folded", record("folded", n)); err != nil {
			t.Fatal(err)
		}
		if n%keys == keys-1 {
			b.malachi(binary, "tiering", "flush")
		}
	}
	testwait.Until(t, "segments are folded", func() bool { return countFolded(t, c) >= 4 })
}

func countFolded(t *testing.T, c *client.Client) uint64 {
	t.Helper()
	status, err := c.Admin().GetTieringStatus(t.Context(), &v1.GetTieringStatusRequest{})
	if err != nil {
		t.Fatal(err)
	}
	return status.GetFoldedSegments()
}

func checkFoldedTopic(t *testing.T, c *client.Client, restored bool) {
	t.Helper()
	if got, first := read(t, c, "folded", client.Earliest()); got != foldedRecords || first != 0 {
		t.Errorf("folded holds %d records from %d on, want %d", got, first, foldedRecords)
	}
	// The adoption that follows a restore unfolds the segments that it copies.
	if n := countFolded(t, c); n < 4 && !restored {
		t.Errorf("%d segments are folded, want at least 4", n)
	}
}

// splitVnode adds a vnode that takes over some topics.
func splitVnode(t *testing.T, b *broker, binary string) {
	b.malachi(binary, "vnode", "add")
	if vnodes := listVnodes(t, connect(t, "none", b)); !slices.ContainsFunc(vnodes, func(v *v1.Vnode) bool {
		return v.Source != nil && v.GetTopics() > 0
	}) {
		t.Fatalf("the split moved no topic: %v", vnodes)
	}
}

func listVnodes(t *testing.T, c *client.Client) []*v1.Vnode {
	t.Helper()
	res, err := c.Admin().ListVnodes(t.Context(), &v1.ListVnodesRequest{})
	if err != nil {
		t.Fatal(err)
	}
	return res.GetVnodes()
}

// describeVnodes returns the ring, without the fields that change in the background.
func describeVnodes(t *testing.T, c *client.Client) (ring []json.RawMessage) {
	t.Helper()
	for _, v := range listVnodes(t, c) {
		v.Leader, v.Topics = "", 0
		ring = append(ring, toJSON(t, v))
	}
	return ring
}
