package controlplane

import (
	"context"
	"fmt"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// Segments opens and seals segments and changes their replica sets.
type Segments struct{ core *Core }

// OpenSegment records an open segment and returns it as recorded. The caller fills Nonce (NewNonce)
// and keeps it on retries; a zero Time is filled here. Errors: storage.ErrConflict (the tail is
// another one, or a segment is open; re-read the topic), storage.ErrTopicNotFound,
// storage.ErrInvalid, storage.ErrTooLarge, storage.ErrUnavailable, storage.ErrOutcomeUnknown.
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

// Sealed is the result of SealSegment.
type Sealed struct {
	Segment *metadata.Segment // nil only with an error other than storage.ErrConflict
	// The segment opened by the same command; nil if none was asked for or it could not be opened.
	Next    *metadata.Segment
	Already bool // an earlier attempt of this command had succeeded
}

// SealSegment permanently sets the end of a segment. Only the seal protocol may call it. The caller
// sets Nonce and reuses it on retries; zero times default to now. With storage.ErrConflict, the
// result holds the seal that won, unless its entry is folded or removed. Other errors as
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

// UpdateReplicas applies one change to the replica set of a sealed segment, and returns the
// segment. With storage.ErrConflict (the set has changed, or the change does not apply), it returns
// the current segment. Other errors as OpenSegment.
func (c Segments) UpdateReplicas(ctx context.Context, cmd metadata.UpdateReplicas) (*metadata.Segment, error) {
	res, err := c.core.applyRangeCommand(ctx, cmd.TopicName, &cmd, cmd.Segment.Range)
	if err != nil {
		return res.Segment, fmt.Errorf("update replicas of segment %s: %w", cmd.Segment, err)
	}
	return res.Segment, nil
}

// ResolveSegment records data loss in a sealed segment that an operator has accepted. The caller
// sets Nonce and reuses it on retries; a zero Time defaults to now. Errors as UpdateReplicas.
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
