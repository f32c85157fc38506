package fetch

import (
	"context"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/filter"
)

// checkMoved keeps a value from passing for its key's last one, if the key can have moved to a
// partition that has deleted later records (INV-F5). A lookup, which asks for one record, then
// fails, unless the value is due to expire anyway. A longer page gets the value with a gap.
func (p *lastPage) checkMoved(
	ctx context.Context, walk *backwardReader, in *metadata.Range, m *filter.Match,
) (isHidden bool, _ error) {
	isByKey := walk.key != nil || (p.filter != nil && p.filter.DecodedKey != nil)
	if !isByKey || len(p.records) > 0 || m.Record.Tombstone {
		return false, nil
	}
	for _, r := range walk.topic.ListLaterHomes(in, m.Record.Key, m.AppendTime) {
		until, err := walk.boundDeleted(ctx, r)
		switch {
		case err != nil:
			return false, err
		case until <= m.AppendTime:
			continue
		case p.count > 1:
			walk.gaps = append(walk.gaps, &v1.Gap{Kind: v1.Gap_TRIMMED, Range: r.ID.String()})
			return false, nil
		case walk.isDue(m.AppendTime):
			return true, nil
		}
		return false, rpc.Fail(v1.Reason_DATA_TRIMMED, map[string]string{"topic": walk.topic.Name},
			"the key has a value from before the partitions or the partitioner of topic %s changed, but another "+
				"partition has deleted later records, which may have replaced it: read the key's history "+
				"(`malachi get --history`), or write the key again", walk.topic.Name)
	}
	return false, nil
}

// isDue reports whether a record is older than the topic's retention.
func (b *backwardReader) isDue(appended storage.Time) bool {
	if b.s.deps.MaxAge == nil {
		return false
	}
	age, limited := b.s.deps.MaxAge(b.topic)
	return limited && appended.Add(storage.Time(age)) <= storage.Time(b.s.deps.Now().UnixNano())
}

// boundDeleted returns a time after which no expired or trimmed record of a range was appended.
func (b *backwardReader) boundDeleted(ctx context.Context, r *metadata.Range) (storage.Time, error) {
	if r.FirstVisible() == r.Start {
		return r.BoundExpired(), nil
	}
	hidden := &rangeTail{r: r, offset: r.FirstVisible()} // its records are still stored
	seg, err := b.findSegment(ctx, hidden)
	if err != nil {
		return 0, err
	}
	if seg.Loss() != nil {
		return seg.SealTime, nil
	}
	got, err := b.read(ctx, hidden, seg, hidden.offset-1, 1)
	if err != nil {
		return 0, err
	}
	return got[0].Header.AppendTime, nil
}
