package compactor

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/compaction"
)

// pass is one run of a plan.
type pass struct {
	*Service
	plan   *plan
	number uint32
	cancel func()

	doneBytes, totalBytes atomic.Uint64

	sharing   []storage.BrokerID // see checkShared
	decoder   batch.Decoder
	lastYield time.Time
	unchecked int // bytes
}

// rangeWork is a pass's progress in one range.
type rangeWork struct {
	*rangePlan
	rules *compaction.RangePass
	// compacts means that the pass judges all records before rules.Scanned.
	compacts   bool
	at, end    storage.Offset // of the segments that remain to be rewritten
	tombstones storage.Offset // see metadata.FinishedRange
	tallies    []tally        // in offset order
	// expiring has the ascending offsets of the markers that wait for their retention.
	expiring []storage.Offset
}

// run scans the dirty records of all ranges, and then rewrites the ranges with ancestors first. A
// tombstone therefore never disappears before the values that it deletes.
func (p *pass) run(ctx context.Context) (err error) {
	t := p.plan.topic
	b, err := p.deps.Buckets.Get(ctx, p.plan.policy.Bucket)
	if err != nil {
		return err
	}
	if err := p.deps.Buckets.CheckRestorable(ctx, b); err != nil { // compacted segments have no replicas
		return err
	}
	// The pass number is part of every object key. Recording it before any write fences earlier
	// passes, which a former coordinator may still be running.
	if err := p.propose(ctx, t, metadata.BeginPass{
		Pass: p.number, GraceEnded: p.plan.now - storage.Time(p.cfg.Grace),
	}); err != nil {
		return err
	}
	// On the heap, the key map would let as much garbage again pile up between collections.
	memory, err := syscall.Mmap(-1, 0, int(compaction.MapBytes(p.countKeys())),
		syscall.PROT_READ|syscall.PROT_WRITE, syscall.MAP_ANON|syscall.MAP_PRIVATE)
	if err != nil {
		return fmt.Errorf("allocate the key map: %w", err)
	}
	defer func() { err = errors.Join(err, syscall.Munmap(memory)) }()
	var salt [16]byte
	_, _ = rand.Read(salt[:]) // it never fails
	work, err := p.scanRanges(ctx, compaction.NewPass(memory, salt))
	if err != nil {
		return err
	}
	p.limitWork(work)
	finish := metadata.FinishPass{Pass: p.number, RemovedMarkers: p.plan.removesMarkers, MarkerSet: p.plan.markerSet}
	if p.plan.removesMarkers {
		if finish.KeptMarkers, err = p.expireMarkers(ctx, work); err != nil {
			return err
		}
	}
	for _, e := range p.plan.erasures {
		work[e.Range(t.UID)].rules.Erase(e)
		finish.Erased = e.ID
	}
	for _, r := range p.plan.ranges {
		w := work[r.ID]
		if err := p.rewriteRange(ctx, w); err != nil {
			return err
		}
		if w.compacts && w.end > r.Start {
			finish.Ranges = append(finish.Ranges, metadata.FinishedRange{
				Range: r.ID, Clean: w.rules.Scanned(), Tombstones: w.tombstones, Purged: r.purge > 0,
			})
		}
	}
	// A restore falls back to the previous manifest if the newest is damaged. Another manifest
	// follows FinishPass, so after this write neither of the last two names a replaced object.
	if err := p.deps.WriteManifest(ctx, t.Name, t.UID); err != nil && ctx.Err() == nil {
		p.deps.Logger.WarnContext(ctx, "failed to write a manifest after a compaction pass; will retry",
			"topic", t.Name, "error", err)
	}
	// Only this command marks the scanned records as clean. If the pass stops earlier, its
	// replacements stay valid, and the next pass scans the same records again.
	return p.propose(ctx, t, finish)
}

// limitWork decides how far each range is rewritten. Scanned records can supersede only those of
// their own range and its ancestors, and the shadow tombstones of any range.
func (p *pass) limitWork(work map[storage.RangeID]*rangeWork) {
	total := p.doneBytes.Load()
	for _, r := range slices.Backward(p.plan.ranges) {
		w := work[r.ID]
		superseded := w.compacts || w.rules.Scanned() > r.FirstDirty()
		for _, from := range r.Parents {
			work[from.Range].compacts = work[from.Range].compacts || superseded
		}
		w.at, w.end = r.Start, r.repair
		hasShadows := p.plan.mayHaveMovedKeys(r) && r.Compaction.Aging.Before > r.Start && r.FirstDirty() <= r.horizon
		if w.compacts = superseded || r.purge > 0 || (hasShadows && p.plan.compacts); w.compacts {
			w.end = max(w.end, w.rules.Scanned())
		}
		total += 2 * r.CountBytes(w.at, w.end)
	}
	p.totalBytes.Store(total)
}

// errStopped means that a pass must not continue, and that nothing has failed.
var errStopped = errors.New("the pass was superseded, or the topic's policy has changed")

// checkCurrent returns errStopped unless the pass may continue on t, which may be nil.
func (p *pass) checkCurrent(t *metadata.Topic) error {
	if t == nil || t.Compaction.Attempt > p.number || p.findObstacle(t) != "" {
		return errStopped
	}
	if was, now := p.plan.policy, p.topics.Policy(t); now.Compaction != was.Compaction ||
		now.TombstoneRetention != was.TombstoneRetention || now.SetsTombstones != was.SetsTombstones ||
		now.Bucket != was.Bucket ||
		t.Overrides.Declared.CompactionLag() > p.plan.topic.Overrides.Declared.CompactionLag() {
		return errStopped
	}
	return nil
}

// confirmCurrent is checkCurrent after linearizable reads, and returns the topic.
func (p *pass) confirmCurrent(ctx context.Context) (*metadata.Topic, error) {
	t, err := p.readTopic(ctx, p.plan.topic.Name, p.plan.topic.UID)
	if err != nil {
		return nil, err
	}
	return t, p.checkCurrent(t)
}
