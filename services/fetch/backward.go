package fetch

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"slices"
	"sync"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/filter"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/sizes"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

const (
	// maxHeldBytes bounds the batches that are kept for later. Beyond it, only their headers are.
	maxHeldBytes = 16 << 20
	// maxTailLoads is how many ranges a broker reads concurrently, besides one for each call.
	maxTailLoads = 32
	// applyPollInterval is the wait for a committed batch that is not readable yet.
	applyPollInterval = 2 * time.Millisecond
)

// windowBytes is the target size of a read of several batches.
var windowBytes = sizes.Get("fetch.window-bytes", 256<<10)

// backwardReader moves a frontier from the end of a topic towards its start, newest batch first. It
// enters a range only after all of that range's children are exhausted, so every step is a valid
// cursor and keys stay in order whatever the brokers' clocks say.
type backwardReader struct {
	s          *Service
	topic      *metadata.Topic
	replicas   Replicas
	mayMatchIn func(storage.Slice) bool   // other ranges count as exhausted
	key        []byte                     // of the filter, or nil
	cursorKey  *storage.Position          // Frontier.Key of the cursors
	skips      func(*metadata.Range) bool // if not nil, these ranges count as exhausted too
	tails      []*rangeTail
	settled    int // how many tails were exhausted when enterParents last found nothing to do

	mu        sync.Mutex // guards these while tails are loaded
	heldBytes int
	readBytes int
	gaps      []*v1.Gap
}

// rangeTail is a position in one range, and the batches that directly precede it.
type rangeTail struct {
	r       *metadata.Range
	offset  storage.Offset
	batches []reader.Batch // oldest first; Data is nil if it was not kept
	// found holds the matches of the last batch that are not on the page yet. Those of a sparse
	// batch differ in append time, so they alternate with the records of other ranges.
	found filter.Suffix
	// matchTime, if not 0, is the append time of the next match, which was not kept in found.
	matchTime storage.Time
	// What has been read so far predicts the size of the next read.
	readRecords, readBytes int
}

func (t *rangeTail) exhausted() bool { return t.offset <= t.r.FirstVisible() }

func (t *rangeTail) last() *reader.Batch { return &t.batches[len(t.batches)-1] }

// nextTime bounds the append time of the next record of a loaded tail.
func (t *rangeTail) nextTime() storage.Time {
	if m := t.found.Last(); m != nil {
		return m.AppendTime
	}
	return cmp.Or(t.matchTime, t.last().Header.AppendTime)
}

// latestTime bounds the append times before the offset, from the metadata alone.
func (t *rangeTail) latestTime() storage.Time {
	if seg := t.r.SegmentAt(t.offset - 1); seg != nil && seg.State != metadata.SegmentOpen {
		return seg.SealTime
	}
	return math.MaxInt64
}

// newBackwardReader starts at end, whose positions must each cover a whole range of t.
func newBackwardReader(s *Service, t *metadata.Topic, end frontier.Frontier, page *lastPage) *backwardReader {
	b := &backwardReader{
		s:          s,
		topic:      t,
		replicas:   s.acrossRolls(s.chooseReplicas(page.ticket)),
		mayMatchIn: page.scanner.MayMatchIn,
		cursorKey:  end.Key,
	}
	if page.filter.HasKey() {
		b.key = page.filter.Key
	}
	for _, p := range end.Positions {
		tail := b.newTail(t.Range(p.Range), p.Offset)
		if tail.r.Restored { // the cursor may be past what was restored
			tail.offset = min(tail.offset, tail.r.SealedEnd.Next())
		}
		b.tails = append(b.tails, tail)
	}
	return b
}

func (b *backwardReader) newTail(r *metadata.Range, offset storage.Offset) *rangeTail {
	if !b.mayMatchIn(r.KeySlice()) || (b.skips != nil && b.skips(r)) {
		offset = r.FirstVisible()
	}
	return &rangeTail{r: r, offset: offset}
}

func (b *backwardReader) frontier() frontier.Frontier {
	f := frontier.Frontier{Topic: b.topic.UID, Since: b.topic.Compaction.Finished, Key: b.cursorKey}
	for _, t := range b.tails {
		f.Positions = append(f.Positions, frontier.Position{Range: t.r.ID, Slice: t.r.Slice, Offset: t.offset})
	}
	f.Sort()
	return f
}

// findNewest returns the tail whose last batch was appended last, or nil at the start of the topic.
// wanted is how many more records the caller needs.
func (b *backwardReader) findNewest(ctx context.Context, wanted int) (*rangeTail, error) {
	for {
		var newest *rangeTail
		var unloaded []*rangeTail
		exhausted := 0
		for _, t := range b.tails {
			switch {
			case t.exhausted() && b.hidesParents(t.r):
				// The key's history ends here: see hidesParents.
				return nil, nil
			case t.exhausted():
				exhausted++
			case len(t.batches) == 0 || !t.last().Header.HasData():
				unloaded = append(unloaded, t)
			case newest == nil || t.nextTime() >= newest.nextTime():
				newest = t
			}
		}
		// A parent can only become readable when another tail has been exhausted.
		if exhausted != b.settled && b.enterParents() {
			b.settled = 0
			continue
		}
		b.settled = exhausted
		// A tail need not be loaded yet if its segment was sealed before the newest known record
		// was appended. Any other could have a newer record, so it is loaded before the choice is
		// made.
		if newest != nil {
			unloaded = slices.DeleteFunc(unloaded, func(t *rangeTail) bool {
				return t.latestTime() < newest.nextTime()
			})
		}
		if len(unloaded) == 0 {
			return newest, nil
		}
		if err := b.loadNewestTails(ctx, unloaded, wanted); err != nil {
			return nil, err
		}
	}
}

// loadNewestTails loads one of the tails, and concurrently as many more as there are free slots.
// Each may need a request to the bucket.
func (b *backwardReader) loadNewestTails(ctx context.Context, tails []*rangeTail, wanted int) error {
	slices.SortStableFunc(tails, func(x, y *rangeTail) int { return cmp.Compare(y.latestTime(), x.latestTime()) })
	if len(tails) == 1 {
		return b.loadDataBatch(ctx, tails[0], wanted)
	}
	loads, ctx := each.WithContext(ctx)
	load := func(t *rangeTail) error { return b.loadDataBatch(ctx, t, wanted) }
	loads.Go(func() error { return load(tails[0]) })
	for _, t := range tails[1:min(len(tails), 1+maxTailLoads)] {
		select {
		case b.s.loadSlots <- struct{}{}:
			loads.Go(func() error {
				defer func() { <-b.s.loadSlots }()
				return load(t)
			})
		default:
		}
	}
	return loads.Wait()
}

// hidesParents reports whether a read by key must not continue before a range. Ranges are trimmed
// one at a time, so a parent could bring back an older value. The parents of one of several
// partitions also hold the keys of the others, so there the read continues: see checkMoved.
func (b *backwardReader) hidesParents(r *metadata.Range) bool {
	return b.key != nil && max(r.Start, r.Trimmed) > 0 && b.mayMatchIn(r.KeySlice()) && r.KeySlice() == r.Slice
}

// visits reports whether the walk ever has a tail in a range. A key cursor has no position in the
// ranges of other keys.
func (b *backwardReader) visits(id storage.RangeID) bool {
	if b.cursorKey == nil {
		return true
	}
	r := b.topic.Range(id)
	return r == nil || b.mayMatchIn(r.KeySlice())
}

// enterParents replaces exhausted ranges with the ends of their parents, and reports whether it
// replaced any.
func (b *backwardReader) enterParents() (moved bool) {
	exhausted := map[storage.RangeID]bool{}
	for _, t := range b.tails {
		if t.exhausted() {
			exhausted[t.r.ID] = true
		}
	}
	pending := func(id storage.RangeID) bool { return !exhausted[id] && b.visits(id) }
	var entered []*rangeTail
	replaced := map[storage.RangeID]bool{}
	for _, t := range b.tails {
		if !t.exhausted() || replaced[t.r.ID] || slices.ContainsFunc(t.r.Parents, func(p metadata.Parent) bool {
			parent := b.topic.Range(p.Range)
			return parent == nil || slices.ContainsFunc(parent.Children, pending)
		}) {
			continue
		}
		for _, p := range t.r.Parents {
			if !b.visits(p.Range) {
				continue
			}
			parent := b.topic.Range(p.Range)
			entered = append(entered, b.newTail(parent, parent.SealedEnd.Next()))
			for _, child := range parent.Children {
				replaced[child] = true
			}
		}
	}
	b.tails = append(slices.DeleteFunc(b.tails, func(t *rangeTail) bool { return replaced[t.r.ID] }), entered...)
	return len(entered) > 0
}

// moveTo moves a tail back to an offset, and forgets the batches from there on.
func (b *backwardReader) moveTo(t *rangeTail, offset storage.Offset) {
	b.mu.Lock()
	defer b.mu.Unlock()
	t.offset, t.matchTime = offset, 0
	for len(t.batches) > 0 && t.last().Header.Base >= offset {
		b.heldBytes -= len(t.last().Data)
		t.batches = slices.Delete(t.batches, len(t.batches)-1, len(t.batches))
	}
}

// skipLost moves a tail back over lost records, and reports them.
func (b *backwardReader) skipLost(t *rangeTail, from storage.Offset, countKnown bool) {
	from = max(from, t.r.FirstVisible())
	gap := &v1.Gap{Kind: v1.Gap_LOST, Range: t.r.ID.String()}
	if countKnown {
		gap.Offsets = new(uint64(t.offset - from))
	}
	b.mu.Lock()
	b.gaps = append(b.gaps, gap)
	b.mu.Unlock()
	b.moveTo(t, from)
}

// loadDataBatch moves a tail back until its last batch has records, or it is exhausted.
func (b *backwardReader) loadDataBatch(ctx context.Context, t *rangeTail, wanted int) error {
	skipped := 0 // shadow tombstones come in long runs
	for !t.exhausted() {
		if len(t.batches) == 0 {
			if err := b.loadWindow(ctx, t, max(wanted, skipped)); err != nil {
				return err
			}
			continue
		}
		h := t.last().Header
		if h.HasData() {
			return nil
		} else if h.Kind == batch.KindLost {
			b.skipLost(t, h.Base, true)
		} else {
			b.moveTo(t, h.Base)
			skipped++
		}
	}
	return nil
}

// loadWindow reads batches that end at a tail's offset, or skips lost records there. Segments can
// only be read forwards, so it guesses where to start: first at the last batch, and then twice as
// far back as it has come.
func (b *backwardReader) loadWindow(ctx context.Context, t *rangeTail, wanted int) error {
	b.skipByIndex(ctx, t)
	if t.exhausted() {
		return nil
	}
	seg, err := b.findSegment(ctx, t)
	if err != nil {
		return err
	}
	from, maxBytes := t.offset-1, 1
	if loss := seg.Loss(); loss != nil { // one batch at a time, because a replica may predate the loss
		if from >= loss.From {
			b.skipLost(t, loss.From, seg.LossKnown())
			return nil
		}
		if place, ok := loss.At(from); ok {
			b.skipLost(t, place.Base, true)
			return nil
		}
	} else if t.readRecords > 0 {
		recordBytes := t.readBytes/t.readRecords + 1
		window := min(windowBytes, maxHeldBytes/2/(len(b.tails)-b.settled))
		records := min(wanted, 2*t.readRecords, window/recordBytes, int(t.offset-seg.Base))
		if records > 1 {
			from, maxBytes = t.offset-storage.Offset(records), 2*records*recordBytes
		}
	}
	got, err := b.read(ctx, t, seg, from, maxBytes)
	if err == nil && got[len(got)-1].Header.End().Next() < t.offset { // the guess was too far back
		t.readRecords, t.readBytes = 0, 0 // or the next guesses would be too
		got, err = b.read(ctx, t, seg, t.offset-1, 1)
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, e := range got {
		if e.Header.Base >= t.offset {
			break
		}
		t.readRecords += int(e.Header.Stored())
		t.readBytes += len(e.Data)
		b.readBytes += len(e.Data)
		if b.heldBytes+len(e.Data) > maxHeldBytes {
			e.Data = nil
		} else if len(got) > 1 {
			e.Data = slices.Clone(e.Data) // so that the buffer of the whole read is not retained
		}
		b.heldBytes += len(e.Data)
		t.batches = append(t.batches, e)
	}
	return err
}

// readLastBatch returns the batch that precedes a tail's offset.
func (b *backwardReader) readLastBatch(ctx context.Context, t *rangeTail) ([]byte, error) {
	if data := t.last().Data; data != nil {
		return data, nil
	}
	seg, err := b.findSegment(ctx, t)
	if err != nil {
		return nil, err
	}
	got, err := b.read(ctx, t, seg, t.offset-1, 1)
	if err != nil {
		return nil, err
	}
	return got[0].Data, nil
}

// findSegment returns the segment that holds the record before a tail's offset.
func (b *backwardReader) findSegment(ctx context.Context, t *rangeTail) (*metadata.Segment, error) {
	seg, err := b.s.segmentAt(ctx, b.topic, t.r, t.offset-1)
	if err == nil && seg == nil {
		err = storage.ErrStaleRoute
	}
	return seg, b.s.asBlockedError(t.r, err)
}

// read returns at least one batch. It waits for one that is committed but not yet applied.
func (b *backwardReader) read(
	ctx context.Context, t *rangeTail, seg *metadata.Segment, from storage.Offset, maxBytes int,
) ([]reader.Batch, error) {
	for {
		got, limit, err := b.replicas.Read(ctx, seg, from, maxBytes, func(n int) []byte { return make([]byte, n) })
		if err == nil && !limit.Holds(from) {
			err = storage.ErrStaleRoute
		}
		if err == nil && len(got) == 0 {
			if err = pause.For(ctx, applyPollInterval); err == nil {
				continue
			}
		}
		if err != nil {
			err = fmt.Errorf("read topic %s: %w", b.topic.Name, b.s.confirmMissingObject(ctx, b.topic, seg, err))
			return nil, b.s.asBlockedError(t.r, err)
		}
		return got, nil
	}
}
