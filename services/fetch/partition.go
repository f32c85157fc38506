package fetch

import (
	"context"
	"errors"
	"math"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// A partition.Cursor cannot be converted to a frontier, in which a range's parents come before it
// even if they are in another partition. So each page reads one range, as a partial frontier.

// noEnd is the end of a read that follows its partition.
const noEnd = int64(storage.MaxOffset)

// ResolvePartition returns the current topic of a cursor. It fails with BEYOND_END if the offset is
// known to be past the end of its partition.
func (s *Service) ResolvePartition(ctx context.Context, name string, c partition.Cursor) (*metadata.Topic, error) {
	t, err := s.readPartitioned(ctx, name, c)
	if err != nil {
		return nil, err
	}
	return t, s.checkPartitionEnd(ctx, t, c)
}

// readPartitioned never uses the cache, because the cursor does not identify its topic.
func (s *Service) readPartitioned(ctx context.Context, name string, c partition.Cursor) (*metadata.Topic, error) {
	t, _, err := s.resolveStart(ctx, name, "", nil, keyScope{})
	switch {
	case err != nil:
		return nil, err
	case t.Partitions.Count == 0:
		return nil, rpc.Fail(v1.Reason_CONFLICT, nil, "topic %s is elastic, so it has no Kafka offsets: use a time "+
			"or a cursor, or convert it with `malachi topic update %[1]s --kafka-partitions 1`", t.Name)
	case int(c.Number) >= t.Partitions.Count:
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "topic %s has no partition %d: want 0 to %d",
			t.Name, c.Number, t.Partitions.Count-1)
	}
	return t, nil
}

func (s *Service) checkPartitionEnd(ctx context.Context, t *metadata.Topic, c partition.Cursor) error {
	head := t.Partition(c.Number).Head()
	if err := s.CheckOffsets(ctx, t, frontierIn(head, c.Offset)); errors.Is(err, storage.ErrBeyondEnd) {
		return explainBeyondEnd(err, head, c)
	}
	return nil
}

// explainBeyondEnd restates BEYOND_END in Kafka offsets, and returns other errors unchanged.
func explainBeyondEnd(err error, in *metadata.Range, c partition.Cursor) error {
	beyond, ok := errors.AsType[*frontier.BeyondEndError](err)
	if !ok {
		return err
	}
	end := partition.Cursor{Number: c.Number, Offset: in.Partition.OffsetOf(beyond.End.Next())}
	return rpc.Fail(v1.Reason_BEYOND_END, map[string]string{"nearest_cursor": end.String()},
		"%s is past the end of its partition, which is %s", c, end)
}

// frontierIn returns the partial frontier at a Kafka offset, or at the range's start if that is
// higher. An offset does not say when its consumer began, so missed tombstones are not reported.
func frontierIn(r *metadata.Range, offset int64) frontier.Frontier {
	at := storage.Offset(max(offset, r.Partition.Base) - r.Partition.Base)
	return frontier.Frontier{
		Topic: r.ID.Topic, Positions: []frontier.Position{{Range: r.ID, Slice: r.Slice, Offset: at}},
		Since: math.MaxUint32,
	}
}

// findRange returns the range in which a read continues. Unlike Partition.Locate, it stops at
// offsets that have expired or that a restore has lost, so that the read reports them.
func findRange(p metadata.Partition, offset int64) *metadata.Range {
	for i, r := range p[:len(p)-1] {
		end := r.Partition.OffsetOf(r.SealedEnd.Next())
		if max(offset, r.Partition.Base) < end || (r.Restored && end < offset && offset < p[i+1].Partition.Base) {
			return r
		}
	}
	return p.Head()
}

// parsePartitionEnd returns the offset of a partition at which a cursor of either form ends a read.
func parsePartitionEnd(t *metadata.Topic, number int32, text string) (int64, error) {
	switch c, ok := partition.ParseCursor(text); {
	case text == "":
		return noEnd, nil
	case ok && c.Number != number:
		return 0, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "the end %s is not in partition %d", c, number)
	case ok:
		return c.Offset, nil
	}
	f, err := parseCursor(t, text, keyScope{})
	if err != nil {
		return 0, badCursor(err)
	}
	return t.OffsetsAt(f)[number].Next, nil
}

// fetchPartition is Fetch for the cursor of a partition.
func (s *Service) fetchPartition(
	ctx context.Context, req *v1.FetchRequest, from partition.Cursor, r request,
) (*v1.FetchResponse, error) {
	t, err := s.readPartitioned(ctx, req.GetTopic(), from)
	if err != nil {
		return nil, err
	}
	end, err := parsePartitionEnd(t, from.Number, req.GetEnd())
	if err == nil && from.Offset > end { // no read would notice a wrong offset
		err = s.checkPartitionEnd(ctx, t, from)
	}
	if err != nil {
		return nil, err
	}
	p := t.Partition(from.Number)
	in := findRange(p, from.Offset)
	f := frontierIn(in, from.Offset)
	r.Part.ShadowEpoch = t.Partitions.Epoch
	if end != noEnd {
		r.Part.End = new(frontierIn(in, end))
	}
	if in != p.Head() {
		r.Wait = 0
	}
	page, err := s.fetchPage(ctx, admission.From(ctx), t, &f, r)
	if err != nil {
		return nil, explainBeyondEnd(err, in, from)
	}
	next, err := s.findNextOffset(in, f)
	if err != nil {
		return nil, err
	}
	if next > end { // the last batch crosses it
		next = max(end, from.Offset)
		page.Records = slices.DeleteFunc(page.Records, func(r *v1.FetchedRecord) bool { return r.GetOffset() >= end })
	}
	page.Cursor = partition.Cursor{Number: from.Number, Offset: next}.String()
	if page.AtTail != nil && (next >= end || in != p.Head()) {
		page.AtTail = new(next >= end)
	} else if page.AtTail != nil && end != noEnd { // the partition may not have reached it
		page.AtTail = new(s.IsAtEnd(ctx, t, f, nil))
	}
	return page, nil
}

// findNextOffset returns the Kafka offset that a page has reached in a range.
func (s *Service) findNextOffset(in *metadata.Range, f frontier.Frontier) (int64, error) {
	if i := slices.IndexFunc(f.Positions, func(p frontier.Position) bool { return p.Range == in.ID }); i >= 0 {
		return in.Partition.OffsetOf(f.Positions[i].Offset), nil
	}
	// f has entered the children. The range may have been sealed during the read.
	t, err := s.deps.Topics.CachedActiveTopic(in.ID.Topic)
	if err != nil {
		return 0, err
	}
	if sealed := t.Range(in.ID); sealed != nil && sealed.State == metadata.RangeSealed {
		return in.Partition.OffsetOf(sealed.SealedEnd.Next()), nil
	}
	return 0, metadata.ErrNotApplied
}
