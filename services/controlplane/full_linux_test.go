package controlplane

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testwait"
	"github.com/malachilog/malachi/services/controlplane/raft/diskreserve"
	"github.com/malachilog/malachi/storage"
)

// fill writes to a new file until the disk has no byte left.
func fill(t *testing.T, path string) {
	t.Helper()
	f, err := os.Create(path)
	if err != nil {
		t.Fatal(err)
	}
	for size := 1 << 20; size > 0; {
		if _, err := f.Write(make([]byte, size)); errors.Is(err, unix.ENOSPC) {
			size /= 2
		} else if err != nil {
			t.Fatal(err)
		}
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
}

// Creations are rejected while other writes use the reserve. Once that is exhausted, the log blocks
// and reads continue.
func TestRaftLogSurvivesFullDisk(t *testing.T) {
	inv.Covers(t, "INV-R7", "INV-R15")
	disk := t.TempDir()
	if err := unix.Mount("tmpfs", disk, "tmpfs", 0, "size=128m"); err != nil {
		if os.Getenv("CI") == "true" {
			t.Fatalf("mount a small disk: %v", err)
		}
		t.Skipf("mount a small disk: %v", err)
	}
	t.Cleanup(func() {
		if err := unix.Unmount(disk, 0); err != nil {
			t.Error(err)
		}
	})
	n := newNode(t)
	n.cfg.Dir = filepath.Join(disk, "raft")
	n.cfg.Vnodes = 1
	n.cfg.CommandTimeout = 5 * time.Second
	n.cfg.SnapshotEntries = 1_000_000
	c := n.start()
	if err := c.host.Reserve.Fill(); err != nil {
		t.Fatal(err)
	}
	n.create(c, "orders")
	filler := filepath.Join(disk, "filler")
	fill(t, filler)
	labels := map[string]string{}
	for i := range 64 {
		labels[fmt.Sprint(i)] = strings.Repeat("x", 1024)
	}
	write := func(i int) error {
		labels["0"] = fmt.Sprint(i)
		_, err := c.UpdateTopic(t.Context(), TopicUpdate{Name: "orders", Labels: &labels})
		return err
	}
	met := 0
	for ; !c.host.Reserve.IsLow(); met++ { // the library has space of its own left
		if err := write(met); err != nil {
			t.Fatalf("update %d: %v", met, err)
		}
	}
	if _, err := c.CreateTopic(t.Context(), NewTopic{Name: "new"}); !errors.Is(err, storage.ErrDiskFull) {
		t.Errorf("a new topic on a full disk: %v", err)
	}
	if err := write(met); err != nil {
		t.Errorf("what is there can't be changed: %v", err)
	}
	if topic, err := c.ReadTopic(t.Context(), "orders"); err != nil || topic.Labels["0"] != fmt.Sprint(met) {
		t.Errorf("what is there can't be read: %v", err)
	}
	_ = c.Close()
	fill(t, filler+"2")
	c = n.start()
	if topic, err := c.ReadTopic(t.Context(), "orders"); err != nil || topic.Labels["0"] != fmt.Sprint(met) {
		t.Errorf("after a start on the full disk: %v", err)
	}
	var err error
	for i := 0; err == nil; i++ {
		if i > 10*diskreserve.Bytes/(64<<10) {
			t.Fatal("the disk is never full: the fault did not happen")
		}
		err = write(i)
	}
	if !errors.Is(err, storage.ErrOutcomeUnknown) && !errors.Is(err, storage.ErrUnavailable) {
		t.Errorf("with no space at all: %v", err)
	}
	if _, ok := c.CachedTopic("orders"); !ok {
		t.Error("with no space at all nothing can be read")
	}
	if err := errors.Join(os.Remove(filler), os.Remove(filler+"2")); err != nil {
		t.Fatal(err)
	}
	testwait.NoError(t, "a write succeeds with space again", func() error { return write(-1) })
	testwait.NoError(t, "the reserve is refilled", func() error { // a blocked flush may not have retried yet
		if err := c.host.Reserve.Fill(); err != nil || !c.host.Reserve.IsLow() {
			return err
		}
		return storage.ErrDiskFull
	})
	n.create(c, "new")
}
