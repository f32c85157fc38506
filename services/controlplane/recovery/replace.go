package recovery

import (
	"context"
	"errors"
	"fmt"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
)

// replaceDir recovers a cluster's only broker in an empty Raft directory, from a state that may be
// outdated. It reads nothing from the damaged directory. The state is treated like that of a stale
// survivor: Request.Rebuild adds what the buckets and the disk have, and the started broker saves
// any other records for a salvage.
func replaceDir(ctx context.Context, cfg Config, deps Deps, req Request, from Metadata) (_ Report, err error) {
	self, _ := from.Root.Broker(cfg.ID.Broker)
	cfg.ID.Generation = self.Generation // replica numbers must not be below it
	s, err := newSurvivor(ctx, cfg, deps, req)
	if err != nil {
		return Report{}, err
	}
	defer func() { err = errors.Join(err, s.close()) }()
	s.out = Report{Cluster: cfg.ID.Cluster, Broker: cfg.ID.Broker, Recovered: []uint64{raft.RootShard}}
	for _, v := range from.Root.Ring.Vnodes {
		s.out.Recovered = append(s.out.Recovered, raft.VnodeShard+uint64(v.ID))
	}
	st := *from.Root
	st.Level = max(st.Level, storage.LevelReplicaNumbers) // the new replicas have numbers of their own
	s.describeState(&st, from.Vnodes)
	if err := s.rebuildState(req); err != nil {
		return s.out, err
	}
	// Only a running group can export the rebuilt state.
	if err := s.bootstrapEmptyGroups(ctx); err != nil {
		return s.out, err
	}
	if err := s.restartFromExports(ctx, s.out.Recovered); err != nil {
		return s.out, err
	}
	return s.out, s.recordRecoveries()
}

// bootstrapEmptyGroups makes this broker the only member of all recovered groups.
func (s *survivor) bootstrapEmptyGroups(ctx context.Context) error {
	h := s.node.Host()
	for _, shard := range s.out.Recovered {
		if err := h.Refound(ctx, shard, s.node.MachineOf(shard)); err != nil {
			return fmt.Errorf("group %s: %w", raft.GroupName(shard), err)
		}
	}
	for _, shard := range s.out.Recovered {
		if err := s.takeOver(ctx, shard); err != nil {
			return fmt.Errorf("group %s: %w", raft.GroupName(shard), err)
		}
	}
	return h.Numbers.Complete()
}

// NewMetadata returns the state of a cluster that has just been bootstrapped. Its vnodes are
// uninitialized, so a recovery refills them from the buckets.
func NewMetadata(bootstrap *root.Found) (Metadata, error) {
	cmd, err := root.Encode(bootstrap)
	if err != nil {
		return Metadata{}, err
	}
	machine := root.New(storage.CurrentLevel)
	result, err := machine.Apply(cmd)
	if err != nil {
		return Metadata{}, err
	}
	if result.Outcome != root.OutcomeOK {
		return Metadata{}, fmt.Errorf("bootstrap the metadata: %s: %w", result.Detail, storage.ErrInvalid)
	}
	m := Metadata{Root: machine.State(), Vnodes: map[uint32]*metadata.View{}}
	for _, v := range m.Root.Ring.Vnodes {
		m.Vnodes[v.ID] = metadata.New(storage.CurrentLevel).View()
	}
	return m, nil
}
