package drill

import (
	"bufio"
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testwait"
)

// awaitRecovery waits until every broker that runs serves and no range is blocked.
func (c *cluster) awaitRecovery() {
	c.t.Helper()
	for _, b := range c.nodes {
		if b.Running() {
			testwait.NoError(c.t, fmt.Sprintf("node %d is ready again", b.Number), b.Ready)
		}
	}
	testwait.Until(c.t, "no range is blocked", func() bool {
		res, err := c.client(c.nodes[0]).Admin().ListBlockedRanges(c.t.Context(), &v1.ListBlockedRangesRequest{})
		return err == nil && len(res.GetRanges()) == 0
	})
}

// Each disk write of one follower is delayed by 50 ms. The quorum must not wait for it.
func TestSlowFollowerDoesNotDelayWrites(t *testing.T) {
	skipUnlessLong(t)
	inv.Covers(t, "INV-D1")
	c, l, stop := underLoad(t, 1, 6, 300)
	victim := c.nodes[c.primary(topic).Number%3]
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
	began, from, written := time.Now(), l.count(), groups()
	for time.Since(began) < 3*time.Second {
		l.grow(t, 50)
	}
	took := time.Since(began).Seconds()
	if rate := (groups() - written) / took; rate > 20 {
		t.Errorf("the fault did not happen: the slow disk takes %.0f groups a second", rate)
	}
	t.Logf("with a slow follower, node %d: %.0f records acknowledged a second",
		victim.Number, float64(l.count()-from)/took)
	fast()
	c.awaitRecovery()
	l.grow(t, 300)
	stop()
	c.check(l)
}
