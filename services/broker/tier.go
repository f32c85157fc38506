package broker

import (
	"context"
	"strings"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/replica/wire"
	"github.com/malachilog/malachi/services/tier"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/datadir"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/replication"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/doctor"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// clock is what the broker remembers to tell whether its clock may be trusted.
type clock struct {
	start time.Time    // with its monotonic reading
	last  storage.Time // of the process before this one
}

// newTier makes the service of the object tier. What it needs of others it asks for when it runs.
func (b *Broker) newTier() *tier.Service {
	return tier.New(tier.Config{
		Self: b.self, Cluster: b.cp.CachedState().Cluster, Bucket: b.cfg.Bucket, PassingAddress: strings.HasSuffix(b.cfg.RPC, ":0"), ProducerExpiry: b.cfg.ProducerExpiry, Grace: b.cfg.DeleteGrace,
	}, tier.Deps{
		ControlPlane: b.cp, Disk: copies{b.store, b}, Policy: b.tierPolicy, Clock: b.clockFault, Logger: b.log,
		Examine: examineBucket, Observe: b.telemetry.Requested,
		Gone: func(id storage.BrokerID) bool { return b.absent(id) > 0 },
		SeeObject: func(ctx context.Context, id storage.BrokerID, seg storage.SegmentID, attempt uint32, replace bool) (bool, error) {
			r, err := wire.NewRemote(b.net.peers, id)
			if err != nil {
				return false, err
			}
			return r.SeeObject(ctx, seg, attempt, replace)
		},
		Close: func(id storage.SegmentID) { b.coord.AskPass(id, replication.ReasonFlush) },
		Committed: func(ctx context.Context, seg *metadata.Segment) (storage.End, error) {
			return b.router.Committed(ctx, seg)
		},
	})
}

// expireGroupsEvery is the interval at which idle consumer groups are checked.
const expireGroupsEvery = 10 * time.Second

// expireGroups deletes idle consumer groups until ctx ends. Like retention, it
// is suspended while this broker's clock is not trusted.
func (b *Broker) expireGroups(ctx context.Context) {
	for pause.For(ctx, expireGroupsEvery) == nil {
		if b.clockFault() != "" {
			continue
		}
		if err := b.cp.ExpireGroups(ctx); err != nil && ctx.Err() == nil {
			b.log.WarnContext(ctx, "failed to expire idle consumer groups; will retry", "error", err)
		}
	}
}

// examineBucket is a bucket's first fault on one line, or nothing.
func examineBucket(ctx context.Context, b objectstore.Bucket) string {
	for _, f := range doctor.Brief(ctx, b) {
		return f.Check + ": " + f.Text
	}
	return ""
}

func (b *Broker) tierPolicy(t *metadata.Topic) tiering.Policy {
	p, _ := b.cp.CachedPolicyOf(t) // that it cannot be told is in Tiers, too
	return tiersOf(p)
}

func tiersOf(p root.Policy) tiering.Policy {
	out := p.Tiers()
	out.Bucket, out.StorageClass = p.TieringBucket, p.TieringStorageClass
	return out
}

// copies is this broker's disk as the tiers need it.
type copies struct {
	*rangelog.Store
	b *Broker
}

// Check implements tier.Disk.
func (c copies) Check(seg *metadata.Segment) error { return c.b.copies.CheckCopy(seg, nil) }

// Damaged implements tier.Disk.
func (c copies) Damaged(id storage.SegmentID) { c.b.repair.Upkeep.Damaged(id) }

// Drop implements tier.Disk.
func (c copies) Drop(ctx context.Context, id storage.SegmentID) error {
	return c.b.replicas.Drop(ctx, id)
}

// Appended implements tier.Disk.
func (c copies) Appended() uint64 { return c.Stats().Appended }

// Room implements tier.Disk: how many bytes the disk is short of three times its reserve. At one reserve writes are refused.
func (c copies) Room() uint64 { return c.Short(3) }

// clockFault says why nothing may be expired or deleted by this broker's clock, or nothing.
func (b *Broker) clockFault() string {
	b.clockMu.Lock()
	at := b.clock
	b.clockMu.Unlock()
	_, jumped := at.jump(time.Now())
	v := tiering.ClockView{Brokers: len(b.cp.CachedState().Brokers), Jumped: jumped}
	for _, m := range b.members.Members() {
		switch {
		case m.Self || !m.SkewKnown:
		case m.Skew.Abs() <= tiering.MaxSkew:
			v.Near++
		default:
			v.Far++
		}
	}
	return tiering.ClockFault(v)
}

// settleClock makes good what a jump of the clock did to the times of records, where no other broker has a clock to compare with: see retention.Service.Jumped. A clock that was set
// back needs nothing here: times to come are corrected like those of any wrong clock.
func (b *Broker) settleClock(ctx context.Context) error {
	b.clockMu.Lock()
	at := b.clock
	b.clockMu.Unlock()
	now := time.Now()
	until, by := at.jump(now)
	if len(b.cp.CachedState().Brokers) != 1 || by == 0 {
		return nil
	}
	if by > 0 {
		if err := b.tier.Retention.Jumped(ctx, until, by); err != nil {
			return err
		}
	}
	b.log.InfoContext(ctx, "the clock has jumped, or the broker was off: records age as if it had not", "by", by.Round(time.Second))
	b.clockMu.Lock()
	b.clock = clock{start: now}
	b.clockMu.Unlock()
	return b.noteTime()
}

// jump is by how much the clock was set since the start, or the broker was off before it, and what it told last before that. 0: not worth a word.
func (c clock) jump(now time.Time) (until storage.Time, by time.Duration) {
	if by = c.stepped(now); by.Abs() > tiering.MaxSkew {
		return storage.Time(now.Add(-by).UnixNano()), by
	}
	if away := time.Duration(storage.Time(c.start.UnixNano()) - c.last); c.last > 0 && away.Abs() > tiering.MaxSkew {
		return c.last, away
	}
	return 0, 0
}

// stepped is by how much the clock was set since the start.
func (c clock) stepped(now time.Time) time.Duration {
	return now.Round(0).Sub(c.start.Round(0)) - now.Sub(c.start)
}

// warnSetBack tells once that the clock was set back: the Raft transport tries a broker that it once could not reach again only when the clock has caught up with the time of that.
func (b *Broker) warnSetBack(told *bool) {
	b.clockMu.Lock()
	by := -b.clock.stepped(time.Now())
	b.clockMu.Unlock()
	if by > tiering.MaxSkew && !*told && len(b.cp.CachedState().Brokers) > 1 {
		b.log.Warn("the clock was set back: brokers that were unreachable once may stay so for as long; restart this broker", "by", by.Round(time.Second))
	}
	*told = by > tiering.MaxSkew
}

// noteTime keeps the time in the folder, for the next start to compare with.
func (b *Broker) noteTime() error {
	if b.clockFault() != "" {
		return nil
	}
	_, err := b.dir.Update(func(m *datadir.Marker) { m.Time = storage.Time(time.Now().UnixNano()) })
	return err
}
