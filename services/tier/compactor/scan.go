package compactor

import (
	"cmp"
	"context"
	"errors"
	"sort"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/compaction"
)

// tally is what a pass keeps of one segment.
type tally struct {
	base, end      storage.Offset
	removed        int64
	keptBytes      float64        // an estimate
	tombstones     storage.Offset // see metadata.FinishedRange
	purged         bool
	removedMarkers bool
	erased         compaction.Removals
	superseded     compaction.Mark // see metadata.ReplaceSegments
	// The append times of the first and the last record, or 0 if there is none.
	firstAppend, lastAppend storage.Time
}

func (t *tally) noteAppend(at storage.Time) {
	t.firstAppend, t.lastAppend = cmp.Or(t.firstAppend, at), at
}

// findTally returns the tally of the scanned segment that has an offset, or nil.
func (w *rangeWork) findTally(o storage.Offset) *tally {
	i := sort.Search(len(w.tallies), func(i int) bool { return w.tallies[i].end > o })
	if i == len(w.tallies) || w.tallies[i].base > o {
		return nil
	}
	return &w.tallies[i]
}

// countKeys returns how many keys the key map needs room for.
func (p *pass) countKeys() (n uint64) {
	for _, r := range p.plan.ranges {
		if p.plan.compacts && r.scanEnd > r.FirstDirty() {
			n = min(n+uint64(r.scanEnd-r.FirstDirty()), p.cfg.MaxKeys)
		}
	}
	return n
}

var errScanEnded = errors.New("the pass can scan no more records")

// scanRanges fills the key map with the dirty records, until it is full or the plan's limit is
// reached. It also tallies the scanned segments, so that most need no survey.
func (p *pass) scanRanges(ctx context.Context, rules *compaction.Pass) (map[storage.RangeID]*rangeWork, error) {
	dirty := min(p.plan.dirtyBytes, p.plan.scanLimit())
	p.totalBytes.Store(dirty + 2*(p.plan.cleanBytes+dirty))
	valued, err := p.findValued(ctx)
	if err != nil {
		return nil, err
	}
	work, byRules := map[storage.RangeID]*rangeWork{}, map[*compaction.RangePass]*rangeWork{}
	for _, r := range p.plan.ranges {
		w := &rangeWork{rangePlan: r, rules: rules.AddRange(r.branch, r.FirstDirty(), r.purge)}
		w.expiring = p.plan.topic.Compaction.ListExpiringMarkers(r.ID)
		byRules[w.rules] = w
		w.rules.SpareMarkers(p.plan.listSparedMarkers(r))
		if p.plan.mayHaveMovedKeys(r) {
			// The key can have an older value in another partition, which a lookup would return
			// once the tombstone is gone. If findValued could not collect the keys, all tombstones
			// stay.
			w.rules.KeepTombstonesOf(valued)
			if !p.plan.policy.TombstoneRetention.On || (r.purge > 0 && valued == nil) {
				w.rules.KeepTombstones()
			}
		}
		work[r.ID] = w
		if !p.plan.compacts || rules.Full() {
			continue
		}
		err := p.eachSegment(ctx, r.Range, r.FirstDirty(), r.scanEnd, nil, func(seg object) error {
			return p.scanSegment(ctx, rules, w, seg)
		})
		if err != nil && !errors.Is(err, errScanEnded) {
			return nil, err
		}
		w.rules.SkipTo(r.scanEnd)
	}
	// scanSegment has counted each record with a key as removed. Add back those that are still the
	// newest of their key.
	for kept := range rules.Survivors {
		p.yield(ctx)
		if t := byRules[kept.Range].findTally(kept.Offset); t != nil {
			t.removed, t.keptBytes = t.removed-1, t.keptBytes+kept.Bytes
			if kept.MayPurge {
				t.tombstones = max(t.tombstones, kept.Offset+1)
			}
		}
	}
	return work, nil
}

// findValued returns the keys that have a clean value, if tombstones of moved keys are due and all
// clean segments are readable. All values from before those tombstones are clean: see
// delayMovedPurges.
func (p *pass) findValued(ctx context.Context) (valued *compaction.Valued, _ error) {
	offsets, isDue, isReadable := uint64(0), false, true
	for _, r := range p.plan.ranges {
		offsets += uint64(r.FirstDirty() - r.Start)
		isDue = isDue || (r.purge > 0 && p.plan.mayHaveMovedKeys(r))
		isReadable = isReadable && r.FirstDirty() <= max(r.Start, r.horizon)
	}
	if !isDue || !isReadable || !p.plan.policy.TombstoneRetention.On {
		return valued, nil
	}
	defer p.doneBytes.Store(0) // it also limits the scan
	valued = compaction.NewValued(offsets, p.number)
	for _, r := range p.plan.ranges {
		err := p.eachSegment(ctx, r.Range, r.Start, r.FirstDirty(), nil, func(seg object) error {
			return p.readRecords(ctx, seg, func(_ *batch.Header, rec *batch.Record) error {
				if rec.Key != nil && !rec.Tombstone {
					valued.Add(rec.Key)
				}
				return nil
			})
		})
		if err != nil {
			return nil, err
		}
	}
	return valued, nil
}

// scanSegment starts the segment's tally with all keyed records as removed. It makes none if the
// key map alone does not tell which of them stay.
func (p *pass) scanSegment(ctx context.Context, rules *compaction.Pass, w *rangeWork, seg object) error {
	t := tally{base: seg.Base, end: seg.End.Next()}
	needsSurvey := seg.Base < max(w.FirstDirty(), w.purge) || len(p.plan.erasures) > 0 ||
		w.hasMarkerBetween(t.base, t.end)
	err := p.readRecords(ctx, seg, func(h *batch.Header, rec *batch.Record) error {
		t.noteAppend(p.decoder.AppendTime())
		needsSurvey = needsSurvey || h.IsShadow()
		if h.IsShadow() { // native consumers do not see it, so it must supersede nothing
			return nil
		}
		bytes := estimateKept(h, rec)
		w.rules.Scan(rec.Key, p.decoder.Offset(), bytes)
		if rules.Full() {
			return errScanEnded
		}
		if rec.Tombstone {
			w.rules.NoteTombstone(rec.Key, p.decoder.Offset())
		}
		if rec.Key == nil {
			t.keptBytes += bytes
		} else {
			t.removed++
		}
		return nil
	})
	if err != nil {
		return err
	}
	if !needsSurvey && !p.plan.removesMarkers {
		w.tallies = append(w.tallies, t)
	}
	if p.doneBytes.Load() < p.plan.scanLimit() {
		return nil
	}
	w.rules.SkipTo(t.end)
	rules.StopScanning()
	return errScanEnded
}

// needsSurvey reports whether a segment must be read to see what it loses.
func (w *rangeWork) needsSurvey(seg *metadata.Segment) bool { return w.findTally(seg.Base) == nil }

// survey returns what the pass keeps of a segment.
func (p *pass) survey(ctx context.Context, w *rangeWork, seg object) (t tally, err error) {
	if !w.needsSurvey(seg.Segment) {
		p.doneBytes.Add(seg.DataBytes)
		return *w.findTally(seg.Base), nil
	}
	err = p.readRecords(ctx, seg, func(h *batch.Header, rec *batch.Record) error {
		t.noteAppend(p.decoder.AppendTime())
		at := p.decoder.Offset()
		if verdict := w.rules.Classify(h, rec, at); verdict != compaction.Keep {
			t.removed++
			t.purged = t.purged || (verdict == compaction.Purged && !h.IsShadow())
			t.removedMarkers = t.removedMarkers || verdict == compaction.Expired
			if verdict == compaction.Superseded && rec.Tombstone {
				t.superseded = joinGaps(t.superseded, p.findGap(w, at))
			}
			if verdict == compaction.Erased && !rec.Tombstone {
				t.erased.Add(w.rules.FindRequest(rec.Key, at), 1)
			}
			return nil
		}
		t.keptBytes += estimateKept(h, rec)
		if w.rules.MayPurge(h, rec) && at < w.rules.Scanned() {
			t.tombstones = at + 1
		}
		return nil
	})
	return t, err
}

// keptOverhead is about what a sparse batch adds to a record, before compression.
const keptOverhead = 40

// estimateKept returns the size of a record in a compacted segment.
func estimateKept(h *batch.Header, rec *batch.Record) float64 {
	return float64(rec.Bytes()+keptOverhead) * float64(h.PayloadBytes) / float64(h.PlainBytes)
}
