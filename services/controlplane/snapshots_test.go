package controlplane

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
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

// Without a quorum, the moved broker cannot write an entry or take a new snapshot, however often it
// starts. Its only peer needs the old one.
func TestMovedLeaderSendsSnapshotsToRegainQuorum(t *testing.T) {
	t.Parallel()
	inv.Covers(t, "INV-M15")
	cl := newCluster(t).everywhere(func(c *Config) { c.SnapshotEntries, c.Vnodes = 30, 1 })
	for range 3 {
		cl.start(cl.add())
	}
	cl.settledGroups(2, 3, 0)
	ahead, late, topics := cl.nodes[1], cl.nodes[2], map[string]storage.TopicUID{}
	late.kill()
	for i := range 70 {
		name := fmt.Sprintf("topic-%d", i)
		topics[name] = ahead.create(name).UID
		if err := ahead.cp.Refresh(t.Context(), uint64(100+i)); err != nil { // an entry in the root group
			t.Fatal(err)
		}
	}
	ahead.kill()
	ahead.boot = 200 // the harness also reports it as the journal position
	cl.nodes[0].kill()
	ahead.moved()
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()
	if cp, err := Open(ctx, ahead.cfg, ahead.new, Deps{Addresses: cl}); err == nil {
		t.Fatalf("opened without a quorum; closing: %v", cp.Close())
	}
	ahead.moved()
	cl.start(ahead, late)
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
	cl.agree(topics) // a quorum need not include the survivor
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
