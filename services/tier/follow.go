package tier

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/claim"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
)

const (
	followRetryInterval = 100 * time.Millisecond
	// resumeTimeout limits how long a broker that stops during a move tries to resume tiering.
	resumeTimeout = 2 * time.Second
)

// HasLocatedBucket reports whether the jobs use the default bucket's current location. It is false
// only at the start, with Config.BucketMovesWithData.
func (s *Service) HasLocatedBucket() bool { return !s.cfg.BucketMovesWithData || s.located.Load() }

// followBucket records the move of a default bucket that was renamed or copied with the data
// directory. It must return before any job starts: after a copy, the former location belongs to the
// original, and a claim there would stop the original's uploads.
func (s *Service) followBucket(ctx context.Context) {
	defer s.located.Store(true)
	// The usual start needs no quorum, so that a broker with a full disk still becomes ready.
	if !slices.ContainsFunc(s.deps.ControlPlane.CachedState().Buckets, s.isClaimedElsewhere) {
		return
	}
	var hasPaused bool
	for {
		err := s.tryFollowBucket(ctx, &hasPaused)
		// Another broker of the cluster may be making the same move, or there may be no quorum yet.
		isTemporary := errors.Is(err, storage.ErrUnavailable) || errors.Is(err, storage.ErrOutcomeUnknown) ||
			(errors.Is(err, storage.ErrConflict) && !errors.Is(err, claim.ErrTaken))
		if err != nil && !isTemporary && ctx.Err() == nil {
			s.log.WarnContext(ctx, "cannot record the new location of the bucket; see `malachi tiering move --help`",
				"bucket", s.cfg.Bucket, "error", err)
		}
		if !isTemporary || pause.For(ctx, followRetryInterval) != nil {
			break
		}
	}
	if hasPaused {
		resume, cancel := context.WithTimeout(context.WithoutCancel(ctx), resumeTimeout)
		defer cancel()
		if err := s.deps.ControlPlane.PauseTiering(resume, false); err != nil {
			s.log.WarnContext(ctx, "tiering may still be paused; run `malachi tiering resume`", "error", err)
		}
	}
}

// tryFollowBucket makes one attempt. It sets hasPaused if the caller must resume tiering, which
// stays paused if an operator has paused it.
func (s *Service) tryFollowBucket(ctx context.Context, hasPaused *bool) error {
	st, err := s.deps.ControlPlane.ReadState(ctx)
	if err != nil {
		return err
	}
	former, err := s.findFormerURL(ctx, st)
	if former == "" || err != nil {
		return err
	}
	if !st.TieringPaused {
		*hasPaused = true // before the call, whose outcome can be unknown
		if err := s.deps.ControlPlane.PauseTiering(ctx, true); err != nil {
			return err
		}
	}
	moved, err := s.MoveBucket(ctx, Move{From: former, To: s.cfg.Bucket})
	if err == nil && !moved.Done {
		return fmt.Errorf("it lacks %d objects of %s", moved.Missing.Count, former)
	}
	return err
}

// findFormerURL returns the URL under which the metadata has the default bucket's latest claim, or
// "" if that is its current URL. A claim's token is random, so no other bucket can match.
func (s *Service) findFormerURL(ctx context.Context, st *root.State) (_ string, err error) {
	b, err := s.Buckets.OpenExisting(ctx, s.cfg.Bucket)
	if errors.Is(err, objectstore.ErrNoBucket) { // the first start
		return "", nil
	} else if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, b.Close()) }()
	for _, known := range st.Buckets {
		if !s.isClaimedElsewhere(known) {
			continue
		}
		stored, isLatest, err := claim.ReadAt(ctx, b, s.cfg.Cluster, known.Claim.Epoch)
		if err != nil {
			return "", err
		}
		if isLatest && stored.Token == known.Claim.Token {
			return known.URL, nil
		}
	}
	return "", nil
}

// isClaimedElsewhere reports whether a record has a claim under another URL than the default bucket's.
func (s *Service) isClaimedElsewhere(b root.Bucket) bool {
	return b.URL != s.cfg.Bucket && b.Claim.Epoch > 0
}
