package controlplane

import (
	"context"
	"fmt"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// Segments opens and seals segments and changes their replica sets.
type Segments struct{ core *Core }

// OpenSegment records an open segment and returns it as recorded. The caller fills Nonce (NewNonce) and keeps it on retries; a zero
// Time is filled here. Errors: storage.ErrConflict (the tail is another one, or a segment is open; re-read the topic),
// storage.ErrTopicNotFound, storage.ErrInvalid, storage.ErrTooLarge, storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (c Segments) OpenSegment(ctx context.Context, cmd metadata.OpenSegment) (*metadata.Segment, error) {
	if cmd.Time == 0 {
		cmd.Time = c.core.now()
	}
	res, err := c.core.applyRangeCommand(ctx, cmd.TopicName, &cmd, cmd.Range)
	if err != nil {
		return nil, fmt.Errorf("open segment %s: %w", storage.SegmentID{Range: cmd.Range, Seq: cmd.Seq}, err)
	}
	return res.Segment, nil
}

// Sealed is what SealSegment found recorded.
type Sealed struct {
	Segment *metadata.Segment // with its end; nil only where an error other than storage.ErrConflict came back
	Next    *metadata.Segment // the segment opened by the same command; nil if none was asked for or it could not be opened
	Already bool              // an earlier copy of this very command had recorded it
}

// SealSegment records the end of a segment for ever. Only a pass may call it. The caller fills Nonce and keeps it on retries; zero
// Times are filled here. With storage.ErrConflict the Segment is what someone else recorded, and that is the end. Other errors as
// OpenSegment.
func (c Segments) SealSegment(ctx context.Context, cmd metadata.SealSegment) (Sealed, error) {
	if cmd.Time == 0 {
		cmd.Time = c.core.now()
	}
	if cmd.Next != nil && cmd.Next.Time == 0 {
		next := *cmd.Next
		next.Time = cmd.Time
		cmd.Next = &next
	}
	res, err := c.core.applyRangeCommand(ctx, cmd.TopicName, &cmd, cmd.Segment.Range)
	s := Sealed{Segment: res.Segment, Next: res.Next, Already: res.Already}
	if err != nil {
		return s, fmt.Errorf("seal segment %s: %w", cmd.Segment, err)
	}
	return s, nil
}

// UpdateReplicas makes one step of a change of who holds copies of a sealed segment, and returns the segment as recorded. With
// storage.ErrConflict (the replicas have changed, or the step does not fit: re-read) the segment is what is recorded. Other errors
// as OpenSegment.
func (c Segments) UpdateReplicas(ctx context.Context, cmd metadata.UpdateReplicas) (*metadata.Segment, error) {
	res, err := c.core.applyRangeCommand(ctx, cmd.TopicName, &cmd, cmd.Segment.Range)
	if err != nil {
		return res.Segment, fmt.Errorf("update replicas of segment %s: %w", cmd.Segment, err)
	}
	return res.Segment, nil
}

// ResolveSegment records that a sealed segment has lost everything from an offset on, by an operator's order. The caller fills Nonce
// and keeps it on retries; a zero Time is filled here. Errors as UpdateReplicas.
func (c Segments) ResolveSegment(ctx context.Context, cmd metadata.ResolveSegment) (*metadata.Segment, error) {
	if cmd.Time == 0 {
		cmd.Time = c.core.now()
	}
	res, err := c.core.applyRangeCommand(ctx, cmd.TopicName, &cmd, cmd.Segment.Range)
	if err != nil {
		return res.Segment, fmt.Errorf("resolve segment %s: %w", cmd.Segment, err)
	}
	return res.Segment, nil
}
