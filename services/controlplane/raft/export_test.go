package raft

import (
	"context"
	"io"
	"log/slog"
	"os"
	"sync"
	"testing"
	"time"

	"github.com/lni/dragonboat/v4"
	sm "github.com/lni/dragonboat/v4/statemachine"

	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
)

// heldMachine has no state. It loads a snapshot only after the channel is closed.
type heldMachine chan struct{}

func (heldMachine) Update(entries []sm.Entry) ([]sm.Entry, error) { return entries, nil }
func (m heldMachine) Lookup(any) (any, error)                     { return m, nil }
func (m heldMachine) PrepareSnapshot() (any, error)               { return m, nil }
func (heldMachine) Close() error                                  { return nil }

func (heldMachine) SaveSnapshot(any, io.Writer, sm.ISnapshotFileCollection, <-chan struct{}) error {
	return nil
}

func (m heldMachine) RecoverFromSnapshot(io.Reader, []sm.SnapshotFile, <-chan struct{}) error {
	<-m
	return nil
}

// watchedContext calls onWait whenever its user begins to wait.
type watchedContext struct {
	context.Context
	onWait func()
}

func (c watchedContext) Done() <-chan struct{} {
	c.onWait()
	return c.Context.Done()
}

func TestExportWaitsForAReplicaThatStartsFromItsSnapshot(t *testing.T) {
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	defer raftLog.Store(raftLog.Load())
	cfg := Config{Dir: t.TempDir(), Address: "127.0.0.1:0", CommandTimeout: time.Minute}
	h, err := Open(ctx, cfg, Identity{Cluster: storage.ClusterID{1}, Broker: 1}, Deps{
		Logger: slog.New(slog.DiscardHandler), Network: machine.OSNetwork{}, Disks: machine.OSDisks{},
		Level: storage.CurrentLevel,
	}, Events{Leader: func(_, _ uint64) {}, Members: func(uint64) {}})
	check(err)
	defer h.Close()
	held := make(heldMachine)
	release := sync.OnceFunc(func() { close(held) })
	defer release()
	create := func() AdaptedMachine { return AdaptedMachine{held} }
	check(h.Start(RootShard, true, true, create))
	_, err = h.Read(ctx, RootShard)
	check(err)
	_, err = h.nh.SyncRequestSnapshot(ctx, RootShard, dragonboat.SnapshotOption{})
	check(err)
	check(h.Restart(ctx, RootShard, create))

	// The library refuses without waiting, so the replica starts only after the first attempt.
	to := t.TempDir()
	check(h.Export(watchedContext{ctx, release}, RootShard, to))
	if found, err := os.ReadDir(to); len(found) != 1 {
		t.Errorf("got %d snapshots, want 1: %v", len(found), err)
	}
}
