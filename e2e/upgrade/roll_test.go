package upgrade

import (
	"context"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/cespare/xxhash/v2"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/storage"
)

// releases lists the versions whose data this build must open.
var releases = []struct {
	version, commit string
	level           int32 // the highest that it supports
}{
	{"0.1.0", "f04c156", 1},
	{"0.2.0", "c209524", 3},
	{"0.3.0", "1990f4e", 6},
	{"0.4.0", "f7006454", 15},
	{"0.5.0", "cfaa4112", 20},
	{"0.6.0", "b399dc72", 21},
	{"0.7.0", "a977fe51", 22},
	{"0.8.0", "0af4f454", 23},
}

// lastRelease is the version that supports a rolling upgrade to this build, and a downgrade.
var lastRelease = releases[len(releases)-1]

func TestFloorIsTheLevelOfARelease(t *testing.T) {
	for _, r := range releases {
		if storage.Level(r.level) == storage.FloorLevel && r.version == storage.FloorRelease {
			return
		}
	}
	t.Errorf("no release is version %s with level %d, so no cluster could upgrade online",
		storage.FloorRelease, storage.FloorLevel)
}

// buildLastRelease builds it from the repository's history, and so makes the test a long one.
func buildLastRelease(t *testing.T) string {
	t.Helper()
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	// With -trimpath, the directory does not force a rebuild.
	return testhost.Build(t, lastRelease.commit, unpackLastRelease(t), "-trimpath")
}

// unpackLastRelease returns a directory with its files. It skips the test if the clone lacks them.
func unpackLastRelease(t *testing.T) string {
	t.Helper()
	commit := lastRelease.commit
	if exec.Command("git", "cat-file", "-e", commit+"^{commit}").Run() != nil {
		t.Skipf("WARNING: no rolling upgrade was tried: commit %s is not in this clone (git fetch "+
			"--unshallow brings it)", commit)
	}
	dir := t.TempDir()
	if out, err := exec.Command("sh", "-c",
		"git -C ../.. archive "+commit+" | tar -x -C "+dir).CombinedOutput(); err != nil {
		t.Fatalf("unpack %s: %v\n%s", commit, err, out)
	}
	return dir
}

// writers write to a topic in the background.
type writers struct {
	t       *testing.T
	acked   atomic.Int64
	counts  []int
	cancel  context.CancelFunc
	running sync.WaitGroup
}

func startWriters(t *testing.T, c *client.Client, topic string) *writers {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	w := &writers{t: t, counts: make([]int, 4), cancel: cancel}
	for i := range w.counts {
		w.running.Go(func() {
			for ; ctx.Err() == nil; w.counts[i]++ {
				if err := c.Produce(t.Context(), topic, client.Record{
					Key: fmt.Appendf(nil, "writer-%d", i), Value: strconv.AppendInt(nil, int64(w.counts[i]), 10),
				}); err != nil {
					t.Errorf("write: %v", err)
					return
				}
				w.acked.Add(1)
			}
		})
	}
	return w
}

func (w *writers) awaitProgress() {
	w.t.Helper()
	from := w.acked.Load()
	testwait.Until(w.t, "writes continue", func() bool { return w.acked.Load() >= from+50 })
}

// roll restarts the brokers in turn with a binary, while the writes continue.
func (w *writers) roll(binary string, brokers ...*broker) {
	w.t.Helper()
	for _, b := range brokers {
		w.awaitProgress()
		b.Stop()
		w.awaitProgress()
		b.Binary = binary
		b.Start()
	}
}

// stop returns how many records of each key were acknowledged: all that were written.
func (w *writers) stop() []int {
	w.cancel()
	w.running.Wait()
	return w.counts
}

// checkTopic checks that a topic has all acknowledged records in order. Records in flight during a
// shutdown may be duplicated.
func checkTopic(t *testing.T, c *client.Client, topic string, counts []int) {
	t.Helper()
	reader, err := c.Consume(topic, client.ConsumeConfig{ExitAtEnd: true, FailOnGap: true})
	if err != nil {
		t.Fatal(err)
	}
	next := map[string]int{}
	for r, err := range reader.Records(t.Context()) {
		if err != nil {
			t.Fatal(err)
		}
		n, err := strconv.Atoi(string(r.Value))
		if err != nil || n > next[string(r.Key)] {
			t.Fatalf("key %s: %q follows %d (%v)", r.Key, r.Value, next[string(r.Key)]-1, err)
		}
		next[string(r.Key)] = max(next[string(r.Key)], n+1)
	}
	for w, n := range counts {
		if got := next[fmt.Sprintf("writer-%d", w)]; got != n {
			t.Errorf("writer %d: %d records stored, %d acknowledged", w, got, n)
		}
	}
}

// tree returns the size, time and content of every file under a directory.
func tree(t *testing.T, dir string) string {
	t.Helper()
	var b strings.Builder
	err := filepath.WalkDir(dir, func(path string, d fs.DirEntry, err error) error {
		if err != nil || d.IsDir() {
			return err
		}
		info, err := d.Info()
		if err != nil {
			return err
		}
		body, err := os.ReadFile(path)
		fmt.Fprintf(&b, "%s %d %v %016x\n", path, info.Size(), info.ModTime(), xxhash.Sum64(body))
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return b.String()
}

// The test upgrades, downgrades and upgrades again under load. It then raises the feature level,
// which prevents further downgrades.
func TestRollingUpgradeAndDowngrade(t *testing.T) {
	inv.Covers(t, "INV-O8", "INV-M17", "INV-M19")
	older, newer := buildLastRelease(t), testhost.Binary(t)
	cluster, all := newCluster(t, 3, older)
	for _, b := range all {
		b.Kafka = testport.Reserve(t, 1)[0]
	}
	cluster.Start()
	all[0].malachi(older, "topic", "create", "roll", "--ranges", "4")
	c := connect(t, "s2", all...)
	w, transact := startWriters(t, c, "roll"), newAccounts(t, all).transactAndAddPartitions
	raise := func() error {
		_, err := c.Admin().RaiseLevel(t.Context(), &v1.RaiseLevelRequest{Level: lastRelease.level + 1})
		return err
	}
	w.roll(newer, all[:2]...)
	transact()
	all[1].malachi(newer, "topic", "create", "of-both")
	// Each version's client calls the other's broker.
	all[0].malachi(older, "topic", "update", "roll", "--ranges", "8")
	all[0].malachi(older, "consume", "roll", "--group", "g", "-n", "20")
	all[2].malachi(newer, "consume", "roll", "--group", "g", "-n", "20")
	if raise() == nil {
		t.Error("the level is raised while a broker does not understand it")
	}
	all[0].malachi(newer, "cluster", "level", "--postpone", "30d")
	w.roll(newer, all[2])
	postponed := readStatus(t, all[2]).GetLevelPostponedUntil().AsTime()
	w.roll(older, all[:2]...)
	transact()
	w.roll(older, all[2])
	all[2].malachi(older, "topic", "create", "of-the-older")
	w.roll(newer, all...)
	if got := readStatus(t, all[1]).GetLevelRisesAt(); got == nil || !got.AsTime().Equal(postponed) {
		t.Errorf("after a downgrade and an upgrade, the level rises at %v, want the postponed time %v", got, postponed)
	}
	if err := raise(); err != nil {
		t.Fatal(err)
	}
	all[0].malachi(newer, "topic", "create", "of-the-newer")
	w.awaitProgress()
	all[1].Stop()
	checkDowngradeIsRefused(t, all[1], older)
	all[1].Binary = newer
	all[1].Start()
	transact()
	checkEachBroker(t, all, w.stop(), 5)
}

func readStatus(t *testing.T, b *broker) *v1.GetClusterStatusResponse {
	t.Helper()
	return testcluster.Call(t, connect(t, "none", b).Admin().GetClusterStatus, &v1.GetClusterStatusRequest{})
}

func checkEachBroker(t *testing.T, all []*broker, counts []int, topics int) {
	t.Helper()
	for _, b := range all {
		one := connect(t, "s2", b)
		checkTopic(t, one, "roll", counts)
		if res, err := one.Admin().ListTopics(t.Context(), &v1.ListTopicsRequest{}); err != nil ||
			len(res.GetTopics()) != topics {
			t.Errorf("%d topics, %v", len(res.GetTopics()), err)
		}
	}
}

func checkDowngradeIsRefused(t *testing.T, stopped *broker, older string) {
	t.Helper()
	before := tree(t, filepath.Join(stopped.Dir, "data"))
	stopped.Binary = older
	stopped.Launch()
	if code := stopped.Wait(); code != exitDataDir {
		t.Errorf("the release ends with exit code %d on a directory of a higher level, not %d", code, exitDataDir)
	}
	if tree(t, filepath.Join(stopped.Dir, "data")) != before {
		t.Error("the release has changed a directory of a higher level")
	}
}
