package broker

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/cluster/bootstrap"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/host/machine"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
)

// memberCheckInterval is how often a start that waits for the metadata asks its peers again.
const memberCheckInterval = 3 * time.Second

// whileMember runs f, and cancels it with the refusal if the cluster turns out to reject this
// start, or not to know this broker. The peers may have been unreachable when the start was
// verified, and no Raft group would ever contact this broker.
func (b *Broker) whileMember(ctx context.Context, f func(context.Context) error) error {
	ctx, cancel := context.WithCancelCause(ctx)
	var checks sync.WaitGroup
	defer checks.Wait()
	defer cancel(nil)
	checks.Go(func() {
		for pause.For(ctx, memberCheckInterval) == nil {
			if err := b.node.CheckNotReplaced(ctx); errors.Is(err, controlplane.ErrRemoved) {
				cancel(fmt.Errorf("broker %s was removed from the cluster: %w", b.self, storage.ErrDataDirRefused))
			} else if err != nil {
				cancel(err)
			}
		}
	})
	err := f(ctx)
	if cause := context.Cause(ctx); err != nil && errors.Is(cause, storage.ErrDataDirRefused) {
		return cause
	}
	return err
}

// watchRecoveries asks each peer that comes online about cluster recoveries, and restarts this
// broker if one has left out the history that it serves.
func (b *Broker) watchRecoveries(ctx context.Context) {
	type start struct {
		id   storage.BrokerID
		boot storage.Boot
	}
	for settled := map[start]bool{}; ; {
		online := map[start]bool{}
		for _, m := range b.members.Members() {
			peer := start{m.ID, m.Boot}
			if online[peer] = settled[peer] || m.Self; online[peer] {
				continue
			}
			err := b.compareHistory(ctx, m.ID)
			if errors.Is(err, controlplane.ErrSuperseded) || errors.Is(err, bootstrap.ErrUnknownMember) {
				b.log.WarnContext(ctx, "a cluster recovery has left out this broker's metadata; restarting to rejoin",
					"reported_by", m.ID.String())
				b.requestRestart()
				return
			}
			online[peer] = err == nil
		}
		settled = online
		if pause.For(ctx, memberCheckInterval) != nil {
			return
		}
	}
}

// compareHistory returns nil unless a peer's recovery has left out this broker's history.
func (b *Broker) compareHistory(ctx context.Context, peer storage.BrokerID) error {
	assignment, err := b.node.FetchAssignment(ctx, peer)
	if err == nil {
		err = b.cp.Reconciler.LeaveOmittedHistory(ctx, assignment)
	}
	// A broker that the recovery never knew gets no replica numbers.
	if errors.Is(err, controlplane.ErrOmitted) && len(assignment.Numbers) == 0 {
		return errors.Join(err, b.node.CheckNotReplaced(ctx))
	}
	return err
}

// joinAgain makes this broker a new member of a recovered cluster that does not know it. It keeps
// its ID and its segments, so that upkeep saves the records that the cluster lacks (INV-F4). The
// admission comes last, so the next start repeats these steps after a crash. It returns the
// generation of the new replicas.
func (b *Broker) joinAgain(ctx context.Context) (generation uint32, _ error) {
	if _, err := b.dir.Update(func(m *datadir.Marker) { m.Joining = true }); err != nil {
		return 0, err
	}
	dir := filepath.Clean(b.cfg.RaftPath())
	owner, err := controlplane.ReadDirOwner(b.deps.Disks, dir)
	if err != nil {
		return 0, err
	}
	if owner != "" {
		backup := dir + rejoinSuffix + time.Now().UTC().Format("20060102T150405")
		if err := renameDir(b.deps.Disks, dir, backup); err != nil {
			return 0, fmt.Errorf("a cluster recovery has left out this broker, so it needs a new Raft directory: "+
				"move the content of %s away, keep it, and start the broker again: %w", dir, err)
		}
		b.log.WarnContext(ctx, "a cluster recovery has left out this broker; joining again",
			"previous_metadata", backup)
	}
	unused, err := findUnusedGeneration(b.deps.Disks, dir)
	if err != nil {
		return 0, err
	}
	return b.node.JoinAgain(ctx, unused)
}

// rejoinSuffix precedes the time in the name of a Raft directory that joinAgain has given up.
const rejoinSuffix = ".before-rejoin-"

// findUnusedGeneration reads all former Raft directories, so that a crash after the renaming of the
// last one does not change the result.
func findUnusedGeneration(disks machine.Disks, dir string) (uint32, error) {
	entries, err := disks.ReadDir(filepath.Dir(dir))
	if err != nil {
		return 0, fmt.Errorf("list the former Raft directories: %w", err)
	}
	var former []string
	for _, e := range entries {
		if e.IsDir() && strings.HasPrefix(e.Name(), filepath.Base(dir)+rejoinSuffix) {
			former = append(former, filepath.Join(filepath.Dir(dir), e.Name()))
		}
	}
	return raft.FindUnusedGeneration(disks, former...)
}

// renameDir durably renames a directory within its parent.
func renameDir(disks machine.Disks, from, to string) (err error) {
	parent, err := disks.OpenRoot(filepath.Dir(from))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, parent.Close()) }()
	if err := parent.Rename(filepath.Base(from), filepath.Base(to)); err != nil {
		return err
	}
	return parent.SyncDir(".")
}
