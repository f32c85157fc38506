package controlplane

import (
	"context"
	"errors"
	"fmt"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

// Tiering manages the metadata of tiered storage.
type Tiering struct{ core *Core }

// Tier proposes a tiering command and returns the resulting segment, or nil for a command on a
// range. Errors: storage.ErrConflict (reread the topic), storage.ErrTopicNotFound,
// storage.ErrInvalid, storage.ErrTooLarge, storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (c Tiering) Tier(ctx context.Context, cmd metadata.TierCommand) (*metadata.Segment, error) {
	name, r := cmd.Of()
	res, err := c.core.applyRangeCommand(ctx, name, cmd, r)
	if err != nil {
		return res.Segment, fmt.Errorf("%T on range %s: %w", cmd, r, err)
	}
	return res.Segment, nil
}

// ScrubRaftLogs removes all earlier commands and snapshots of the metadata shards from this
// broker's files. It covers every shard, because a split leaves a topic's commands in the source.
// ctx needs a deadline, and calls must not overlap.
func (c Tiering) ScrubRaftLogs(ctx context.Context) error {
	for _, vnode := range c.core.Vnodes() {
		r := c.core.replicaOf(vnode)
		// This changes nothing. It brings the replica up to date, and is the entry that stays.
		noChange := &metadata.AdoptLevel{Level: storage.FloorLevel}
		err := c.core.host.TruncateLog(ctx, r.shard, func() error {
			_, err := c.core.proposeVnode(ctx, r, noChange, storage.RangeID{})
			return err
		})
		if err != nil {
			return fmt.Errorf("truncate the Raft log of metadata shard %d: %w", vnode, err)
		}
	}
	if _, err := c.core.copier.update(ctx, true); err != nil {
		return err
	}
	return c.core.host.ReplaceLogFiles(ctx)
}

// ObsoleteReason returns why and since when the metadata marks a name for deletion, or "". A stale
// cache can miss a mark, but never invents one.
func (c Tiering) ObsoleteReason(n metadata.Name) (why string, since storage.Time) {
	for view := range c.core.routes.Load().Views {
		if why, since = view.ObsoleteReason(n); why != "" {
			return why, since
		}
	}
	return "", 0
}

// ClaimBucket replaces the claim last on a bucket with next. Errors: storage.ErrConflict (the claim
// has changed), storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (c Tiering) ClaimBucket(ctx context.Context, url string, last, next tiering.Claim) error {
	if err := c.core.applyRoot(ctx, &root.ClaimBucket{URL: url, Last: last, Next: next}); err != nil {
		return fmt.Errorf("claim bucket %s: %w", url, err)
	}
	return nil
}

// MoveBucket records the new location of a bucket. Errors: storage.ErrConflict (the tiering state
// has changed, tiering is not paused, or the new URL is itself redirected), storage.ErrInvalid,
// storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (c Tiering) MoveBucket(ctx context.Context, cmd root.MoveBucket) error {
	if err := c.core.applyRoot(ctx, &cmd); err != nil {
		return fmt.Errorf("move bucket %s to %s: %w", cmd.From, cmd.To, err)
	}
	return nil
}

// SameBucket records that two URLs name the same bucket and share one claim. Errors:
// storage.ErrConflict (url has a different claim), storage.ErrUnavailable,
// storage.ErrOutcomeUnknown.
func (c Tiering) SameBucket(ctx context.Context, url, as string) error {
	if err := c.core.applyRoot(ctx, &root.ClaimBucket{URL: url, SameAs: as}); err != nil {
		return fmt.Errorf("claim bucket %s as an alias of %s: %w", url, as, err)
	}
	return nil
}

// PauseTiering stops or resumes uploads, evictions and retention of the whole cluster. Errors:
// storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (c Tiering) PauseTiering(ctx context.Context, paused bool) error {
	for {
		st, err := c.core.readRoot(ctx)
		if err != nil {
			return fmt.Errorf("pause tiering: %w", err)
		}
		if err := c.core.applyRoot(ctx, &root.PauseTiering{
			ExpectVersion: st.TieringVersion, Paused: paused,
		}); !errors.Is(err, storage.ErrConflict) || ctx.Err() != nil {
			return err
		}
	}
}
