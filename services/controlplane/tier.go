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

// Tier proposes a command of the object tier and returns what is recorded of its segment then; nil for commands on ranges. Errors: storage.ErrConflict (the
// record has changed, or a fact refuses it: re-read), storage.ErrTopicNotFound, storage.ErrInvalid, storage.ErrTooLarge, storage.ErrUnavailable,
// storage.ErrOutcomeUnknown.
func (c Tiering) Tier(ctx context.Context, cmd metadata.TierCommand) (*metadata.Segment, error) {
	name, r := cmd.Of()
	res, err := c.core.applyRangeCommand(ctx, name, cmd, r)
	if err != nil {
		return res.Segment, fmt.Errorf("%T on range %s: %w", cmd, r, err)
	}
	return res.Segment, nil
}

// Condemned says by which recorded fact, and since when, a name is of nothing that lives: see metadata.View. A view that is behind says less, never more.
func (c Tiering) Condemned(n metadata.Name) (why string, since storage.Time) {
	for _, r := range c.core.routes.Load().vnodes {
		if why, since = r.view.Load().Condemned(n); why != "" {
			return why, since
		}
	}
	return "", 0
}

// ClaimBucket records a claim on a bucket in the place of the last one. Errors: storage.ErrConflict (another was recorded since), storage.ErrUnavailable,
// storage.ErrOutcomeUnknown.
func (c Tiering) ClaimBucket(ctx context.Context, url string, last, next tiering.Claim) error {
	if err := c.core.applyRoot(ctx, &root.ClaimBucket{URL: url, Last: last, Next: next}); err != nil {
		return fmt.Errorf("claim bucket %s: %w", url, err)
	}
	return nil
}

// MoveBucket records that a bucket lies elsewhere now, if nothing of tiering was changed since a state. Errors: storage.ErrConflict (it was, tiering is not paused, or the new
// URL means another place itself), storage.ErrInvalid, storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (c Tiering) MoveBucket(ctx context.Context, cmd root.MoveBucket) error {
	if err := c.core.applyRoot(ctx, &cmd); err != nil {
		return fmt.Errorf("move bucket %s to %s: %w", cmd.From, cmd.To, err)
	}
	return nil
}

// SameBucket records that a URL means the same bucket as another one, so that they have one claim. Errors: storage.ErrConflict (there is another claim on record for it),
// storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (c Tiering) SameBucket(ctx context.Context, url, as string) error {
	if err := c.core.applyRoot(ctx, &root.ClaimBucket{URL: url, SameAs: as}); err != nil {
		return fmt.Errorf("claim bucket %s like %s: %w", url, as, err)
	}
	return nil
}

// PauseTiering stops or resumes uploads, evictions and retention of the whole cluster. Errors: storage.ErrUnavailable, storage.ErrOutcomeUnknown.
func (c Tiering) PauseTiering(ctx context.Context, paused bool) error {
	for {
		st, err := c.core.readRoot(ctx)
		if err != nil {
			return fmt.Errorf("pause tiering: %w", err)
		}
		if err := c.core.applyRoot(ctx, &root.PauseTiering{ExpectVersion: st.TieringVersion, Paused: paused}); !errors.Is(err, storage.ErrConflict) || ctx.Err() != nil {
			return err
		}
	}
}
