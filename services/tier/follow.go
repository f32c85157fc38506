package tier

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/claim"
	"github.com/malachilog/malachi/tiering/objectstore"
)

const (
	// An attempt can fail because another broker of the cluster makes the same move, or because of
	// an election. An error that lasts for all attempts needs an operator.
	followAttempts      = 50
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
	if err := retryFollowing(ctx, func() error { return s.tryFollowBucket(ctx, &hasPaused) }); err != nil {
		s.log.WarnContext(ctx, "cannot record the new location of the bucket; see `malachi tiering move --help`",
			"bucket", s.cfg.Bucket, "error", err)
	}
	if !hasPaused {
		return
	}
	// The next start could not tell this pause from an operator's, so a shutdown waits briefly.
	resuming, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(resumeTimeout, cancel) })()
	resume := func() error { return s.deps.ControlPlane.PauseTiering(resuming, false) }
	if err := retryFollowing(resuming, resume); err != nil {
		s.log.WarnContext(ctx, "tiering may still be paused; run `malachi tiering resume`", "error", err)
	}
}

// retryFollowing repeats a step until it succeeds, and otherwise returns its last error.
func retryFollowing(ctx context.Context, step func() error) error {
	for attempt := 1; ; attempt++ {
		err := step()
		if err == nil || attempt == followAttempts || pause.For(ctx, followRetryInterval) != nil {
			return err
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
	// Missing objects are no reason to keep using the former location, which is gone or not ours.
	moved, err := s.MoveBucket(ctx, Move{From: former, To: s.cfg.Bucket, WithoutMissing: true})
	if err == nil && moved.Missing.Count > 0 {
		s.log.WarnContext(ctx, "the bucket lacks objects that it had in its former location",
			"bucket", s.cfg.Bucket, "former", former, "objects", moved.Missing.Count)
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
