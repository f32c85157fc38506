//go:build linux

package drill

import (
	"os"
	"strings"
	"syscall"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
)

// The original is paused until its clone has been admitted. It must then exit and log the reason.
func TestPausedBrokerYieldsToClone(t *testing.T) {
	skipUnlessLong(t)
	inv.Covers(t, "INV-D9")
	c := newCluster(t, 3)
	c.ForbidErrors("two processes run with one broker id", "clone_or_rollback")
	c.Start()
	l := c.newLedger(topic, 2, "")
	end := l.startLoad(c.client(), c.client())
	original, clone := c.nodes[1], c.add(c.nodes[0])
	original.Signal(syscall.SIGSTOP)
	if err := os.CopyFS(clone.Data, os.DirFS(original.Data)); err != nil {
		t.Fatal(err)
	}
	clone.Start()
	from := len(original.Log.String())
	original.Signal(syscall.SIGCONT)
	if code, said := original.Wait(), original.Log.String()[from:]; code != 78 ||
		!strings.Contains(said, "clone_or_rollback") {
		t.Errorf("the original exits with code %d:\n%s", code, said)
	}
	l.awaitProgress()
	end()
}
