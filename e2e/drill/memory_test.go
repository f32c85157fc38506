//go:build linux

package drill

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// cgroup is the directory of a memory cgroup.
type cgroup string

// read returns "" for a file that this version of cgroups lacks.
func (g cgroup) read(name string) string {
	text, _ := os.ReadFile(filepath.Join(string(g), name))
	return string(text)
}

// countBytes adds up some lines of memory.stat.
func (g cgroup) countBytes(pattern string) (sum int) {
	lines := regexp.MustCompile(`(?m)^(?:` + pattern + `) (\d+)$`)
	for _, line := range lines.FindAllStringSubmatch(g.read("memory.stat"), -1) {
		n, _ := strconv.Atoi(line[1])
		sum += n
	}
	return sum
}

// newCgroup creates a child of this process's memory cgroup, so that all existing limits still
// apply. It changes no other cgroup, and skips the test if the system refuses.
func newCgroup(t *testing.T, limit int) cgroup {
	t.Helper()
	own, err := os.ReadFile("/proc/self/cgroup")
	if err != nil || os.Geteuid() != 0 {
		t.Skip("a cgroup needs Linux and root")
	}
	var parent cgroup
	var limitFile, swapFile string
	if v1 := regexp.MustCompile(`(?m)^\d+:memory:(.*)$`).FindSubmatch(own); v1 != nil {
		parent = "/sys/fs/cgroup/memory" + cgroup(v1[1])
		limitFile, swapFile = "memory.limit_in_bytes", "memory.swappiness"
		if parent.read("memory.use_hierarchy") != "1\n" {
			t.Skipf("the cgroup %s is not mounted, or its limits would not apply to a child", parent)
		}
	} else if v2 := regexp.MustCompile(`(?m)^0::(.*)$`).FindSubmatch(own); v2 != nil {
		parent = "/sys/fs/cgroup" + cgroup(v2[1])
		limitFile, swapFile = "memory.max", "memory.swap.max"
		if !strings.Contains(parent.read("cgroup.subtree_control"), "memory") {
			t.Skipf("the cgroup %s does not pass the memory controller to its children", parent)
		}
	} else {
		t.Skip("this process has no memory cgroup")
	}
	dir, err := os.MkdirTemp(string(parent), "malachi-drill-")
	if err != nil {
		t.Skipf("cannot create a cgroup: %v", err)
	}
	t.Cleanup(func() {
		if err := os.Remove(dir); err != nil {
			t.Error(err)
		}
	})
	if err := os.WriteFile(filepath.Join(dir, limitFile), fmt.Append(nil, limit), 0); err != nil {
		t.Skipf("cannot limit the cgroup: %v", err)
	}
	if err := os.WriteFile(filepath.Join(dir, swapFile), []byte("0"), 0); err != nil {
		t.Logf("the cgroup may swap: %v", err)
	}
	return cgroup(dir)
}

// TestSmallContainerIsNeverKilled limits one of three brokers. It serves all readers, and its
// larger peers forward and replicate to it at their own pace.
func TestSmallContainerIsNeverKilled(t *testing.T) {
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	const readers, producers, loadTime = 150, 8, 25 * time.Second
	const maxWritten = 3 << 30     // so that a fast machine does not fill its disk
	group := newCgroup(t, 512<<20) // first, so that it is removed after the broker has exited
	c := newCluster(t, 3)
	small := c.nodes[0]
	small.Wrap = []string{
		"sh", "-c", `unset TEST_MALACHI_CONTAINER GOMEMLIMIT GOGC; echo $$ >"$0/cgroup.procs" && exec "$@"`,
		string(group),
	}
	c.Start()
	if !strings.Contains(small.Log.String(), `memory="512.0 MiB"`) {
		t.Fatal("the broker has not detected its limit")
	}
	c.createTopic(topic, 16, "")
	records := make([]client.Record, 512)
	for i := range records {
		records[i] = client.Record{Key: fmt.Append(nil, i), Value: make([]byte, 32<<10)}
		rand.Read(records[i].Value)
	}
	if err := c.client().Produce(t.Context(), topic, records...); err != nil {
		t.Fatal(err)
	}

	ctx, stop := context.WithTimeout(t.Context(), loadTime)
	defer stop()
	var load sync.WaitGroup
	var written, read atomic.Int64
	for i := range producers {
		c.ClientConfig.DisableDiscovery = i%2 == 0
		producer := c.client(c.nodes[i%len(c.nodes)])
		load.Go(func() {
			for ctx.Err() == nil && written.Load() < maxWritten {
				if err := producer.Produce(t.Context(), topic, records...); err != nil {
					t.Errorf("a write has failed: %v", err)
					return
				}
				written.Add(int64(len(records) * len(records[0].Value)))
			}
		})
	}
	for range readers {
		load.Go(func() {
			for pause.For(ctx, 100*time.Millisecond) == nil {
				read.Add(readPageSlowly(ctx, small.URL()))
			}
		})
	}
	peak := 0
	for small.Running() && pause.For(ctx, 20*time.Millisecond) == nil {
		peak = max(peak, group.countBytes("rss|anon|sock"))
	}
	stop()
	load.Wait()
	t.Logf("wrote %d MiB and read %d MiB; the peak was %d MiB without the page cache, and %s bytes with it",
		written.Load()>>20, read.Load()>>20, peak>>20,
		strings.TrimSpace(cmp.Or(group.read("memory.max_usage_in_bytes"), group.read("memory.peak"), "unknown")))
	if !small.Running() {
		t.Fatalf("the broker has exited:\n%s%s", group.read("memory.oom_control"), group.read("memory.events"))
	}
	if written.Load() == 0 || read.Load() == 0 {
		t.Error(errNoFault)
	}
	testwait.NoError(t, "the largest request is stored", func() error { return ingestLargestBody(small.URL()) })
}

// ingestLargestBody sends 64 MiB, which exceeds a sender's share of the budget.
func ingestLargestBody(server string) error {
	body := strings.Repeat(strings.Repeat("x", 1<<10-1)+"\n", 64<<10)
	res, err := http.Post(server+"/v1/topics/"+topic+"/records", "text/plain", strings.NewReader(body))
	if err != nil {
		return err
	}
	defer res.Body.Close()
	if text, _ := io.ReadAll(res.Body); res.StatusCode != http.StatusOK {
		return fmt.Errorf("%s: %s", res.Status, text)
	}
	return nil
}

// readPageSlowly receives the topic's first page at 320 KiB/s, and returns the bytes that arrived.
func readPageSlowly(ctx context.Context, server string) (bytes int64) {
	req, _ := http.NewRequestWithContext(ctx, http.MethodPost, server+malachiv1connect.FetchServiceFetchProcedure,
		strings.NewReader(fmt.Sprintf(`{"topic":%q,"maxBytes":4194304}`, topic)))
	req.Header = http.Header{"Content-Type": {"application/json"}, "Accept-Encoding": {"identity"}}
	res, err := http.DefaultClient.Do(req)
	if err != nil {
		return 0
	}
	defer res.Body.Close()
	for res.StatusCode == http.StatusOK && err == nil && pause.For(ctx, 100*time.Millisecond) == nil {
		var n int64
		n, err = io.CopyN(io.Discard, res.Body, 32<<10)
		bytes += n
	}
	return bytes
}
