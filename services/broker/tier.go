package broker

import (
	"context"
	"fmt"
	"strings"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/gen/go/malachi/intra/v1/intrav1connect"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/host/clock"
	"github.com/malachilog/malachi/services/segments/repair/pacing"
	"github.com/malachilog/malachi/services/segments/repair/salvage"
	"github.com/malachilog/malachi/services/segments/replica"
	"github.com/malachilog/malachi/services/segments/replica/wire"
	"github.com/malachilog/malachi/services/tier"
	"github.com/malachilog/malachi/services/tier/backup"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/compactor"
	"github.com/malachilog/malachi/services/tier/fold"
	"github.com/malachilog/malachi/services/tier/keys"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/replication"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/coldread"
	"github.com/malachilog/malachi/tiering/doctor"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// newTier creates the tiered storage service. Most of the data path reads from its buckets, so it
// is constructed early, and has many back edges.
func (b *Broker) newTier(keeper *salvage.Keeper, pacer *pacing.Pacer) *tier.Service {
	disk := tierDisk{Store: b.store, replicas: b.replicas, keeper: keeper, backEdges: &b.backEdges}
	return tier.New(tier.Config{
		Self:             b.self,
		Cluster:          b.cp.CachedState().Cluster,
		Bucket:           b.cfg.Bucket,
		DevBucket:        b.cfg.DevBucket,
		EphemeralAddress: strings.HasSuffix(b.cfg.RPC, ":0"),
		ProducerExpiry:   b.cfg.ProducerExpiry,
		Grace:            b.cfg.DeleteGrace,
		AdminKeys:        b.cfg.AdminKeys,
		Backup:           backup.Config{Interval: b.cfg.BackupInterval},
		Fold:             fold.Config{Segments: b.cfg.FoldSegments, After: b.cfg.FoldAfter},
		Compact:          compactor.Config{MaxKeys: uint64(b.memory.CompactionKeys)},
		Reads:            coldread.Config{CacheBytes: b.memory.BucketCache, InFlightBytes: b.memory.BucketReads},
		MaxVerifying:     b.memory.VerifiedUploads,
	}, tier.Deps{
		ControlPlane: b.cp, Disk: disk, Policy: b.tierPolicy, Clock: b.clock.Fault, Logger: b.log,
		Open: b.openBucket, Examine: examineBucket, Observe: b.telemetry.Requested,
		SpareRate: b.repairRate.SpareRate, IsBucketOfOriginal: b.cfg.IsBucketOfOriginal,
		Gone: b.isAbsent, Unfit: func(id storage.BrokerID) bool { return b.isDegraded(id) || b.isReadOnly(id) },
		SeeObject: func(
			ctx context.Context, id storage.BrokerID, seg storage.SegmentID, attempt uint32, replace bool,
		) (bool, error) {
			r, err := wire.NewRemote(b.net.peers, id)
			if err != nil {
				return false, err
			}
			return r.SeeObject(ctx, seg, attempt, replace)
		},
		AwaitAdoptionAt: func(
			ctx context.Context, id storage.BrokerID, req *intrav1.AwaitAdoptionRequest,
		) (*intrav1.AwaitAdoptionResponse, error) {
			peer, err := b.net.peers.Client(id)
			if err != nil {
				return nil, err
			}
			resp, err := intrav1connect.NewAdoptionServiceClient(peer).AwaitAdoption(ctx, req)
			if err = rpc.PeerCallError(ctx, id, err); err != nil && !rpc.IsRelayed(err) && ctx.Err() == nil {
				err = fmt.Errorf("%w: %w", storage.ErrStaleRoute, err)
			}
			return resp, err
		},
		ReadTransactions: b.cp.ReadTransactions,

		Close:          func(id storage.SegmentID) { b.backEdges.requestSeal(id, replication.ReasonFlush) },
		Seek:           b.backEdges.seekRange,
		ReadServedEnds: b.backEdges.readServedEnds,
		Committed:      b.backEdges.readCommittedEnd,
		GiveUpDrain:    b.backEdges.giveUpDrain,

		Compaction: compactor.Broker{
			Store: b.store, Yield: pacer.Yield,
			ScrubRaftLogs: b.cp.ScrubRaftLogs, CheckSalvage: keeper.CheckAbsent,
			Peer: func(id storage.BrokerID) (compactor.Peer, error) {
				peer, err := b.net.peers.Client(id)
				return intrav1connect.NewCompactionServiceClient(peer), err
			},

			Appender:       appenderEdge{&b.backEdges.appender},
			Searcher:       searcherEdge{&b.backEdges.pages},
			FinishReplicas: b.backEdges.finishReplicas,
			DrainStaging:   b.backEdges.drainStaging,
			PurgeWindows:   b.backEdges.purgeWindows,
		},
	})
}

func (b *Broker) openBucket(ctx context.Context, url string, create bool) (buckets.Opened, error) {
	if create {
		return b.deps.Buckets.Open(ctx, url)
	}
	return b.deps.Buckets.OpenExisting(ctx, url)
}

func (b *Broker) newKeyIndex(pacer *pacing.Pacer) *keys.Service {
	return keys.New(keys.Deps{
		Topics: b.tier.Topics, Buckets: b.tier.Buckets, ControlPlane: b.cp, Read: b.router.Read,
		Committed: b.replicas.Committed, FS: b.fs, DiskFull: b.store.DiskFull, Yield: pacer.Yield, Logger: b.log,
		CacheBytes: b.memory.KeyCache, MaxEntries: b.memory.KeyEntries,
		Peer: func(id storage.BrokerID) (keys.Peer, error) {
			peer, err := b.net.peers.Client(id)
			return intrav1connect.NewKeyIndexServiceClient(peer), err
		},
	})
}

// groupExpiryInterval is the interval at which idle consumer groups are checked.
const groupExpiryInterval = 10 * time.Second

// expireGroups deletes idle consumer groups until ctx ends. Like retention, it
// is suspended while this broker's clock is not trusted.
func (b *Broker) expireGroups(ctx context.Context) {
	for pause.For(ctx, groupExpiryInterval) == nil {
		if b.clock.Fault() != "" {
			continue
		}
		if err := b.cp.ExpireGroups(ctx); err != nil && ctx.Err() == nil {
			b.log.WarnContext(ctx, "failed to expire idle consumer groups; will retry", "error", err)
		}
	}
}

// examineBucket returns the first problem of a bucket as one line, or "".
func examineBucket(ctx context.Context, b objectstore.Bucket) string {
	for _, f := range doctor.Brief(ctx, b) {
		return f.Check + ": " + f.Text
	}
	return ""
}

func (b *Broker) tierPolicy(t *metadata.Topic) tiering.Policy {
	// Tiers also reflects an unresolved policy.
	return tiersOf(b.cp.CachedState().EnforcedPolicyOf(t, storage.Time(time.Now().UnixNano())))
}

// previewTiering returns what tiering would do with a topic under a policy.
func (b *Broker) previewTiering(ctx context.Context, t *metadata.Topic, p root.Policy) (tiering.Plan, error) {
	return b.tier.Retention.Preview(ctx, t, tiersOf(p))
}

func tiersOf(p root.Policy) tiering.Policy {
	out := p.Tiers()
	out.Bucket, out.StorageClass = p.TieringBucket, p.TieringStorageClass
	return out
}

// tierDisk adapts the local store to tier.Disk.
type tierDisk struct {
	*rangelog.Store
	replicas  *replica.Service
	keeper    *salvage.Keeper
	backEdges *backEdges
}

// Check verifies the local replica of a segment.
func (c tierDisk) Check(seg *metadata.Segment) error {
	return c.backEdges.healer.Get().CheckCopy(seg, nil)
}

// Damaged implements tier.Disk.
func (c tierDisk) Damaged(id storage.SegmentID) { c.backEdges.repair.Get().Upkeep.Damaged(id) }

// Drop implements tier.Disk.
func (c tierDisk) Drop(ctx context.Context, id storage.SegmentID) error {
	if err := c.keeper.Protect(id); err != nil {
		return err
	}
	return c.replicas.Drop(ctx, id)
}

// Appended implements tier.Disk.
func (c tierDisk) Appended() uint64 { return c.Stats().Appended }

// SpaceToFree returns the bytes to free to reach three times the disk reserve. Writes are rejected
// at the reserve itself.
func (c tierDisk) SpaceToFree() uint64 { return c.SpaceShortfall(3) }

// newClockGuard may be called as soon as the data directory is open. The guard uses the other
// services only once the broker runs.
func (b *Broker) newClockGuard() *clock.Guard {
	return clock.NewGuard(clock.Config{CountDowntime: b.cfg.CountDowntime}, clock.Deps{
		Dir: b.dir, Logger: b.log,
		Brokers: func() int { return len(b.backEdges.cachedState().Brokers) },
		Skews: func() (skews []time.Duration) {
			for _, m := range b.backEdges.members.Get().Members() {
				if !m.Self && m.SkewKnown {
					skews = append(skews, m.Skew)
				}
			}
			return skews
		},
		ShiftTimes: b.backEdges.correctClockJump,
	})
}
