package drill

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
)

// notReadyReason returns the reason why a node is not ready.
func (b *node) notReadyReason() string {
	res, err := http.Get("http://" + b.ports[1] + "/readyz")
	if err != nil {
		return ""
	}
	defer func() { _ = res.Body.Close() }()
	text, _ := io.ReadAll(res.Body) // a partial body is sufficient
	return string(text)
}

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
	list := fmt.Sprintf("join: [%s, %s]\n", others[0].ports[2], others[1].ports[2])
	first.extra = "bootstrap: true\n"
	for _, b := range others {
		b.extra = "join: [" + first.ports[2] + "]\n"
	}
	dir := t.TempDir()
	if bucket {
		for _, b := range c.nodes {
			b.extra += fmt.Sprintf("bucket: %q\n", "dir:"+dir)
		}
	} else {
		first.extra += list
	}
	c.start()
	waitUntil(t, "three vote everywhere", func() bool {
		groups := c.status(others[0]).GetGroups()
		for _, g := range groups {
			if len(g.GetVoters()) < 3 {
				return false
			}
		}
		return len(groups) > 0
	})
	c.create(1)
	cluster, old := c.status(others[0]).GetClusterId(), first.id
	if bucket {
		waitUntil(t, "the bucket knows three brokers", func() bool {
			record, err := os.ReadFile(filepath.Join(dir, cluster, "BROKERS"))
			return err == nil && strings.Count(string(record), "127.0.0.1:") == 3
		})
	}

	first.kill()
	if err := os.RemoveAll(first.data); err != nil {
		t.Fatal(err)
	}
	if stopped {
		for _, b := range others {
			b.kill()
		}
	}
	first.launch()
	if stopped {
		waitUntil(t, "the founder says for whom it waits", func() bool {
			text := first.notReadyReason()
			return strings.Contains(text, others[0].ports[2]) && strings.Contains(text, others[1].ports[2]) &&
				strings.Contains(text, "malachi cluster init --ignore-unreachable "+first.ports[2])
		})
		for _, b := range others {
			b.launch()
		}
	}
	for _, b := range c.nodes {
		b.await()
	}
	if got := c.status(first).GetClusterId(); got != cluster || first.id == old {
		t.Errorf("the founder was broker %s of cluster %s and is %s of %s", old, cluster, first.id, got)
	}
	if c.segmentsAt(first, topic) == nil {
		t.Error("it does not know the topic")
	}
	if !strings.Contains(first.log.String(), "in cluster "+cluster+", which it joined at ") {
		t.Error("it does not say that it has joined")
	}
}
