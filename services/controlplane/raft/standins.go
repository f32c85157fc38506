package raft

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"sync"

	sm "github.com/lni/dragonboat/v4/statemachine"

	"github.com/malachilog/malachi/services/controlplane/voters"
	"github.com/malachilog/malachi/storage"
)

// StandIns runs temporary in-process replicas for lost brokers during a recovery. Each starts
// empty, replicates the survivor's log and votes for it. An empty replica knows no members, so it
// never campaigns.
type StandIns struct {
	cfg       Config
	cluster   storage.ClusterID
	deps      Deps
	addresses *LocalAddresses
	hosts     map[storage.BrokerID]*Host
}

// NewStandIns returns stand-ins that store their files in cfg.Dir and publish their addresses to
// addresses. It does no I/O.
func NewStandIns(cfg Config, cluster storage.ClusterID, deps Deps, addresses *LocalAddresses) *StandIns {
	return &StandIns{cfg: cfg, cluster: cluster, deps: deps, addresses: addresses, hosts: map[storage.BrokerID]*Host{}}
}

// Start starts a stand-in for a voter.
func (d *StandIns) Start(ctx context.Context, shard uint64, r voters.Replica) error {
	h := d.hosts[r.Broker]
	if h == nil {
		cfg := d.cfg
		cfg.Dir = filepath.Join(d.cfg.Dir, "doubles", r.Broker.String())
		none := func(uint64, uint64) {}
		var err error
		h, err = Open(ctx, cfg, Identity{Cluster: d.cluster, Broker: r.Broker, Joining: true}, d.deps, Events{
			Leader: none, Deleted: none, Members: func(uint64) {},
		})
		if err != nil {
			return fmt.Errorf("stand in for broker %s: %w", r.Broker, err)
		}
		d.hosts[r.Broker] = h
		d.addresses.Set(r.Broker, h.Address)
	}
	if err := h.Numbers.Put(map[uint64]Numbered{shard: {Number: r.Number, Joining: true}}); err != nil {
		return err
	}
	return h.Start(shard, false, false, func() AdaptedMachine { return AdaptedMachine{emptyMachine{}} })
}

// Close stops all stand-ins and deletes their files.
func (d *StandIns) Close() error {
	for _, h := range d.hosts {
		h.Close()
	}
	clear(d.hosts)
	return d.deps.Disks.RemoveAll(filepath.Join(d.cfg.Dir, "doubles"))
}

// LocalAddresses holds the addresses of in-process replicas.
type LocalAddresses struct {
	mu sync.Mutex
	at map[storage.BrokerID]string
}

// Set records a broker's address.
func (b *LocalAddresses) Set(id storage.BrokerID, address string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.at == nil {
		b.at = map[storage.BrokerID]string{}
	}
	b.at[id] = address
}

// RaftAddress implements Addresses.
func (b *LocalAddresses) RaftAddress(id storage.BrokerID) (string, bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	at, ok := b.at[id]
	return at, ok
}

// Returns implements Addresses.
func (b *LocalAddresses) Returns(storage.BrokerID) uint64 { return 0 }

// emptyMachine is the state machine of a stand-in. It stores nothing.
type emptyMachine struct{}

var errNoState = errors.New("a stand-in has no state")

func (emptyMachine) Update(entries []sm.Entry) ([]sm.Entry, error) { return entries, nil }
func (emptyMachine) Lookup(any) (any, error)                       { return nil, errNoState }
func (emptyMachine) PrepareSnapshot() (any, error)                 { return nil, nil }
func (emptyMachine) SaveSnapshot(any, io.Writer, sm.ISnapshotFileCollection, <-chan struct{}) error {
	return errNoState
}
func (emptyMachine) RecoverFromSnapshot(io.Reader, []sm.SnapshotFile, <-chan struct{}) error {
	return nil
}
func (emptyMachine) Close() error { return nil }
