package fetch

import (
	"context"
	"errors"
	"fmt"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
)

// A cursor may come from a broker whose metadata is newer than this one's. The
// cache is therefore enough to accept a cursor, and never enough to refuse one
// (INV-C15).

// resolveStart finds the topic and the position to read from.
func (s *Service) resolveStart(
	ctx context.Context, name, cursor string, start *v1.StartPosition, scope keyScope,
) (t *metadata.Topic, f frontier.Frontier, err error) {
	if t, ok := s.deps.Topics.CachedTopic(name); ok && cursor != "" {
		// Older metadata would serve values that the cursor is assumed not to have seen.
		if f, err = parseCursor(t, cursor, scope); err == nil && f.Since <= t.Compaction.Finished {
			return t, f, nil
		}
	}
	if err := metadata.ValidTopicName(name); err != nil {
		return nil, f, &rpc.Error{Reason: v1.Reason_INVALID_TOPIC_NAME, Cause: err}
	}
	// A start position needs the read too: the cache may hold a deleted topic of this name.
	if t, err = s.readTopic(ctx, name); err != nil {
		return nil, f, err
	}
	if cursor == "" {
		f, err = s.frontierAtStart(ctx, t, start, scope)
		return t, f, err
	}
	f, err = parseCursor(t, cursor, scope)
	f.Since = min(f.Since, t.Compaction.Finished) // a restore can undo passes
	return t, f, badCursor(err)
}

func parseCursor(t *metadata.Topic, token string, scope keyScope) (frontier.Frontier, error) {
	if _, ok := partition.ParseCursor(token); ok {
		return frontier.Frontier{}, fmt.Errorf("PARTITION@OFFSET can only start a Fetch, end one in the same "+
			"partition, or reset a group: %w", frontier.ErrMalformed)
	}
	f, err := t.ParseCursor(token)
	if err != nil {
		return f, err
	}
	if err := scope.check(&f); err != nil {
		return f, err
	}
	f.Join()
	if err := f.Fit(metadata.Lineage{Topic: t}); err != nil {
		return f, err
	}
	scope.convert(t, &f)
	return f, nil
}

// readTopic is a linearizable read that fails immediately on an isolated broker.
func (s *Service) readTopic(ctx context.Context, name string) (*metadata.Topic, error) {
	if err := s.deps.Topics.CheckContact(name); err != nil {
		return nil, err
	}
	return s.deps.Topics.ReadTopic(ctx, name)
}

// rereadTopic is readTopic for the same topic, not for a later one with its name.
func (s *Service) rereadTopic(ctx context.Context, t *metadata.Topic) (*metadata.Topic, error) {
	fresh, err := s.readTopic(ctx, t.Name)
	if err == nil && fresh.UID != t.UID {
		return nil, fmt.Errorf("topic %s was deleted: %w", t.Name, storage.ErrTopicNotFound)
	}
	return fresh, err
}

// confirmFailure runs attempt on a cached topic. A final error stands only if
// the topic proves to be current; otherwise attempt runs again on the current
// one. It returns the topic that it used last.
func (s *Service) confirmFailure(
	ctx context.Context, cached *metadata.Topic, attempt func(*metadata.Topic) error,
) (*metadata.Topic, error) {
	failure := attempt(cached)
	if failure == nil || rpc.Retryable(failure) {
		return cached, failure
	}
	fresh, err := s.rereadTopic(ctx, cached)
	if err != nil {
		return nil, err
	}
	if fresh.MetaVersion == cached.MetaVersion {
		return fresh, failure
	}
	return fresh, attempt(fresh)
}

// readEnd returns the end of a range, confirmed by a quorum of its replicas.
func (s *Service) readEnd(ctx context.Context, from Replicas, r *metadata.Range) (storage.End, error) {
	if r.Open == nil {
		return r.SealedEnd, nil
	}
	end, err := from.Latest(ctx, r.Open)
	return end, s.asBlockedError(r, err)
}

// checkEnd is checkWithinEnd for a reader that has reached seen. If its position proves to be valid
// but further on, its range counts as blocked, and the next attempt has the new metadata.
func (s *Service) checkEnd(
	ctx context.Context, t *metadata.Topic, f *frontier.Frontier, p *frontier.Position, seen storage.End,
) error {
	if err := s.checkWithinEnd(ctx, t, f, p, seen); err != nil || storage.EndBefore(p.Offset) <= seen {
		return err
	}
	return s.asBlockedError(t.Range(p.Range), storage.ErrStaleRoute)
}

// checkWithinEnd returns BEYOND_END if position p of f is past its range's end. seen may come from
// the cache or a deposed primary, so the end is reread before the position is rejected.
func (s *Service) checkWithinEnd(
	ctx context.Context, t *metadata.Topic, f *frontier.Frontier, p *frontier.Position, seen storage.End,
) error {
	if storage.EndBefore(p.Offset) <= seen {
		return nil
	}
	t, err := s.rereadTopic(ctx, t)
	if err != nil {
		return err
	}
	r := t.Range(p.Range)
	if r == nil {
		return metadata.ErrNotApplied
	}
	end, err := s.readEnd(ctx, s.acrossRolls(s.deps.Replicas), r)
	if err != nil || storage.EndBefore(p.Offset) <= end {
		return err
	}
	if r.Restored {
		return s.asBlockedError(r, storage.ErrStaleRoute) // the next attempt has the new metadata
	}
	nearest := frontier.Frontier{Topic: t.UID, Positions: slices.Clone(f.Positions), Since: f.Since, Key: f.Key}
	nearest.Positions[slices.Index(f.Positions, *p)].Offset = end.Next()
	return badCursor(&frontier.BeyondEndError{Position: *p, End: end, Nearest: nearest})
}

func badCursor(err error) error {
	var beyond *frontier.BeyondEndError
	switch {
	case err == nil:
		return nil
	case errors.As(err, &beyond):
		near, tokenErr := beyond.Nearest.Token()
		if tokenErr != nil {
			return tokenErr
		}
		return &rpc.Error{
			Reason:   v1.Reason_BEYOND_END,
			Text:     "fetch",
			Cause:    err,
			Metadata: map[string]string{"nearest_cursor": near},
		}
	case errors.Is(err, frontier.ErrUnknownRange):
		return &rpc.Error{Reason: v1.Reason_UNKNOWN_RANGE, Text: "fetch", Cause: err}
	case errors.Is(err, storage.ErrTooLarge):
		return fmt.Errorf("fetch: %w", storage.LimitCursor.Exceeded(0))
	}
	return &rpc.Error{Reason: v1.Reason_INVALID_CURSOR, Text: "fetch", Cause: err}
}
