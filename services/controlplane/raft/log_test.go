package raft

import (
	"context"
	"log/slog"
	"path/filepath"
	"testing"
	"time"

	"github.com/malachilog/malachi/services/host/machine"
)

// startSoleVoter returns a host of the root group, and a function that applies a command to it.
func startSoleVoter(ctx context.Context, t *testing.T, dir string) (h *Host, propose func() error) {
	t.Helper()
	cfg := Config{Dir: dir, Address: ":0", ElectionTimeout: time.Second, CommandTimeout: time.Minute}
	deps := Deps{
		Logger: slog.New(slog.DiscardHandler), Addresses: &LocalAddresses{},
		Network: machine.OSNetwork{}, Disks: machine.OSDisks{},
	}
	none := func(uint64, uint64) {}
	h, err := Open(ctx, cfg, soleVoterID, deps, Events{Leader: none, Deleted: none, Members: func(uint64) {}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { h.Close() })
	create := func() AdaptedMachine { return AdaptedMachine{paddedMachine{bytes: 1}} }
	if err := h.Start(RootShard, true, true, create); err != nil {
		t.Fatal(err)
	}
	return h, func() error {
		_, err := h.Propose(ctx, RootShard, []byte("command"))
		return err
	}
}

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
	dir := t.TempDir()
	h, propose := startSoleVoter(ctx, t, dir)
	for range 3 {
		must(h.TruncateLog(ctx, RootShard, propose))
		_, err := h.guard.listCommitted(RootShard, 0)
		must(err)
		_, err = h.Committed(RootShard, 0)
		must(err)
	}
	snapshots, err := filepath.Glob(filepath.Join(dir, "*/*/snapshot-*/*/*/*.gbsnap"))
	if len(snapshots) != 1 {
		t.Errorf("want one snapshot, found %v: %v", snapshots, err)
	}
}

func TestTruncationContinuesAfterARejectedSnapshot(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	h, propose := startSoleVoter(ctx, t, t.TempDir())
	if err := h.TruncateLog(ctx, RootShard, propose); err != nil {
		t.Fatal(err)
	}

	// Without a command, the library sees what it sees just after it has reported one.
	calls := 0
	err := h.TruncateLog(ctx, RootShard, func() error {
		calls++
		if calls == 1 {
			return nil
		}
		return propose()
	})
	if err != nil || calls < 2 {
		t.Errorf("got error %v after %d commands, want success after at least 2", err, calls)
	}
}
