package fetch

import (
	"context"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/filter"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// checkMoved keeps a value from passing for its key's last one, if the key can have moved to a
// partition that has deleted later records (INV-F5). A lookup, which asks for one record, then
// fails, unless the value is due to expire anyway. A longer page gets the value with a gap.
func (p *lastPage) checkMoved(
	ctx context.Context, walk *backwardReader, in *metadata.Range, m *filter.Match,
) (isHidden bool, _ error) {
	if !p.isByKey() || len(p.records) > 0 || m.Record.Tombstone {
		return false, nil
	}
	t := walk.topic
	follows := t.Partitions.IsFollowed()
	r, err := walk.findLaterDeletion(ctx, in, m, follows)
	if r != nil && !follows && in.Partition.Pinned {
		// Until compaction thins it, a batch is pinned unless XXHash has placed it.
		var h batch.Header
		if h, err = walk.readHeader(ctx, in, m.Offset); err == nil && h.Kind == batch.KindData && !h.Pinned {
			follows = true
			r, err = walk.findLaterDeletion(ctx, in, m, follows)
		}
	}
	switch {
	case err != nil || r == nil:
		return false, err
	case p.count > 1:
		// The caller gets the value, with a gap that says that a later record may be missing.
		walk.gaps = append(walk.gaps, &v1.Gap{Kind: v1.Gap_TRIMMED, Range: r.ID.String()})
		return false, nil
	case walk.isDue(m.AppendTime):
		// Retention is about to delete this value too, so the lookup can treat it as absent.
		return true, nil
	}
	advice := ""
	if !follows && t.Partitions.HasDefaultPartitioner() {
		advice = ". If the topic has only native writers, `malachi topic update " + t.Name +
			" --partitioner xxhash` limits this to the keys that have moved"
	}
	return false, rpc.Fail(v1.Reason_DATA_TRIMMED, map[string]string{"topic": t.Name},
		"the key has a value from before the partitions or the partitioner of topic %s changed, but another "+
			"partition has deleted later records, which may have replaced it: to accept the value, read it with "+
			"`malachi get --history`, and write it again without a condition%s", t.Name, advice)
}

// findLaterDeletion returns a range that can have deleted a later record of a key, or nil. See
// metadata.Topic.ListLaterHomes for follows.
func (b *backwardReader) findLaterDeletion(
	ctx context.Context, in *metadata.Range, m *filter.Match, follows bool,
) (*metadata.Range, error) {
	for _, r := range b.topic.ListLaterHomes(in, m.Record.Key, m.AppendTime, follows) {
		until := r.BoundExpired()
		if r.FirstVisible() > r.Start { // the trimmed records are still stored
			h, err := b.readHeader(ctx, r, r.FirstVisible()-1)
			if err != nil {
				return nil, err
			}
			until = h.AppendTime
		}
		if until > m.AppendTime {
			return r, nil
		}
	}
	return nil, nil
}

// isDue reports whether a record is older than the topic's retention.
func (b *backwardReader) isDue(appended storage.Time) bool {
	if b.s.deps.MaxAge == nil {
		return false
	}
	age, limited := b.s.deps.MaxAge(b.topic)
	return limited && appended.Add(storage.Time(age)) <= storage.Time(b.s.deps.Now().UnixNano())
}

// readHeader returns the header of the batch at an offset. For a lost batch, it has only the latest
// possible append time.
func (b *backwardReader) readHeader(ctx context.Context, r *metadata.Range, at storage.Offset) (batch.Header, error) {
	tail := &rangeTail{r: r, offset: at + 1}
	seg, err := b.findSegment(ctx, tail)
	if err != nil {
		return batch.Header{}, err
	}
	if seg.Loss() != nil {
		return batch.Header{AppendTime: seg.SealTime}, nil
	}
	got, err := b.read(ctx, tail, seg, at, 1)
	if err != nil {
		return batch.Header{}, err
	}
	return got[0].Header, nil
}
