package fetch

import (
	"cmp"
	"fmt"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// reportRestoreGaps reports a gap of unknown size for each position past the restored data, and
// moves it to where the topic continues.
func (b *pageBuilder) reportRestoreGaps(t *metadata.Topic, f *frontier.Frontier) error {
	for i := 0; i < len(f.Positions); i++ {
		p := f.Positions[i]
		r := t.Range(p.Range)
		if r != nil && (!r.Restored || storage.EndBefore(p.Offset) <= r.SealedEnd) {
			continue
		}
		if r == nil && f.IsNarrow() {
			// The restored ranges may be pinned, so that the key can be in any of them. If they are
			// not, Resolve drops the other positions again.
			p.Slice = storage.Slice{}
		}
		if slices.ContainsFunc(t.Owners(), func(o *metadata.Range) bool {
			return o.State == metadata.RangeSealing && o.Slice.Overlaps(p.Slice)
		}) {
			text := fmt.Sprintf("range %s is being sealed after a cluster recovery or a promotion", p.Range)
			return &rpc.Error{Reason: v1.Reason_RANGE_BLOCKED, Text: text, Retry: pollInterval / 10}
		}
		if b.opts.FailOnGap {
			return rpc.Fail(v1.Reason_DATA_LOST, map[string]string{"range": p.Range.String()},
				"data of range %s at offset %d was lost before the topic was restored", p.Range, p.Offset)
		}
		b.result.Gaps = append(b.result.Gaps, &v1.Gap{Kind: v1.Gap_LOST, Range: p.Range.String()})
		if r != nil {
			f.Positions[i].Offset = r.SealedEnd.Next()
			continue
		}
		resumed := resumePositions(t, p)
		f.Positions = slices.Replace(f.Positions, i, i+1, resumed...)
		i += len(resumed) - 1
	}
	f.Join()
	return nil
}

// resumePositions returns the ends of the restored ranges that overlap p, whose own range was not
// restored.
func resumePositions(t *metadata.Topic, p frontier.Position) (out []frontier.Position) {
	lost, _ := metadata.Lineage{Topic: t}.Range(p.Range)
	for _, id := range lost.Cut {
		r := t.Range(id)
		at := frontier.Position{Range: id, Slice: r.Slice, Offset: r.SealedEnd.Next()}
		if r.Slice.Covers(p.Slice) {
			at.Slice = p.Slice
		}
		if r.Slice.Overlaps(p.Slice) {
			out = append(out, at)
		}
	}
	slices.SortFunc(out, func(a, b frontier.Position) int { return cmp.Compare(a.Slice.First(), b.Slice.First()) })
	return out
}
