package broker

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/cluster/bootstrap"
	"github.com/malachilog/malachi/services/controlplane"
	"github.com/malachilog/malachi/services/controlplane/raft"
	"github.com/malachilog/malachi/services/controlplane/recovery"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/host/transport"
	"github.com/malachilog/malachi/services/tier/restore"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
	"github.com/malachilog/malachi/storage/journal"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

// Recovery is the plan or the result of a cluster recovery.
type Recovery struct {
	recovery.Report
	// Merged reports what the buckets add. It is nil if this broker recovers nothing.
	Merged *restore.Merged
	// Unidentified lists the lost brokers at whose address an unknown process listens.
	Unidentified []root.Broker
	// Replacement is set if the Raft directory itself is lost. The report then has no groups,
	// brokers or position.
	Replacement *Replacement
}

// ErrNotLost means that a broker which a recovery would declare lost is running. It comes with
// storage.ErrConflict.
var ErrNotLost = errors.New("nothing was changed, because running brokers cannot be declared lost")

// LosesTopics reports whether a vnode lacks topics that may be in no bucket, or that it cannot be
// given.
func (r Recovery) LosesTopics() bool {
	untiered := len(r.Merged.Buckets) == 0 ||
		slices.ContainsFunc(r.Merged.Metadata.Root.Policies, func(p root.NamedPolicy) bool { return !p.Tiering })
	return len(r.Missing) > 0 || (len(r.Refilled) > 0 && untiered)
}

// RecoverRequest holds the operator's input to Recover. See recovery.Request.
type RecoverRequest struct {
	Lost      []storage.BrokerID
	Positions []recovery.Position
	Decide    func(Recovery) bool
}

// Recover runs recovery.Run on the stopped broker of cfg, and merges the cluster's
// buckets into its metadata. Nothing changes before req.Decide consents, and no
// bucket is written to. After a crash the metadata is either unchanged or fully
// recovered. Errors: ErrNotLost, and those of recovery.Run.
func Recover(ctx context.Context, cfg Config, deps Deps, req RecoverRequest) (out Recovery, err error) {
	err = withDataDir(cfg, deps, func(b *Broker) (err error) {
		out, err = (&recoverer{b: b}).run(ctx, req)
		return err
	})
	return out, err
}

// UndoRecover reverses the last recovery of a stopped broker. It returns storage.ErrConflict if
// there is none, or if the broker has opened the recovered metadata.
func UndoRecover(cfg Config, deps Deps) error {
	return withDataDir(cfg, deps, func(b *Broker) error {
		return raft.UndoRecovery(b.deps.Disks, cfg.RaftPath(), func(u raft.Undo) error {
			_, err := b.dir.Update(func(m *datadir.Marker) { m.GivenUp = u.GivenUp })
			return err
		})
	})
}

// withDataDir calls f with a broker of which only the data directory is open.
func withDataDir(cfg Config, deps Deps, f func(*Broker) error) (err error) {
	deps = deps.WithDefaults()
	fs, err := deps.Disks.OpenRoot(cfg.Data)
	if err != nil {
		return fmt.Errorf("%w: %w", storage.ErrDataDirRefused, err)
	}
	defer func() { err = errors.Join(err, fs.Close()) }()
	dir, err := datadir.Open(fs, rand.Reader)
	if err != nil {
		return fmt.Errorf("data directory %s: %w", cfg.Data, err)
	}
	defer func() { err = errors.Join(err, dir.Close()) }()
	err = f(&Broker{cfg: cfg, deps: deps, fs: fs, dir: dir, log: deps.Logger})
	return errors.Join(err, deps.Disks.RestoreOwner(cfg.Data)) // operators often recover as root
}

func (r *recoverer) run(ctx context.Context, req RecoverRequest) (out Recovery, err error) {
	cfg, m := r.b.cfg, r.b.dir.Marker()
	member, isMember := parseIdentity(m)
	if !isMember {
		return out, fmt.Errorf("data directory %s: its broker never finished joining a cluster: %w",
			cfg.Data, storage.ErrDataDirRefused)
	}
	id := controlplane.Identity{Cluster: member.Cluster, Broker: member.Broker, RaftFloor: m.RaftFloor, Level: m.Level}
	var planErr error
	request := recovery.Request{
		Lost: req.Lost, Positions: req.Positions, Boot: m.Boot + 1,
		Rebuild: r.rebuildMetadata, Fallback: r.loadFallback,
	}
	request.Decide = func(found recovery.Report) bool {
		out, planErr = r.makePlan(ctx, found)
		return planErr == nil && req.Decide(out)
	}
	plane := controlplane.Config{Dir: cfg.RaftPath(), Vnodes: cfg.Vnodes}
	deps := controlplane.Deps{Logger: r.b.log, Network: r.b.deps.Network, Disks: r.b.deps.Disks}
	done, err := controlplane.Recover(ctx, plane, id, deps, request)
	if out.Merged == nil {
		out.Report, out.Replacement = done, r.replacement
	}
	if out.Backup = done.Backup; out.Backup != "" {
		err = errors.Join(err, raft.SaveUndo(deps.Disks, plane.Dir, raft.Undo{Backup: out.Backup, GivenUp: m.GivenUp}))
	}
	return out, errors.Join(err, planErr)
}

// checkLost returns ErrNotLost if a broker that would be declared lost responds (INV-F4).
func (r *recoverer) checkLost(ctx context.Context, found recovery.Report) (unidentified []root.Broker, err error) {
	var n network
	calls := &http.Transport{DialContext: r.b.deps.Network.Dial}
	if r.b.cfg.TLS.Cert != "" {
		if n.source, err = transport.Open(r.b.cfg.TLS, r.b.transportDeps()); err != nil {
			return nil, err
		}
	}
	if n.usesMutualTLS() {
		calls = n.source.Transport()
	}
	peers := rpc.NewPeers(nil, calls)
	defer peers.Close()
	running, unidentified := bootstrap.FindRunning(ctx, r.b.deps.Network.Dial, peers, found.Cluster, found.GivenUp)
	if len(running) == 0 {
		return unidentified, nil
	}
	var names []string
	for _, b := range running {
		names = append(names, fmt.Sprintf("%s at %s", b.ID, b.Addresses["rpc"]))
	}
	return nil, fmt.Errorf("%w: %s. If they have a quorum, just start this broker. Otherwise stop them, keep their "+
		"data directories, and list only the brokers whose disks are lost in --lost: %w",
		ErrNotLost, strings.Join(names, ", "), storage.ErrConflict)
}

// recoverer gives a recovery access to the buckets and the disk.
type recoverer struct {
	b        *Broker // only its data directory is open
	survey   *restore.Survey
	survivor restore.Survivor
	skipped  int // buckets and topics that the plan could not merge

	replacement *Replacement // set by loadFallback
}

// makePlan reads the buckets and previews the merge. It does not read replicas,
// because that takes a replay of the journal.
func (r *recoverer) makePlan(ctx context.Context, found recovery.Report) (Recovery, error) {
	unidentified, err := r.checkLost(ctx, found)
	if err != nil {
		return Recovery{}, err
	}
	r.survey = r.surveyBuckets(ctx, found.Metadata)
	if err := ctx.Err(); err != nil {
		return Recovery{}, err
	}
	r.survivor = restore.Survivor{Self: found.Broker, Now: storage.Time(time.Now().UnixNano())}
	_, _ = rand.Read(r.survivor.Nonce[:]) // never fails
	r.survivor.Timeline = storage.Timeline(binary.LittleEndian.Uint64(r.survivor.Nonce[:]) | 1)
	for _, b := range found.Left {
		if b.ID != found.Broker {
			r.survivor.Others = append(r.survivor.Others, b.ID)
		}
	}
	merged, err := r.survey.Merge(r.survivor)
	if err != nil {
		return Recovery{}, err
	}
	r.skipped = len(merged.Skipped)
	inBucket := func(a recovery.Affected) bool {
		for _, v := range merged.Metadata.Vnodes {
			if t := v.TopicByUID(a.Segment.Range.Topic); t != nil {
				seg := t.Segment(a.Segment)
				return (seg != nil && seg.Object != nil) || t.FoldedAt(a.Segment) != nil
			}
		}
		return false
	}
	found.Short = slices.DeleteFunc(slices.Clone(found.Short), inBucket)
	found.Lost = slices.DeleteFunc(slices.Clone(found.Lost), inBucket)
	return Recovery{found, merged, unidentified, r.replacement}, nil
}

func (r *recoverer) surveyBuckets(ctx context.Context, m recovery.Metadata) *restore.Survey {
	var opened []*bucketurl.Bucket
	defer func() {
		for _, b := range opened {
			_ = b.Close() // opened for reading only
		}
	}()
	open := func(ctx context.Context, url string) (objectstore.Bucket, error) {
		// A bucket that the cluster has not claimed may be named by a manifest alone.
		if err := r.b.cfg.BucketAllowlist().Allow(url); err != nil && m.Root.Claim(url).Epoch == 0 {
			return nil, err
		}
		b, err := bootstrap.OpenBucketReadOnly(ctx, r.b.deps.Buckets, url)
		if err != nil {
			return nil, err
		}
		opened = append(opened, b)
		return b, nil
	}
	return restore.SurveyBuckets(ctx, m, r.b.cfg.Bucket, open)
}

// rebuildMetadata merges again, now with the replicas on the disk. The journal
// replay is that of a normal start, so a crash after it loses nothing.
func (r *recoverer) rebuildMetadata(found recovery.Report) (none recovery.Metadata, err error) {
	b := r.b
	sizes := journal.Config{FileBytes: b.cfg.JournalFileBytes, MaxBytes: b.cfg.JournalMaxBytes}
	store, err := rangelog.Open(rangelog.Config{Journal: sizes, DiskReserve: b.cfg.DiskReserve, MustExist: true},
		rangelog.Deps{FS: b.fs, Logger: b.log, OnFound: b.saveJournalProof})
	if err != nil {
		return none, err
	}
	r.survivor.Disk = store
	merged, err := r.survey.Merge(r.survivor)
	if err := errors.Join(err, store.Close()); err != nil {
		return none, err
	}
	if len(merged.Skipped) > r.skipped { // more than the operator accepted
		return none, errors.Join(merged.Skipped...)
	}
	_, err = b.dir.Update(func(m *datadir.Marker) {
		m.Boot++
		for _, lost := range found.GivenUp {
			m.GivenUp = strings.TrimSpace(m.GivenUp + " " + lost.ID.String())
		}
	})
	return merged.Metadata, err
}
