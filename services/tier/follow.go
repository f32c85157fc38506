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
	// an election. An error that lasts for quickAttempts needs an operator.
	quickAttempts      = 50
	quickRetryInterval = 100 * time.Millisecond
	slowRetryInterval  = 5 * time.Second
	// resumeTimeout limits how long a broker that stops during a move tries to resume tiering.
	resumeTimeout = 2 * time.Second
)

// HasLocatedBucket reports whether the jobs use the current location of Config.DevBucket. It is
// false only at the start of a development broker.
func (s *Service) HasLocatedBucket() bool { return s.cfg.DevBucket == "" || s.located.Load() }

// followBucket records the move of Config.DevBucket, if it was renamed or copied with the data
// directory. It returns only when that is done, or ctx is. No job may start earlier: after a copy,
// the former location belongs to the original, whose objects a job could delete.
func (s *Service) followBucket(ctx context.Context) {
	defer s.located.Store(true)
	var hasPaused bool
	// The usual start needs no quorum, so that a broker with a full disk still becomes ready.
	if slices.ContainsFunc(s.deps.ControlPlane.CachedState().Buckets, s.isClaimedElsewhere) {
		s.retryFollowing(ctx, "record the new location of the bucket", func() error {
			return s.tryFollowBucket(ctx, &hasPaused)
		})
	}
	if !hasPaused {
		if s.deps.ControlPlane.CachedState().TieringPaused { // perhaps by a broker that was killed here
			s.log.InfoContext(ctx, "tiering is paused; `malachi tiering resume` resumes it")
		}
		return
	}
	// The next start could not tell this pause from an operator's, so a shutdown waits briefly.
	resuming, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(resumeTimeout, cancel) })()
	s.retryFollowing(resuming, "resume tiering", func() error {
		return s.deps.ControlPlane.PauseTiering(resuming, false)
	})
}

// retryFollowing repeats a step until it succeeds or ctx is done.
func (s *Service) retryFollowing(ctx context.Context, what string, step func() error) {
	interval := quickRetryInterval
	for attempt := 1; ; attempt++ {
		err := step()
		if err == nil || pause.For(ctx, interval) != nil {
			return
		}
		if attempt == quickAttempts {
			s.log.WarnContext(ctx, "cannot "+what+"; the broker retries, and is not ready until it succeeds",
				"bucket", s.cfg.DevBucket, "error", err)
			interval = slowRetryInterval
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
	// A copy can lack the bucket's directory, which this creates.
	created, err := s.deps.Open(ctx, s.cfg.DevBucket, true)
	if err != nil {
		return err
	}
	if err := created.Close(); err != nil {
		return err
	}
	if !st.TieringPaused {
		*hasPaused = true // before the call, whose outcome can be unknown
		if err := s.deps.ControlPlane.PauseTiering(ctx, true); err != nil {
			return err
		}
	}
	// Missing objects are no reason to keep using the former location, which is gone or not ours.
	moved, err := s.MoveBucket(ctx, Move{From: former, To: s.cfg.DevBucket, WithoutMissing: true})
	if err == nil && moved.Missing.Count > 0 {
		s.log.WarnContext(ctx, "the bucket lacks objects that it had in its former location",
			"bucket", s.cfg.DevBucket, "former", former, "objects", moved.Missing.Count)
	}
	return err
}

// findFormerURL returns the URL that Config.DevBucket has in the metadata, or "" if it has not
// moved. A copy finds that URL by the original's marker. A renamed folder finds it by the claim's
// token, which is random, so no other bucket can match.
func (s *Service) findFormerURL(ctx context.Context, st *root.State) (_ string, err error) {
	for _, known := range st.Buckets {
		if s.isClaimedElsewhere(known) && s.deps.IsBucketOfOriginal(known.URL, s.cfg.Cluster) {
			return known.URL, nil
		}
	}
	b, err := s.Buckets.OpenExisting(ctx, s.cfg.DevBucket)
	if errors.Is(err, objectstore.ErrNoBucket) { // the first start with this bucket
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

// isClaimedElsewhere reports whether a bucket has a claim, and is none of the configured ones.
func (s *Service) isClaimedElsewhere(b root.Bucket) bool {
	return b.URL != s.cfg.DevBucket && b.URL != s.cfg.Bucket && b.Claim.Epoch > 0
}
