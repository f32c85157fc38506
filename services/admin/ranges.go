package admin

import (
	"context"
	"errors"
	"fmt"
	"math/bits"
	"slices"
	"strconv"

	"golang.org/x/sync/errgroup"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
)

// SplitRange replaces a range by its halves.
func (s *Service) SplitRange(ctx context.Context, req *v1.SplitRangeRequest) (*v1.SplitRangeResponse, error) {
	ranges, err := s.replaceRanges(ctx, req.GetTopic(), req.GetRange())
	return &v1.SplitRangeResponse{Ranges: ranges}, err
}

// MergeRanges replaces two sibling ranges with their union.
func (s *Service) MergeRanges(ctx context.Context, req *v1.MergeRangesRequest) (*v1.MergeRangesResponse, error) {
	if len(req.GetRanges()) != 2 {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "%d ranges to merge: want two sibling ranges",
			len(req.GetRanges()))
	}
	ranges, err := s.replaceRanges(ctx, req.GetTopic(), req.GetRanges()...)
	if err != nil {
		return nil, err
	}
	return &v1.MergeRangesResponse{Range: ranges[0]}, nil
}

func (s *Service) replaceRanges(ctx context.Context, name string, named ...string) ([]*v1.Range, error) {
	t, err := s.readTopic(ctx, name)
	if err != nil {
		return nil, err
	}
	old := make([]*metadata.Range, len(named))
	for i, text := range named {
		if old[i] = findRange(t, text); old[i] == nil {
			return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
				"topic %s has no range %.120q: see malachi range list %s", t.Name, text, t.Name)
		}
	}
	slices.SortFunc(old, func(a, b *metadata.Range) int {
		return int(int64(a.Slice.First()>>32) - int64(b.Slice.First()>>32))
	})
	if len(old) == 2 {
		if _, halves := old[0].Slice.MergeWith(old[1].Slice); !halves {
			return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
				"ranges %d and %d are not siblings: their slices are %s and %s",
				old[0].ID.Seq, old[1].ID.Seq, old[0].Slice, old[1].Slice)
		}
	}
	ids := make([]storage.RangeID, len(old))
	for i, r := range old {
		ids[i] = r.ID
	}
	next, err := s.deps.Peers.Replace(ctx, ids...)
	if err != nil {
		return nil, fmt.Errorf("topic %s: %w", name, err)
	}
	uid := t.UID
	if t, err = s.readTopic(ctx, name); err == nil && t.UID != uid {
		err = fmt.Errorf("topic %s was deleted meanwhile: %w", name, storage.ErrTopicNotFound)
	}
	if err != nil {
		return nil, err
	}
	into := make([]*metadata.Range, 0, len(next))
	for _, id := range next {
		if r := t.Range(id); r != nil {
			into = append(into, r)
		}
	}
	return s.rangesOf(ctx, into), nil
}

// resizeConcurrency limits the concurrent splits or merges of a resize.
const resizeConcurrency = 4

// resizeTopic splits and merges until a topic has n equally wide ranges. It replans after each
// step, so it tolerates concurrent changes.
func (s *Service) resizeTopic(ctx context.Context, t *metadata.Topic, n int) (*v1.UpdateTopicResponse, error) {
	out, uid := &v1.UpdateTopicResponse{}, t.UID
	for {
		steps := planResizeStep(t.Owners(), uint8(bits.TrailingZeros(uint(n))))
		if len(steps) == 0 {
			out.Topic = topicToProto(t)
			return out, nil
		}
		failed := make([]error, len(steps))
		var group errgroup.Group
		group.SetLimit(resizeConcurrency)
		for i, ids := range steps {
			group.Go(func() error {
				_, failed[i] = s.deps.Peers.Replace(ctx, ids...)
				return failed[i]
			})
		}
		_ = group.Wait() // the errors are in failed
		next, err := s.readTopic(ctx, t.Name)
		if err == nil && next.UID != uid {
			err = fmt.Errorf("topic %s was deleted meanwhile: %w", t.Name, storage.ErrTopicNotFound)
		}
		if err != nil {
			return nil, err
		}
		for i, ids := range steps {
			switch {
			case failed[i] != nil:
				err = failed[i]
			case len(ids) == 1:
				out.Splits++
			default:
				out.Merges++
			}
		}
		if err != nil && next.MetaVersion == t.MetaVersion { // no progress
			advice := "; repeat the request to continue"
			if errors.Is(err, storage.ErrTooLarge) {
				advice = ""
			}
			return nil, fmt.Errorf("resize of topic %s stopped at %d ranges%s: %w",
				t.Name, len(t.Owners()), advice, err)
		}
		t = next
	}
}

// planResizeStep returns the pairs to merge, or if there are none, the ranges to split. Merging
// first keeps the range count at or below the larger of its old and new values.
func planResizeStep(owners []*metadata.Range, depth uint8) (steps [][]storage.RangeID) {
	for i, r := range owners {
		if i > 0 && r.Slice.Depth > depth {
			if _, halves := owners[i-1].Slice.MergeWith(r.Slice); halves {
				steps = append(steps, []storage.RangeID{owners[i-1].ID, r.ID})
			}
		}
	}
	if len(steps) > 0 {
		return steps
	}
	for _, r := range owners {
		if r.Slice.Depth < depth {
			steps = append(steps, []storage.RangeID{r.ID})
		}
	}
	return steps
}

// findRange looks up a range by id, or by sequence number in the newest timeline. It returns nil if
// there is none.
func findRange(t *metadata.Topic, text string) *metadata.Range {
	if id, err := storage.ParseRangeID(text); err == nil {
		return t.Range(id)
	}
	seq, err := strconv.ParseUint(text, 10, 32)
	if err != nil || len(t.Owners()) == 0 {
		return nil
	}
	return t.Range(storage.RangeID{Topic: t.UID, Timeline: t.Owners()[0].ID.Timeline, Seq: uint32(seq)})
}
