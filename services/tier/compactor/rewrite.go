package compactor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"slices"
	"time"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
)

const (
	// retentionShares limits a compacted segment to this fraction of the topic's retention, because
	// it expires as a whole, with its newest record.
	retentionShares = 8
	// erasureWindow does the same for a topic that is not compacted, whose history may be trimmed.
	erasureWindow = storage.Time(24 * time.Hour)
	// maxRunSegments bounds the work that is lost if a pass stops.
	maxRunSegments = 4096
	// maxEntries leaves a topic room for new segments, because compacted ones are never folded.
	maxEntries = metadata.MaxSegments * 9 / 10
)

// run is a sequence of adjacent segments that can become one compacted segment.
type run struct {
	segments       []*metadata.Segment
	keptBytes      float64 // an estimate
	removed        int64
	purged         bool
	removedMarkers bool
	erased         compaction.Removals
	superseded     compaction.Mark
	// changed is the number of segments up to the last one that loses a record or is outdated.
	changed int
	// See tally.
	firstAppend, lastAppend storage.Time
}

func (r *run) add(next *run) {
	if next.changed > 0 {
		r.changed = len(r.segments) + next.changed
	}
	r.firstAppend, r.lastAppend = cmp.Or(r.firstAppend, next.firstAppend), cmp.Or(next.lastAppend, r.lastAppend)
	r.segments = append(r.segments, next.segments...)
	r.keptBytes, r.removed, r.purged = r.keptBytes+next.keptBytes, r.removed+next.removed, r.purged || next.purged
	r.removedMarkers = r.removedMarkers || next.removedMarkers
	r.superseded = joinGaps(r.superseded, next.superseded)
	for request, values := range next.erased {
		r.erased.Add(request, values)
	}
}

// rewriteRange rewrites a range from its oldest segment on. If retention overtakes it, it continues
// at the new start.
func (p *pass) rewriteRange(ctx context.Context, w *rangeWork) error {
	for {
		err := p.rewriteRest(ctx, w)
		if err == nil {
			return nil
		}
		t, stopped := p.confirmCurrent(ctx)
		if stopped != nil || t.Range(w.ID).Start <= w.at {
			return cmp.Or(stopped, err)
		}
		w.at = t.Range(w.ID).Start
	}
}

// rewriteRest joins the remaining segments into runs, and replaces those that lose records.
func (p *pass) rewriteRest(ctx context.Context, w *rangeWork) error {
	var open run
	err := p.eachSegment(ctx, w.Range, w.at, w.end, w.needsSurvey, func(seg object) error {
		t, err := p.survey(ctx, w, seg)
		if err != nil {
			return err
		}
		w.tombstones = max(w.tombstones, t.tombstones)
		next := run{
			segments: []*metadata.Segment{seg.Segment}, keptBytes: t.keptBytes, removed: t.removed, purged: t.purged,
			firstAppend: t.firstAppend, lastAppend: t.lastAppend, removedMarkers: t.removedMarkers, erased: t.erased,
			superseded: t.superseded,
		}
		if t.removed > 0 || seg.Outdated() {
			next.changed = 1
		}
		if len(open.segments) > 0 && !p.canJoin(w, &open, &next) {
			err = p.replace(ctx, w, &open)
			open = run{}
		}
		open.add(&next)
		return err
	})
	if err != nil || len(open.segments) == 0 {
		return err
	}
	return p.replace(ctx, w, &open)
}

// canJoin reports whether the run b may be added to a.
func (p *pass) canJoin(w *rangeWork, a, b *run) bool {
	// Append times fall after a clock was corrected. A seek needs them in order within a segment.
	if b.firstAppend != 0 && b.firstAppend < a.lastAppend {
		return false
	}
	last, next, policy := a.segments[len(a.segments)-1], b.segments[0], p.plan.policy
	// A compacted segment expires as a whole, so it must be small and short compared with the
	// retention. A run that keeps no records cannot delay the expiry of any.
	maxBytes := p.cfg.SegmentBytes
	if policy.RetentionBytes.On {
		maxBytes = min(maxBytes, policy.RetentionBytes.Value/retentionShares)
	}
	window := max(1, storage.Time(policy.RetentionAge.Value/retentionShares))
	if policy.RetentionAge.On && a.keptBytes > 0 && last.SealTime/window != next.SealTime/window {
		return false
	}
	// Only the last segment of a run may have a lost tail: see metadata.ReplaceSegments.
	isContiguous := last.LostTail() == 0 && last.End.Next() == next.Base
	hasRoom := len(a.segments) < maxRunSegments && (a.keptBytes == 0 || a.keptBytes+b.keptBytes <= float64(maxBytes))
	// Without compaction, as in an erasure, a run grows only once it has a segment to rewrite.
	extendsErasure := a.changed > 0 && last.SealTime/erasureWindow == next.SealTime/erasureWindow
	return isContiguous && hasRoom && (w.compacts || extendsErasure)
}

// replace writes a run as a compacted segment and records it, unless nothing would change.
func (p *pass) replace(ctx context.Context, w *rangeWork, r *run) error {
	end := r.segments[len(r.segments)-1].End.Next()
	from := r.segments[:r.changed] // an erasure copies other segments only to keep the entries few
	if w.compacts && r.changed > 0 {
		from = r.segments
	}
	for _, seg := range r.segments[len(from):] {
		p.doneBytes.Add(seg.DataBytes)
	}
	if len(from) == 0 {
		w.at = end
		return nil
	}
	if err := p.checkShared(ctx, from); err != nil {
		return err
	}
	b, err := p.deps.Buckets.Get(ctx, p.plan.policy.Bucket)
	if err != nil {
		return err
	}
	entry, err := p.writeObject(ctx, b, w, from)
	if err != nil {
		return err
	}
	// A bucket can accept objects that it cannot return, for example in an archive storage class.
	if err := b.Cold.Check(ctx, p.deps.Buckets.Object(entry)); err != nil {
		return err
	}
	// Until this step is recorded, the old segments stay valid. After a crash, the next pass makes
	// the new object obsolete, and the sweep deletes it.
	step := metadata.ReplaceSegments{
		Entry: entry, Purged: r.purged, RemovedMarkers: r.removedMarkers, MarkerSet: p.plan.markerSet, Erased: r.erased,
		Superseded: r.superseded,
	}
	if err = p.record(ctx, b, step); errors.Is(err, storage.ErrConflict) {
		err = p.record(ctx, b, step) // the segments may have been folded in between
	}
	if err == nil {
		w.at = end
		p.Counters.RemovedRecords.Add(r.removed)
	}
	return err
}

// checkShared asks each broker whose replicas are about to be dropped whether it sees the bucket's
// objects, as an eviction does. The bucket could be a directory that is not shared.
func (p *pass) checkShared(ctx context.Context, segments []*metadata.Segment) error {
	for _, seg := range segments {
		for _, b := range seg.Replicas {
			if b == p.topics.Self || p.topics.IsDown(b) || slices.Contains(p.sharing, b) {
				continue
			}
			seen, err := p.deps.SeeObject(ctx, b, seg.ID, seg.Object.Attempt, false)
			if err != nil {
				return fmt.Errorf("ask broker %s for the object of segment %s: %w", b, seg.ID, err)
			}
			if !seen {
				return fmt.Errorf("broker %s does not see the object of segment %s: check that all brokers use "+
					"the same bucket: %w", b, seg.ID, storage.ErrUnavailable)
			}
			p.sharing = append(p.sharing, b)
		}
	}
	return nil
}

func (p *pass) record(ctx context.Context, b *buckets.Bucket, step metadata.ReplaceSegments) error {
	for _, at := range []storage.Offset{step.Entry.Base, step.Entry.End.Next()} {
		t, err := p.confirmCurrent(ctx)
		if err != nil {
			return err
		}
		if t.Segments() >= maxEntries && t.Range(step.Entry.ID.Range).CompactedAt(step.Entry.ID.Seq) == nil {
			return fmt.Errorf("the topic has %d metadata entries, too many to add a compacted segment: "+
				"trim it or shorten its retention: %w", t.Segments(), storage.ErrTooLarge)
		}
		if err := p.deps.Fold.SplitAt(ctx, t, step.Entry.ID.Range, at); err != nil {
			return err
		}
	}
	if now, err := p.deps.Buckets.Get(ctx, p.plan.policy.Bucket); now != b { // a move may have missed the object
		return cmp.Or(err, errStopped)
	}
	return p.propose(ctx, p.plan.topic, step)
}

// writeObject stores what the pass keeps of some segments, and returns its entry.
func (p *pass) writeObject(
	ctx context.Context, b *buckets.Bucket, w *rangeWork, from []*metadata.Segment,
) (*metadata.Segment, error) {
	first, last := from[0], from[len(from)-1]
	key := tiering.Name{Segment: first.ID, Base: first.Base, Attempt: p.number}.Key(p.deps.Buckets.Cluster)
	header := p.deps.Buckets.HeaderOf(first)
	header.IndexesTimes = true
	var tally *segment.Summary
	options := objectstore.PutOptions{IfAbsent: true, StorageClass: p.plan.policy.StorageClass}
	size, err := objectstore.Stream(ctx, b, key, options, func(out io.Writer) error {
		writer, err := compaction.NewWriter(out, header, w.rules)
		reads := objectstore.NewPipeline(ctx)
		defer reads.Stop()
		for i := 0; err == nil && i < len(from); i++ {
			err = p.prefetch(reads, from[i], func(seg object) error {
				return p.readBatches(ctx, seg, func(h *batch.Header, raw []byte) error {
					return writer.Add(h, raw, func() { p.yield(ctx) })
				})
			})
		}
		if err == nil {
			err = reads.Wait()
		}
		if err == nil {
			tally, err = writer.Close()
		}
		return err
	})
	if err != nil {
		return nil, err
	}
	p.Counters.WrittenBytes.Add(size)
	entry := metadata.Segment{
		ID: first.ID, State: metadata.SegmentSealed, Base: first.Base, End: last.End, DataBytes: uint64(tally.Pos),
		Digest: tally.Digest, SealReason: last.SealReason, Quorum: last.Quorum,
		ReplicationFactor: last.ReplicationFactor, Attempt: p.number,
		Object: &metadata.Object{
			Attempt: p.number, Bytes: uint64(size), Time: p.topics.Now(), Location: &metadata.Location{Bucket: b.URL},
		},
	}
	details := metadata.Details{Compacted: &compaction.Segment{Pass: p.number, Records: tally.DataRecords}}
	if replaced := countRetained(p.plan.topic, slices.Values(from)); replaced < uint64(size) {
		details.Compacted.ReplacedBytes = replaced
	}
	if lost := last.Loss(); last.LostTail() > 0 {
		details.Loss = &metadata.Loss{
			From:      lost.From,
			DataBytes: entry.DataBytes,
			Digest:    entry.Digest,
			Time:      lost.Time,
		}
		entry.Object.Time = max(entry.Object.Time, lost.Time+1) // or it would count as outdated
	}
	return entry.With(details), nil
}

// countRetained returns what some of a topic's entries count towards its size limit.
func countRetained(t *metadata.Topic, entries iter.Seq[*metadata.Segment]) (n uint64) {
	for seg := range entries {
		if s := topics.Segment(t, seg, 0); !s.Deleted && !s.Abandoned {
			n += s.Bytes
		}
	}
	return n
}
