package tier

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/services/tier/claim"
	"github.com/malachilog/malachi/services/tier/sweep"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

// Move is a request to change a bucket's location.
type Move struct {
	From, To string // URLs
	// DryRun only checks the destination.
	DryRun bool
	// WithoutMissing allows the move even if objects are missing at the destination.
	WithoutMissing bool
}

// Moved is the result of MoveBucket.
type Moved struct {
	Segments int // in the source, according to the metadata
	Bytes    uint64
	Missing  sweep.Sum // not found at the destination
	Done     bool
}

// MoveBucket records a bucket's new location after checking that the destination has all its
// objects. It writes to neither bucket, and the source need not exist. Tiering must be paused,
// because an upload or eviction could otherwise race with the check. Errors: storage.ErrInvalid
// (bad URL, unused source, or missing destination), storage.ErrConflict (not paused, or a clone of
// this cluster writes to the destination), storage.ErrUnavailable.
func (s *Service) MoveBucket(ctx context.Context, m Move) (out Moved, err error) {
	st, err := s.deps.ControlPlane.ReadState(ctx)
	if err != nil {
		return out, err
	}
	if !st.TieringPaused && !m.DryRun {
		return out, fmt.Errorf("cannot move the bucket while tiering is active: run `malachi tiering pause`, "+
			"copy any new objects, then retry: %w", storage.ErrConflict)
	}
	moves := []root.MoveBucket{{From: m.From, To: m.To}}
	source, err1 := bucketurl.ReadOnly(m.From)
	at, err2 := bucketurl.ReadOnly(m.To)
	if err1 == nil && err2 == nil && source != m.From { // restored segments refer to their source by its read-only URL
		moves = append(moves, root.MoveBucket{From: source, To: at})
	}
	b, err := s.openExistingBucket(ctx, moves[len(moves)-1].To)
	if err != nil {
		return out, err
	}
	defer func() { err = errors.Join(err, b.Close()) }()
	if moves, err = s.checkMoveTarget(ctx, st, b, moves, &out); err != nil {
		return out, err
	}
	if to, err := s.openExistingBucket(ctx, moves[0].To); err != nil { // the destination may be usable only for reading
		return out, err
	} else if err := to.Close(); err != nil {
		return out, err
	}
	keep, err := s.shouldKeepTargetClaim(ctx, st, b, m)
	if err != nil || m.DryRun || (out.Missing.Count > 0 && !m.WithoutMissing) {
		return out, err
	}
	// Each command expects the version at which the check began, plus the moves made here. If
	// tiering was resumed in between, the check is outdated and the command conflicts. The commands
	// are idempotent, so an interrupted move can be repeated.
	version := st.TieringVersion
	for _, c := range moves {
		c.ExpectVersion, c.KeepClaim = version, keep
		if st.Location(c.From).URL != c.To { // otherwise an interrupted move already did this step
			version++
		}
		if err := s.deps.ControlPlane.MoveBucket(ctx, c); err != nil {
			return out, err
		}
	}
	s.log.InfoContext(ctx, "bucket moved",
		"from", m.From, "to", m.To, "segments", out.Segments, "missing", out.Missing.Count)
	out.Done = true
	return out, nil
}

// openExistingBucket opens a bucket without creating it.
func (s *Service) openExistingBucket(ctx context.Context, url string) (buckets.Opened, error) {
	b, err := s.Buckets.OpenExisting(ctx, url)
	switch {
	case errors.Is(err, objectstore.ErrNoBucket), errors.Is(err, objectstore.ErrInvalid):
		return nil, fmt.Errorf("%w: %w", storage.ErrInvalid, err)
	case err != nil:
		return nil, fmt.Errorf("%w: %w", storage.ErrUnavailable, err)
	}
	return b, nil
}

// checkMoveTarget checks b for every object and page that the metadata places in the source, and
// returns the moves that affect an object or claim.
func (s *Service) checkMoveTarget(
	ctx context.Context, st *root.State, b objectstore.Bucket, moves []root.MoveBucket, out *Moved,
) ([]root.MoveBucket, error) {
	used := make([]bool, len(moves))
	var known []string
	check := moveCheck{buckets: s.Buckets, url: moves[0].To, target: objectstore.Window{Bucket: b}, out: out}
	// A cached view could lack the newest objects, which would then go unchecked.
	all, err := s.deps.ControlPlane.ReadAll(ctx)
	if err != nil {
		return nil, err
	}
	for t := range all.TopicsWithDrains() {
		var inSource []*metadata.Segment
		for seg := range topics.SealedSegments(t) {
			if seg.Location() == nil || seg.DeleteTime() != 0 {
				continue
			}
			at := st.Location(seg.Location().Bucket)
			i := slices.IndexFunc(moves, func(c root.MoveBucket) bool { return st.Location(c.From) == at })
			if i >= 0 {
				inSource, used[i] = append(inSource, seg), true
			} else if !slices.Contains(known, at.URL) {
				known = append(known, at.URL)
			}
		}
		for _, seg := range inSource {
			if err := check.checkEntry(ctx, seg); err != nil {
				return nil, fmt.Errorf("objects of topic %s in %s: %w", t.Name, moves[0].To, err)
			}
		}
	}
	// A bucket without objects must still move if the cluster has claimed it.
	used[0] = used[0] || st.Claim(st.Location(moves[0].From).URL).Epoch > 0
	var needed []root.MoveBucket
	for i, c := range moves {
		if used[i] {
			needed = append(needed, c)
		}
	}
	if len(needed) == 0 {
		return nil, fmt.Errorf("the metadata has no objects in %s; buckets in use: %q: %w",
			moves[0].From, known, storage.ErrInvalid)
	}
	return needed, nil
}

// shouldKeepTargetClaim returns true if the destination holds the claim already recorded for it,
// and false if it holds a copy of the source's claim. Any other claim belongs to a clone of this
// cluster: storage.ErrConflict.
func (s *Service) shouldKeepTargetClaim(
	ctx context.Context, st *root.State, b objectstore.Bucket, m Move,
) (keep bool, err error) {
	c := st.Claim(st.Location(m.From).URL)
	// A broker that has started with the new URL has made it an alias, which only shares the
	// source's claim. That claim must be carried over, because the move removes it from the source.
	if own := st.Claim(m.To); own.Epoch > 0 && own != c {
		if at, last, err := claim.ReadAt(ctx, b, s.Buckets.Cluster, own.Epoch); err != nil ||
			(last && at.Token == own.Token) {
			return true, err
		}
	}
	if c.Epoch == 0 {
		return true, nil
	}
	at, last, err := claim.ReadAt(ctx, b, s.Buckets.Cluster, c.Epoch)
	ours := last && at.Token == c.Token
	if err == nil && last && at.Epoch == 0 {
		// Recorded after the copy or during a source outage; it will be written next.
		ours, err = s.claimMatchesSource(ctx, b, st.Location(m.From).URL, c.Epoch)
	}
	if err == nil && !ours {
		err = fmt.Errorf("%s: %w: %w", m.To, claim.ErrTaken, storage.ErrConflict)
	}
	return false, err
}

// claimMatchesSource reports whether b's latest claim below epoch matches the source's. An
// unreachable source counts as a match.
func (s *Service) claimMatchesSource(
	ctx context.Context, b objectstore.Bucket, old string, epoch uint64,
) (bool, error) {
	for epoch--; epoch > 0; epoch-- {
		at, _, err := claim.ReadAt(ctx, b, s.Buckets.Cluster, epoch)
		if err != nil {
			return false, err
		}
		if at.Epoch == 0 {
			continue
		}
		from, err := s.Buckets.Get(ctx, old)
		if err != nil {
			return true, nil //nolint:nilerr // it is gone
		}
		was, _, err := claim.ReadAt(ctx, from, s.Buckets.Cluster, epoch)
		return err != nil || was.Epoch == 0 || was.Token == at.Token, nil
	}
	return true, nil
}

// Reclaim takes a bucket back after an operator confirms that no clone of this cluster uses it. An
// empty url means the default bucket. Errors: storage.ErrConflict (a clone is active or wrote
// conflicting data), storage.ErrInvalid (unknown bucket), storage.ErrUnavailable.
func (s *Service) Reclaim(ctx context.Context, url string) error {
	url = cmp.Or(url, s.cfg.Bucket)
	at := s.Topics.Location(url).URL // it may have moved
	if !slices.Contains(s.Buckets.Claimed(), at) {
		return fmt.Errorf("this cluster does not write to bucket %q: %w", url, storage.ErrInvalid)
	}
	b, err := s.Buckets.Get(ctx, at)
	if err != nil {
		return err
	}
	if err := s.Manifests.CheckMerged(ctx, b); err != nil {
		return err
	}
	// Reclaim even if this broker holds the claim: another broker may have lost it.
	err = b.Reclaim(ctx)
	if err != nil && !errors.Is(err, claim.ErrTaken) {
		return err
	}
	if cerr := s.Manifests.CheckRollback(ctx, b); cerr != nil {
		return cerr
	}
	if err != nil {
		return fmt.Errorf("a clone of this cluster is still using %s: %w", url, storage.ErrConflict)
	}
	return nil
}
