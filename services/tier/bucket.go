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
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

// Move says where a bucket lies now.
type Move struct {
	From, To string // URLs
	// DryRun only looks what is there.
	DryRun bool
	// WithoutMissing moves it though something is missing.
	WithoutMissing bool
}

// Moved is what a move found.
type Moved struct {
	Segments int // on record in the old place
	Bytes    uint64
	Missing  sweep.Sum // of these, in the new place
	Done     bool
}

// MoveBucket records that a bucket lies elsewhere now, if everything that is on record there is found in the new place. The old one need not exist any more, and neither is
// written to. While tiering is not paused, something may be uploaded to the old place behind the look, or lose its last copy: then it refuses. Errors: storage.ErrInvalid (a URL is
// none, nothing is on record there, or there is no bucket in the new place), storage.ErrConflict (not paused, or another copy of this cluster writes there), storage.ErrUnavailable.
func (s *Service) MoveBucket(ctx context.Context, m Move) (out Moved, err error) {
	st, err := s.deps.ControlPlane.ReadState(ctx)
	if err != nil {
		return out, err
	}
	if !st.TieringPaused && !m.DryRun {
		return out, fmt.Errorf("tiering is not paused, so that more may go to the old place: malachi tiering pause, copy what is new there, and again: %w", storage.ErrConflict)
	}
	moves := []root.MoveBucket{{From: m.From, To: m.To}}
	source, err1 := bucketurl.ReadOnly(m.From)
	at, err2 := bucketurl.ReadOnly(m.To)
	if err1 == nil && err2 == nil && source != m.From { // restored segments know their source so
		moves = append(moves, root.MoveBucket{From: source, To: at})
	}
	b, err := s.there(ctx, moves[len(moves)-1].To)
	if err != nil {
		return out, err
	}
	defer func() { err = errors.Join(err, b.Close()) }()
	if moves, err = s.compare(ctx, st, b, moves, &out); err != nil {
		return out, err
	}
	if to, err := s.there(ctx, moves[0].To); err != nil { // it may be good enough for reading only
		return out, err
	} else if err := to.Close(); err != nil {
		return out, err
	}
	keep, err := s.standing(ctx, st, b, m)
	if err != nil || m.DryRun || out.Missing.Count > 0 && !m.WithoutMissing {
		return out, err
	}
	version := st.TieringVersion
	for _, c := range moves {
		c.ExpectVersion, c.KeepClaim = version, keep
		if st.Place(c.From).URL != c.To { // else a move that was broken off has come so far
			version++
		}
		if err := s.deps.ControlPlane.MoveBucket(ctx, c); err != nil {
			return out, err
		}
	}
	s.log.InfoContext(ctx, "a bucket lies elsewhere now", "from", m.From, "to", m.To, "segments", out.Segments, "missing", out.Missing.Count)
	out.Done = true
	return out, nil
}

// there opens a bucket that must be there.
func (s *Service) there(ctx context.Context, url string) (buckets.Opened, error) {
	b, err := s.Buckets.OpenExisting(ctx, url)
	switch {
	case errors.Is(err, objectstore.ErrNoBucket), errors.Is(err, objectstore.ErrInvalid):
		return nil, fmt.Errorf("%w: %w", storage.ErrInvalid, err)
	case err != nil:
		return nil, fmt.Errorf("%w: %w", storage.ErrUnavailable, err)
	}
	return b, nil
}

// compare looks in the new place for every object on record in the old one, and returns the moves that are of anything.
func (s *Service) compare(ctx context.Context, st *root.State, b objectstore.Bucket, moves []root.MoveBucket, out *Moved) ([]root.MoveBucket, error) {
	used := make([]bool, len(moves))
	var known []string
	all, err := s.deps.ControlPlane.ReadAll(ctx)
	if err != nil {
		return nil, err
	}
	for t := range all.Topics() {
		var there []*metadata.Segment
		for seg := range topics.Closed(t) {
			if seg.Object == nil || seg.DeleteTime() != 0 {
				continue
			}
			at := st.Place(seg.Object.Bucket)
			i := slices.IndexFunc(moves, func(c root.MoveBucket) bool { return st.Place(c.From) == at })
			if i >= 0 {
				there, used[i] = append(there, seg), true
			} else if !slices.Contains(known, at.URL) {
				known = append(known, at.URL)
			}
		}
		if err := s.look(ctx, b, there, out); err != nil {
			return nil, fmt.Errorf("objects of topic %s in %s: %w", t.Name, moves[0].To, err)
		}
	}
	used[0] = used[0] || st.Claim(st.Place(moves[0].From).URL).Epoch > 0
	var needed []root.MoveBucket
	for i, c := range moves {
		if used[i] {
			needed = append(needed, c)
		}
	}
	if len(needed) == 0 {
		return nil, fmt.Errorf("nothing is on record in %s; there is in %q: %w", moves[0].From, known, storage.ErrInvalid)
	}
	return needed, nil
}

// look finds which objects of a topic's segments are not in a bucket with their size.
func (s *Service) look(ctx context.Context, b objectstore.Bucket, segs []*metadata.Segment, out *Moved) error {
	sizes, listed := map[string]int64{}, map[string]bool{}
	for _, seg := range segs {
		cluster, topic := s.Buckets.Cluster, seg.ID.Range.Topic
		if o := seg.Object.Origin; o != nil {
			cluster, topic = o.Cluster, o.Topic
		}
		if prefix := tiering.OfTopic(cluster, topic); !listed[prefix] {
			listed[prefix] = true
			err := objectstore.Each(ctx, b, prefix, func(i objectstore.Info) error { sizes[i.Key] = i.Size; return nil })
			if err != nil {
				return fmt.Errorf("%w: %w", storage.ErrUnavailable, err)
			}
		}
		out.Segments++
		out.Bytes += seg.Object.Bytes
		key := s.Buckets.Key(seg)
		size, there := sizes[key]
		if there && size == int64(seg.Object.Bytes) {
			continue
		}
		why := "not there"
		if there {
			why = fmt.Sprintf("it has %d bytes there", size)
		}
		if len(seg.Replicas) > 0 {
			why += "; brokers have copies"
		}
		out.Missing.Add(sweep.Item{Key: key, Bytes: int64(seg.Object.Bytes), Why: why})
	}
	return nil
}

// standing reports whether the claim on record for the new place is the one that stands there, and not that of the old place, whose copy should be there. Neither: another copy
// of this cluster writes there, which is storage.ErrConflict.
func (s *Service) standing(ctx context.Context, st *root.State, b objectstore.Bucket, m Move) (keep bool, err error) {
	if c := st.Claim(m.To); c.Epoch > 0 {
		if at, last, err := claim.Standing(ctx, b, s.Buckets.Cluster, c.Epoch); err != nil || last && at.Token == c.Token {
			return true, err
		}
	}
	c := st.Claim(st.Place(m.From).URL)
	if c.Epoch == 0 {
		return true, nil
	}
	at, last, err := claim.Standing(ctx, b, s.Buckets.Cluster, c.Epoch)
	ours := last && at.Token == c.Token
	if err == nil && last && at.Epoch == 0 { // it was recorded behind the copying, or while the old place did not answer: it is written next
		ours, err = s.copied(ctx, b, st.Place(m.From).URL, c.Epoch)
	}
	if err == nil && !ours {
		err = fmt.Errorf("%s: %w: %w", m.To, claim.ErrTaken, storage.ErrConflict)
	}
	return false, err
}

// copied reports whether the newest claim below an epoch that stands in b stands in the old place, too. One that does not answer any more cannot contradict.
func (s *Service) copied(ctx context.Context, b objectstore.Bucket, old string, epoch uint64) (bool, error) {
	for epoch--; epoch > 0; epoch-- {
		at, _, err := claim.Standing(ctx, b, s.Buckets.Cluster, epoch)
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
		was, _, err := claim.Standing(ctx, from, s.Buckets.Cluster, epoch)
		return err != nil || was.Epoch == 0 || was.Token == at.Token, nil
	}
	return true, nil
}

// Reclaim says for a person that no other copy of this cluster is at work on a bucket; empty: the broker's own. Errors: storage.ErrConflict (one is, or has written what
// contradicts this cluster), storage.ErrInvalid (there is no such bucket), storage.ErrUnavailable.
func (s *Service) Reclaim(ctx context.Context, url string) error {
	url = cmp.Or(url, s.cfg.Bucket)
	at := s.Topics.Place(url).URL // it may have moved
	if !slices.Contains(s.Buckets.Claimed(), at) {
		return fmt.Errorf("this cluster writes to no bucket %q: %w", url, storage.ErrInvalid)
	}
	b, err := s.Buckets.Get(ctx, at)
	if err != nil {
		return err
	}
	if err := s.Manifests.CheckMerged(ctx, b); err != nil {
		return err
	}
	// Also if this broker has not given it up: another one may have.
	err = b.Reclaim(ctx)
	if err != nil && !errors.Is(err, claim.ErrTaken) {
		return err
	}
	if cerr := s.Manifests.Contradicted(ctx, b); cerr != nil {
		return cerr
	}
	if err != nil {
		return fmt.Errorf("another copy of this cluster is at work on %s and has objected: %w", url, storage.ErrConflict)
	}
	return nil
}
