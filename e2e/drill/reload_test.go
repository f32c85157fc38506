//go:build linux

package drill

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/malachilog/malachi/internal/testutil/testwait"
)

func TestRepairRateChangesWithoutARestart(t *testing.T) {
	c := newCluster(t, 1)
	c.Start()
	b := c.nodes[0]
	original, err := os.ReadFile(b.ConfigFile())
	if err != nil {
		t.Fatal(err)
	}
	for _, step := range []struct{ line, logged string }{
		{"repair_rate: 50MiB", "from=1GiB to=50MiB"},
		{"repair_rate: 50", "want at least 16MiB"},
		{"", "from=50MiB to=1GiB"},
	} {
		if err := os.WriteFile(b.ConfigFile(), fmt.Appendf(nil, "%s\n%s\n", original, step.line), 0o600); err != nil {
			t.Fatal(err)
		}
		testwait.Until(t, "the broker logs "+step.logged, func() bool {
			return strings.Contains(b.Log.String(), step.logged)
		})
	}
}
