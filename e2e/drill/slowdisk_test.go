//go:build linux

package drill

import (
	"bufio"
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
)

// Each disk write of one follower is delayed by 50 ms. The quorum must not wait for it.
func TestSlowFollowerDoesNotDelayWrites(t *testing.T) {
	skipUnlessLong(t)
	inv.Covers(t, "INV-D1")
	c := newCluster(t, 3)
	c.Start()
	l := c.newLedger(topic, 1, "")
	end := l.startLoad(c.client(), c.client())
	victim := c.nodes[c.primary().Number%3]
	groups := func() (n float64) {
		res, err := http.Get(victim.OpsURL() + "/metrics")
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = res.Body.Close() }()
		for lines := bufio.NewScanner(res.Body); lines.Scan(); {
			if _, err := fmt.Sscanf(lines.Text(), "malachi_journal_groups_total %g", &n); err == nil {
				return n
			}
		}
		t.Fatal("no count of journal groups")
		return 0
	}
	fast := slow(t, victim, writes, 50_000)
	began, written := time.Now(), groups()
	before, _ := l.copyCounts()
	for time.Since(began) < 3*time.Second {
		l.awaitProgress()
	}
	took := time.Since(began).Seconds()
	if rate := (groups() - written) / took; rate > 20 {
		t.Errorf("the fault did not happen: the slow disk takes %.0f groups a second", rate)
	}
	after, _ := l.copyCounts()
	t.Logf("with a slow follower, node %d: %.0f sequential writes a second",
		victim.Number, float64(after[l.keys[0]]-before[l.keys[0]])/took)
	fast()
	c.awaitRecovery()
	l.awaitProgress()
	end()
}
