package raft

import (
	"context"
	"log/slog"
	"path/filepath"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/host/machine"
)

// An old snapshot takes space, and can hold keys that have been erased since.
func TestReadingTheLogKeepsNoOldSnapshot(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	cfg := Config{Dir: t.TempDir(), Address: ":0", ElectionTimeout: time.Second, CommandTimeout: time.Minute}
	deps := Deps{
		Logger: slog.New(slog.DiscardHandler), Addresses: &LocalAddresses{},
		Network: machine.OSNetwork{}, Disks: machine.OSDisks{},
	}
	none := func(uint64, uint64) {}
	h, err := Open(ctx, cfg, soleVoterID, deps, Events{Leader: none, Deleted: none, Members: func(uint64) {}})
	must(err)
	defer h.Close()
	must(h.Start(RootShard, true, true, func() AdaptedMachine { return AdaptedMachine{paddedMachine{bytes: 1}} }))
	for range 3 {
		_, err = h.Propose(ctx, RootShard, []byte("command"))
		must(err)
		must(h.TruncateLog(ctx, RootShard))
		_, err = h.guard.listCommitted(RootShard, 0)
		must(err)
		_, err = h.Committed(RootShard, 0)
		must(err)
	}
	snapshots, err := filepath.Glob(filepath.Join(cfg.Dir, "*/*/snapshot-*/*/*/*.gbsnap"))
	if len(snapshots) != 1 {
		t.Errorf("want one snapshot, found %v: %v", snapshots, err)
	}
}
