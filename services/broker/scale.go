package broker

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/cluster/decommission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/segments/repair/salvage"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
)

const (
	// decommissionCheckTimeout is how long a refused start waits for each peer's response.
	decommissionCheckTimeout = 5 * time.Second
	// discardedSuffix ends the name of a directory that is about to be deleted.
	discardedSuffix = ".decommissioned"
)

// newScaleIn returns nil unless the broker follows a StatefulSet.
func (b *Broker) newScaleIn() *decommission.ScaleIn {
	if b.cfg.StatefulSet == "" {
		return nil
	}
	return decommission.NewScaleIn(decommission.ScaleDeps{
		Self: b.self, StatefulSet: b.cfg.StatefulSet, Pod: b.cfg.Slot, ReadReplicas: b.deps.ReadReplicas,
		ReadState: b.cp.ReadState, SetState: b.cp.SetBrokerState, Logger: b.log,
		Began: func() bool { return b.dir.Marker().ScalingIn },
		SetBegan: func(began bool) error {
			_, err := b.dir.Update(func(m *datadir.Marker) { m.ScalingIn = began })
			return err
		},
	})
}

// decommissionedError is the refusal of a start whose directories may be cleared.
type decommissionedError struct {
	id storage.BrokerID
	// replicas are those in its data directory, and peers the RPC addresses that it knew.
	replicas []storage.SegmentID
	peers    []string
	error
}

func (e decommissionedError) Unwrap() error { return e.error }

// explainDecommission turns the refusal of a pod's start into a decommissionedError if the cluster
// has recorded the end of this broker's decommission (INV-Z8). That record is irreversible, and
// requires that the metadata listed no replica on it. A broker that a recovery has declared lost is
// refused alike, but may hold the last copy of some records.
func (b *Broker) explainDecommission(ctx context.Context, err error) error {
	isRefused := errors.Is(err, storage.ErrDataDirRefused) || errors.Is(err, ErrRemoved)
	// Only a broker that has joined knows its peers.
	if b.cfg.StatefulSet == "" || b.members == nil || !isRefused {
		return err
	}
	if a, askErr := b.node.FetchReplicaNumbers(ctx, decommissionCheckTimeout); askErr == nil && a.Decommissioned {
		return b.describeDecommissioned(err)
	}
	return err
}

func (b *Broker) describeDecommissioned(refusal error) error {
	replicas, err := b.store.List()
	if err != nil {
		return errors.Join(refusal, fmt.Errorf("list the replicas of a decommissioned broker: %w", err))
	}
	return decommissionedError{b.self, replicas, b.backEdges.listRPCAddresses(), refusal}
}

// listStateDirs returns the directories that belong to a broker's ID, with the data directory last.
func listStateDirs(cfg Config) []string {
	data, raftDir := filepath.Clean(cfg.Data), filepath.Clean(cfg.RaftPath())
	if strings.HasPrefix(raftDir, data+string(filepath.Separator)) {
		return []string{data}
	}
	return []string{raftDir, data}
}

// discardDirs renames the directories of a decommissioned broker, so that the next start gets a new
// ID. The data directory has the old ID and goes last, so a start after a crash repeats this.
//
// A data directory with replicas is only set aside, and returned for deleteUnlessNeeded.
func discardDirs(ctx context.Context, cfg Config, deps Deps, old decommissionedError) (unchecked string, _ error) {
	id := old.id
	for _, dir := range listStateDirs(cfg) {
		entries, err := deps.Disks.ReadDir(dir)
		if errors.Is(err, fs.ErrNotExist) {
			continue
		}
		if err != nil {
			return "", err
		}
		to := dir + discardedSuffix
		if slices.ContainsFunc(entries, isLeftByRecovery) {
			to = fmt.Sprintf("%s.%s.lost", dir, id)
			deps.Logger.WarnContext(ctx, "keeping the directory of a decommissioned broker, because a recovery has "+
				"saved data in it; delete it once you have salvaged that data", "directory", to)
		} else if dir == filepath.Clean(cfg.Data) && len(old.replicas) > 0 {
			to = fmt.Sprintf("%s.%s.lost", dir, id)
			unchecked = to
			deps.Logger.InfoContext(ctx, "keeping the directory of a decommissioned broker until the cluster "+
				"confirms that none of its records were declared lost", "directory", to)
		}
		if err := renameDir(deps.Disks, dir, to); err != nil {
			return "", err
		}
	}
	deps.Logger.InfoContext(ctx, "this pod's broker was decommissioned; joining as a new broker",
		"former_id", id.String())
	return unchecked, nil
}

// deleteUnlessNeeded deletes the data directory of this pod's former broker, unless it may have the
// only copy of some records (INV-Z8). An operator can end the decommission of an unreachable broker
// by declaring its records lost. If this broker stops first, the directory stays.
func (b *Broker) deleteUnlessNeeded(ctx context.Context, dir string, replicas []storage.SegmentID) {
	all, err := b.cp.ReadAll(ctx)
	for err != nil {
		if pause.For(ctx, time.Second) != nil {
			return
		}
		all, err = b.cp.ReadAll(ctx)
	}
	if slices.ContainsFunc(replicas, func(id storage.SegmentID) bool { return mayHaveLostRecords(all, id) }) {
		b.log.WarnContext(ctx, "keeping the directory of a decommissioned broker, because it may hold records "+
			"that were declared lost; delete it once you no longer need them", "directory", dir)
		return
	}
	// After the rename, the next start completes an interrupted deletion.
	if err = renameDir(b.deps.Disks, dir, filepath.Clean(b.cfg.Data)+discardedSuffix); err == nil {
		err = deleteDiscardedDirs(b.cfg, b.deps)
	}
	if err != nil {
		b.log.WarnContext(ctx, "failed to delete the directory of a decommissioned broker",
			"directory", dir, "error", err)
	}
}

// mayHaveLostRecords is false only if the metadata shows that a segment is complete, or that its
// topic was deleted.
func mayHaveLostRecords(all *metadata.Catalog, id storage.SegmentID) bool {
	t, isDeleted := all.FindTopic(id.Range.Topic)
	if t == nil {
		return !isDeleted
	}
	seg := t.Segment(id)
	return seg == nil || seg.Loss() != nil || !seg.LossKnown()
}

// isLeftByRecovery reports whether a file may have data that the cluster lacks, which no
// decommission moves.
func isLeftByRecovery(e fs.DirEntry) bool {
	name := e.Name()
	return name == salvage.DirName || strings.HasSuffix(name, ".lost") ||
		strings.Contains(name, rejoinSuffix) || strings.Contains(name, raft.BackupSuffix)
}

// deleteDiscardedDirs deletes what discardDirs has renamed, in this start or before a crash.
func deleteDiscardedDirs(cfg Config, deps Deps) error {
	for _, dir := range listStateDirs(cfg) {
		if err := deps.Disks.RemoveAll(dir + discardedSuffix); err != nil {
			return err
		}
	}
	return nil
}

// openPod opens a broker that follows a StatefulSet. A pod that returns after a scale-in finds the
// volume of a decommissioned broker, and clears it.
func openPod(ctx context.Context, cfg Config, deps Deps) (*Broker, error) {
	if deps.ReadReplicas == nil {
		return nil, fmt.Errorf("statefulset: this process cannot reach Kubernetes: %w", storage.ErrInvalid)
	}
	var unchecked string
	var replicas []storage.SegmentID
	for {
		if err := deleteDiscardedDirs(cfg, deps); err != nil {
			return nil, fmt.Errorf("delete the directories of a decommissioned broker: %w", err)
		}
		b, err := openWithRetries(ctx, cfg, deps)
		refusal, wasDecommissioned := errors.AsType[decommissionedError](err)
		if !wasDecommissioned {
			if err == nil && unchecked != "" {
				b.background.Go(func() error {
					b.deleteUnlessNeeded(b.backgroundCtx, unchecked, replicas)
					return nil
				})
			}
			return b, err
		}
		if unchecked, err = discardDirs(ctx, cfg, deps, refusal); err != nil {
			return nil, fmt.Errorf("clear the directories of decommissioned broker %s: %w", refusal.id, err)
		}
		replicas = refusal.replicas
		// A peer has just responded for the cluster, so even a founder may only join.
		cfg.Join = slices.Compact(slices.Sorted(slices.Values(slices.Concat(cfg.Join, cfg.Founders, refusal.peers))))
		cfg.Join = slices.DeleteFunc(cfg.Join, func(address string) bool { return address == "" })
		cfg.Bootstrap, cfg.BootstrapExpect, cfg.Founders = false, 0, nil
	}
}
