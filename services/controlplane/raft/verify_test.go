package raft

import (
	"context"
	"io"
	"io/fs"
	"log/slog"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	sm "github.com/lni/dragonboat/v4/statemachine"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/sim/memdisk"
	"github.com/malachilog/malachi/services/controlplane/raft/logstore"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs/memfs"
)

var soleVoterID = Identity{Cluster: storage.ClusterID{1}, Broker: 77}

// paddedMachine writes snapshots of a given size.
type paddedMachine struct {
	emptyMachine
	bytes int
}

func (m paddedMachine) SaveSnapshot(_ any, w io.Writer, _ sm.ISnapshotFileCollection, _ <-chan struct{}) error {
	_, err := w.Write(make([]byte, m.bytes))
	return err
}

// runSoleVoter opens a host, proposes commands of the given sizes with a snapshot after the first,
// and closes the host.
func runSoleVoter(t *testing.T, disks machine.Disks, dir string, snapshotBytes int, sizes ...int) (floor string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	cfg := Config{
		Dir: dir, Address: ":0", ElectionTimeout: time.Second, SnapshotEntries: 1000, CommandTimeout: time.Minute,
	}
	deps := Deps{
		Logger: slog.New(slog.DiscardHandler), Addresses: &LocalAddresses{}, Network: machine.OSNetwork{}, Disks: disks,
	}
	none := func(uint64, uint64) {}
	h, err := Open(ctx, cfg, soleVoterID, deps, Events{Leader: none, Deleted: none, Members: func(uint64) {}})
	if err != nil {
		t.Fatal(err)
	}
	defer h.Close()
	err = h.Start(
		RootShard,
		true,
		true,
		func() AdaptedMachine { return AdaptedMachine{paddedMachine{bytes: snapshotBytes}} },
	)
	for i := 0; i < len(sizes) && err == nil; i++ {
		propose := func() error {
			_, err := h.Propose(ctx, RootShard, make([]byte, sizes[i]))
			return err
		}
		if i == 0 {
			err = h.TruncateLog(ctx, RootShard, propose)
		} else {
			err = propose()
		}
	}
	if err != nil {
		t.Fatal(err)
	}
	return h.Floor()
}

// The store is created, rotates and reuses its files, flushes, and is opened again. A power loss
// at any of these operations must not look like damage.
func TestNoPowerLossLooksLikeDamage(t *testing.T) {
	files := memfs.New(memfs.Options{})
	rng := rand.New(rand.NewPCG(1, 1))
	var mu sync.Mutex
	images := map[*memfs.FS]memfs.Op{}
	files.OnOp(func(op memfs.Op) {
		mu.Lock()
		defer mu.Unlock()
		if op.Kind == memfs.OpSync || rng.IntN(8) == 0 {
			images[files.CrashClone(func(memfs.Unit) bool { return rng.IntN(3) > 0 })] = op
		}
		// Chance seldom loses one name and keeps everything that depends on it.
		for _, lost := range files.Unsynced() {
			if op.Kind == memfs.OpSyncDir && lost.Kind == memfs.UnitEntry {
				images[files.CrashClone(func(u memfs.Unit) bool { return u != lost })] = op
			}
		}
	})
	commandSizes := []int{10, 300_000, 1_100_000, 2000, 1_100_000, 2000}
	for range 2 {
		runSoleVoter(t, memdisk.Mounts{"/disk": files}, "/disk/raft", 100, commandSizes...)
	}
	checked := 0
	for image, op := range images {
		disks := memdisk.Mounts{"/disk": image}
		fresh, err := InspectDir(disks, "/disk/raft", soleVoterID, storage.CurrentLevel)
		if err == nil && !fresh {
			checked++
			_, err = verifyFiles(disks, "/disk/raft", soleVoterID)
		}
		if err != nil {
			t.Fatalf("after a power loss at %v: %v", op, err)
		}
	}
	if checked < 100 {
		t.Errorf("only %d images were checked", checked)
	}
}

// This runs on the operating system's files, whose fsyncs take another path than simulated ones.
func TestVerifyFindsLostState(t *testing.T) {
	inv.Covers(t, "INV-N1")
	disks, dir, older := machine.OSDisks{}, t.TempDir(), t.TempDir()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	runSoleVoter(t, disks, dir, 100, 10, 10)
	must(os.CopyFS(older, os.DirFS(dir)))
	withFloor := soleVoterID
	withFloor.Floor = runSoleVoter(t, disks, dir, 3<<20, 10, 10, 500) // the snapshot has two blocks
	must(Verify(disks, dir, withFloor, storage.CurrentLevel))
	must(Verify(disks, older, soleVoterID, storage.CurrentLevel))
	if err := Verify(disks, older, withFloor, storage.CurrentLevel); !IsLost(err) {
		t.Errorf("an older copy of the whole directory: %v", err)
	}

	// Negative positions count from the end.
	flips := map[string][]int{".log": {-1}, ".sst": {20}, ".gbsnap": {0, 20, 2000, -100, -1}}
	floor, err := os.ReadFile(filepath.Join(dir, logstore.FloorFile))
	must(err)
	tried := map[string]bool{}
	must(filepath.WalkDir(dir, func(name string, _ fs.DirEntry, err error) error {
		if number, ok := strings.CutSuffix(filepath.Base(name), ".log"); ok &&
			!strings.Contains(string(floor), number+" bytes") {
			return err // an older file can be obsolete
		}
		for _, at := range flips[filepath.Ext(name)] {
			tried[filepath.Ext(name)] = true
			data, err := os.ReadFile(name)
			must(err)
			at = (at + len(data)) % len(data)
			data[at] ^= 1
			must(os.WriteFile(name, data, 0o600))
			if err := Verify(disks, dir, soleVoterID, storage.CurrentLevel); !IsLost(err) {
				t.Errorf("a flipped bit at byte %d of %s: %v", at, name, err)
			}
			data[at] ^= 1
			must(os.WriteFile(name, data, 0o600))
		}
		return err
	}))
	if len(tried) != len(flips) {
		t.Errorf("the directory has only these kinds of files: %v", tried)
	}

	for _, numbers := range []string{"group 1 number 1 founded\n", "group 1 number 0\n"} {
		must(os.WriteFile(filepath.Join(dir, numbersFile), []byte(numbers), 0o600))
		if err := Verify(disks, dir, soleVoterID, storage.CurrentLevel); !IsLost(err) {
			t.Errorf("with the replica numbers %q: %v", numbers, err)
		}
	}
}
