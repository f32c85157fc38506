package drill

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testwait"
)

// The sole founder restarts with an empty disk and the same configuration. It must join under a new
// ID, even if the other brokers start later.
func TestFounderLosesItsDisk(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M11", "INV-M15", "INV-H2")
	for name, c := range map[string]struct{ stopped, bucket bool }{
		"others run": {}, "others are stopped": {stopped: true},
		"others are stopped, the bucket knows them": {stopped: true, bucket: true},
	} {
		t.Run(name, func(t *testing.T) { founderLosesItsDisk(t, c.stopped, c.bucket) })
	}
}

func founderLosesItsDisk(t *testing.T, stopped, bucket bool) {
	c := newCluster(t, 3)
	first, others := c.nodes[0], c.nodes[1:]
	first.bootstrapAlone()
	for _, b := range others {
		b.joinOnly(first)
	}
	dir := t.TempDir()
	if bucket {
		for _, b := range c.nodes {
			b.Bucket = "dir:" + dir
		}
	} else {
		first.Join = []string{others[0].RPC, others[1].RPC}
	}
	c.Start()
	testwait.Until(t, "three vote everywhere", func() bool {
		groups := c.status(others[0]).GetGroups()
		for _, g := range groups {
			if len(g.GetVoters()) < 3 {
				return false
			}
		}
		return len(groups) > 0
	})
	c.create(1)
	cluster, old := c.status(others[0]).GetClusterId(), first.ID
	if bucket {
		testwait.Until(t, "the bucket knows three brokers", func() bool {
			record, err := os.ReadFile(filepath.Join(dir, cluster, "BROKERS"))
			return err == nil && strings.Count(string(record), "127.0.0.1:") == 3
		})
	}

	first.Kill()
	if err := os.RemoveAll(first.Data); err != nil {
		t.Fatal(err)
	}
	if stopped {
		for _, b := range others {
			b.Kill()
		}
	}
	first.Launch()
	if stopped {
		testwait.Until(t, "the founder says for whom it waits", func() bool {
			text := fmt.Sprint(first.Ready())
			return strings.Contains(text, others[0].RPC) && strings.Contains(text, others[1].RPC) &&
				strings.Contains(text, "malachi cluster init --ignore-unreachable "+first.RPC)
		})
		for _, b := range others {
			b.Launch()
		}
	}
	for _, b := range c.nodes {
		b.Await()
	}
	if got := c.status(first).GetClusterId(); got != cluster || first.ID == old {
		t.Errorf("the founder was broker %s of cluster %s and is %s of %s", old, cluster, first.ID, got)
	}
	if c.segmentsAt(first, topic) == nil {
		t.Error("it does not know the topic")
	}
	if !strings.Contains(first.Log.String(), "in cluster "+cluster+", which it joined at ") {
		t.Error("it does not say that it has joined")
	}
}
