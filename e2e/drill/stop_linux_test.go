package drill

import (
	"os/exec"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/testcluster"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

func TestSecondSignalEndsTheStopWaitGracefully(t *testing.T) {
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	c := testcluster.NewProcesses(t, 3, testhost.Binary(t))
	b := c.Brokers[0]
	b.StopWait = time.Hour
	c.Start()
	c.Brokers[1].Kill()
	b.Signal(syscall.SIGTERM)
	testwait.Until(t, "the broker waits", func() bool { return strings.Contains(b.Log.String(), "waiting to stop") })
	pid := strconv.Itoa(b.Process.Cmd.Process.Pid)
	stop := exec.CommandContext(t.Context(), b.Binary, "maintenance", "stop", "--pid", pid)
	if out, err := stop.CombinedOutput(); err != nil {
		t.Fatalf("got %v, want no error: %s", err, out)
	}
	if code := b.Wait(); code != 0 || !strings.Contains(b.Log.String(), "stop_wait was skipped") {
		t.Errorf("the broker exited with %d:\n%s", code, b.Log.String())
	}
}
