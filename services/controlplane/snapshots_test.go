package controlplane

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/storage"
)

// moved moves a stopped broker's directory.
func (p *peer) moved() {
	p.cl.t.Helper()
	to := p.cfg.Dir + "-moved"
	if err := os.Rename(p.cfg.Dir, to); err != nil {
		p.cl.t.Fatal(err)
	}
	p.cfg.Dir = to
}

func TestMovedDirectorySendsSnapshots(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M15")
	cl := newCluster(t).everywhere(func(c *Config) { c.SnapshotEntries, c.Vnodes = 30, 1 })
	first := cl.add()
	cl.start(first)
	topics := map[string]storage.TopicUID{}
	for i := range 40 {
		name := fmt.Sprintf("topic-%d", i)
		topics[name] = first.create(name).UID
	}
	first.kill()
	first.moved()
	cl.start(first)
	cl.start(cl.add())
	cl.settledGroups(2, 1, 1)
	cl.agree(topics)
}

func TestRecoverMovedDirectory(t *testing.T) {
	t.Parallel()
	cl := newCluster(t).everywhere(func(c *Config) { c.SnapshotEntries, c.Vnodes = 30, 1 })
	for range 3 {
		cl.start(cl.add())
	}
	cl.settledGroups(2, 3, 0)
	topics := map[string]storage.TopicUID{}
	for i := range 40 {
		name := fmt.Sprintf("topic-%d", i)
		topics[name] = cl.nodes[0].create(name).UID
	}
	for _, p := range cl.nodes {
		p.kill()
	}
	left := cl.nodes[2]
	left.moved()
	if _, err := left.recovered(nil, true); err != nil {
		t.Fatal(err)
	}
	cl.set(func() { cl.nodes, cl.gone = []*peer{left}, 2 })
	cl.start(left)
	cl.start(cl.add())
	cl.settledGroups(2, 1, 1)
	cl.agree(topics)
}

func TestRecoverWithNoEntriesSinceSnapshot(t *testing.T) {
	t.Parallel()
	cl := newCluster(t).everywhere(func(c *Config) { c.SnapshotEntries, c.Vnodes = 30, 1 })
	for range 3 {
		cl.start(cl.add())
	}
	cl.settledGroups(2, 3, 0)
	for i := range 40 {
		cl.nodes[0].create(fmt.Sprintf("topic-%d", i))
	}
	left := cl.nodes[0]
	for _, p := range cl.nodes {
		if p.cp.RaftGroups()[1].Leader != p.id {
			left = p
		}
	}
	left.kill()
	left.moved()
	cl.start(left)
	within(t, 20*time.Second, func() bool {
		return left.cp.host.MovedSnapshotPath(raft.VnodeShard) == ""
	}, func() string { return "cannot snapshot" })
	left.kill() // before the others: no new leader, no new entry
	for _, p := range cl.nodes {
		p.kill()
	}
	if _, err := left.recovered(nil, true); err != nil {
		t.Fatal(err)
	}
}

func TestUnrelatedSubdirectoriesAreLeftAlone(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-R16")
	n := newNode(t)
	foreign := filepath.Join(n.cfg.Dir, "photos")
	for _, dir := range []string{
		filepath.Join(n.cfg.Dir, "lost+found"), filepath.Join(foreign, "00000000000000000001"),
	} {
		if err := os.MkdirAll(dir, 0o700); err != nil {
			t.Fatal(err)
		}
	}
	if err := os.WriteFile(filepath.Join(foreign, "00000000000000000001", "me.jpg"), []byte("me"), 0o600); err != nil {
		t.Fatal(err)
	}
	before := tree(t, foreign)
	for range 2 {
		c := n.start()
		if err := c.Close(); err != nil {
			t.Fatal(err)
		}
		if _, err := os.Stat(filepath.Join(n.cfg.Dir, "lost+found")); err != nil {
			t.Fatal(err)
		}
		if after := tree(t, foreign); after != before {
			t.Fatalf("it was %s\nand is %s", before, after)
		}
	}
	// A directory with the name that dragonboat needs is an error.
	hostname, err := os.Hostname()
	if err != nil {
		t.Fatal(err)
	}
	n = newNode(t)
	if err := os.MkdirAll(filepath.Join(n.cfg.Dir, hostname, "work"), 0o700); err != nil {
		t.Fatal(err)
	}
	before = tree(t, filepath.Join(n.cfg.Dir, hostname))
	if c, err := n.open(); !errors.Is(err, storage.ErrDataDirRefused) || !strings.Contains(err.Error(), hostname) {
		t.Fatalf("open: %v, %v", c, err)
	}
	if after := tree(t, filepath.Join(n.cfg.Dir, hostname)); after != before {
		t.Errorf("it was %s\nand is %s", before, after)
	}
}
