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
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/storage"
)

// releases lists the versions that support a rolling upgrade to this build, and a downgrade.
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
}

// buildRelease builds a commit of this repository.
func buildRelease(t *testing.T, release string) string {
	t.Helper()
	// With -trimpath, the directory does not force a rebuild.
	return testhost.Build(t, release, unpackRelease(t, release), "-trimpath")
}

// unpackRelease returns a directory with a commit's files. It skips the test if the clone lacks it.
func unpackRelease(t *testing.T, release string) string {
	t.Helper()
	if exec.Command("git", "cat-file", "-e", release+"^{commit}").Run() != nil {
		t.Skipf("WARNING: no rolling upgrade was tried: commit %s is not in this clone (git fetch "+
			"--unshallow brings it)", release)
	}
	dir := t.TempDir()
	if out, err := exec.Command("sh", "-c",
		"git -C ../.. archive "+release+" | tar -x -C "+dir).CombinedOutput(); err != nil {
		t.Fatalf("unpack %s: %v\n%s", release, err, out)
	}
	return dir
}

// load writes to a topic until stop is called, which returns how many records of each key were
// acknowledged: all that were written.
func load(t *testing.T, c *client.Client, topic string) (acked *atomic.Int64, stop func() []int) {
	t.Helper()
	ctx, cancel := context.WithCancel(t.Context())
	acked = new(atomic.Int64)
	counts := make([]int, 4)
	var writers sync.WaitGroup
	for w := range counts {
		writers.Go(func() {
			for ; ctx.Err() == nil; counts[w]++ {
				if err := c.Produce(t.Context(), topic, client.Record{
					Key: fmt.Appendf(nil, "writer-%d", w), Value: strconv.AppendInt(nil, int64(counts[w]), 10),
				}); err != nil {
					t.Errorf("write: %v", err)
					return
				}
				acked.Add(1)
			}
		})
	}
	return acked, func() []int {
		cancel()
		writers.Wait()
		return counts
	}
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

// The test upgrades, downgrades and upgrades again under load. If this build has a higher feature
// level, it then raises the level, which prevents further downgrades.
func TestRollingUpgradeAndDowngrade(t *testing.T) {
	if testing.Short() {
		t.Skip("make test ALL=1 runs it")
	}
	inv.Covers(t, "INV-O8", "INV-M17")
	for _, r := range releases {
		t.Run(r.version, func(t *testing.T) {
			t.Parallel()
			rollThereAndBack(t, r.commit, r.level+1)
		})
	}
}

func rollThereAndBack(t *testing.T, release string, nextLevel int32) {
	older, newer := buildRelease(t, release), testhost.Binary(t)
	cluster, all := newCluster(t, 3, older)
	hasTransactions := nextLevel > transactionsLevel
	if hasTransactions {
		for _, b := range all {
			b.Kafka = testport.Reserve(t, 1)[0]
		}
	}
	cluster.Start()
	all[0].malachi(older, "topic", "create", "roll", "--ranges", "4")
	c := connect(t, "s2", all...)
	acked, stop := load(t, c, "roll")
	grow := func() {
		t.Helper()
		from := acked.Load()
		testwait.Until(t, "writes continue", func() bool { return acked.Load() >= from+50 })
	}
	roll := func(binary string, brokers ...*broker) {
		t.Helper()
		for _, b := range brokers {
			grow()
			b.Stop()
			grow()
			b.Binary = binary
			b.Start()
		}
	}
	level := func(to int32) error {
		_, err := c.Admin().RaiseLevel(t.Context(), &v1.RaiseLevelRequest{Level: to})
		return err
	}
	topics, transact := 4, func() {}
	if hasTransactions {
		topics, transact = 5, newAccounts(t, all).transactAndAddPartitions
	}
	roll(newer, all[:2]...)
	transact()
	all[1].malachi(newer, "topic", "create", "of-both")
	if nextLevel > 3 { // each version's client against the other's broker
		all[0].malachi(older, "topic", "update", "roll", "--ranges", "8")
		all[0].malachi(older, "consume", "roll", "--group", "g", "-n", "20")
		all[2].malachi(newer, "consume", "roll", "--group", "g", "-n", "20")
	}
	if err := level(nextLevel); err == nil {
		t.Error("the level is raised while a broker does not understand it")
	}
	roll(newer, all[2])
	roll(older, all[:2]...)
	transact()
	roll(older, all[2])
	all[2].malachi(older, "topic", "create", "of-the-older")
	roll(newer, all...)
	hasNextLevel := nextLevel <= int32(storage.CurrentLevel)
	if err := level(nextLevel); (err == nil) != hasNextLevel {
		t.Fatalf("raise the level to %d: %v", nextLevel, err)
	}
	all[0].malachi(newer, "topic", "create", "of-the-newer")
	grow()
	if hasNextLevel {
		all[1].Stop()
		checkDowngradeIsRefused(t, all[1], older)
		all[1].Binary = newer
		all[1].Start()
	}
	transact()
	counts := stop()
	checkEachBroker(t, all, counts, topics)
	t.Logf("%d records", acked.Load())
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
