package root

import (
	"fmt"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/tiering"
)

// Location says where a bucket is now. Moves counts the moves to it, each of which changes
// its content.
type Location struct {
	URL   string
	Moves uint32
}

// Location resolves a bucket URL to its current location. Redirects never chain; see MoveBucket.
func (s *State) Location(url string) Location {
	i, ok := s.bucketIndex(url)
	if ok && s.Buckets[i].MovedTo != "" {
		url = s.Buckets[i].MovedTo
		i, ok = s.bucketIndex(url)
	}
	if !ok {
		return Location{URL: url}
	}
	return Location{url, s.Buckets[i].Moves}
}

// MoveBucket redirects From to To. Tiering must be paused and TieringVersion must match. KeepClaim
// keeps the claim of To instead of carrying over that of From. It is idempotent.
type MoveBucket struct {
	From, To      string
	ExpectVersion uint64
	KeepClaim     bool
}

func (c *MoveBucket) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_MoveBucket{MoveBucket: &intrav1.MoveBucket{
		From:          c.From,
		To:            c.To,
		ExpectVersion: c.ExpectVersion,
		KeepClaim:     c.KeepClaim,
	}}
}

func (d *decoder) decodeMoveBucket(p *intrav1.MoveBucket) *MoveBucket {
	return &MoveBucket{From: p.From, To: p.To, ExpectVersion: p.ExpectVersion, KeepClaim: p.KeepClaim}
}

// apply redirects From, and every URL that resolves to it, to To. To may itself be redirected only
// to the bucket being moved, which undoes a move. This rules out chains and cycles.
func (c *MoveBucket) apply(s *State) (*State, Result) {
	from, to := s.Location(c.From).URL, s.Location(c.To).URL
	isValidFrom := c.From != "" && len(c.From) <= s.rules().maxURL
	isValidTo := c.To != "" && len(c.To) <= s.rules().maxMoveURL
	switch {
	case !isValidFrom || !isValidTo || c.From == c.To:
		return s, Result{Outcome: OutcomeInvalid, Detail: "want two different bucket URLs"}
	case from == c.To:
		return s, Result{Outcome: OutcomeOK, Already: true}
	case to != c.To && to != from:
		return s, Result{Outcome: OutcomeConflict, Detail: fmt.Sprintf("%s means %s: its records are there", c.To, to)}
	// The proposer has checked the destination's objects at ExpectVersion. That check still holds
	// only if tiering has stayed paused since, so that nothing was uploaded or evicted.
	case s.TieringVersion != c.ExpectVersion:
		return s, Result{
			Outcome: OutcomeConflict, Detail: "tiering was paused or resumed since, or another bucket moved",
		}
	case !s.TieringPaused:
		return s, Result{Outcome: OutcomeConflict, Detail: "tiering is not paused"}
	case len(s.Buckets) > s.rules().maxBuckets-2: // both URLs may need a new record
		return s, Result{Outcome: OutcomeLimit, Detail: "the cluster has written to too many buckets"}
	}
	next := *s
	next.Buckets, next.TieringVersion = slices.Clone(s.Buckets), s.TieringVersion+1
	old, target := next.bucket(from), next.bucket(c.To)
	if old.Claim.Epoch > 0 && !c.KeepClaim { // the claims were copied with the bucket
		target.Claim = old.Claim
	}
	old.Claim = tiering.Claim{}
	next.putBucket(old)
	for i := range next.Buckets {
		if b := &next.Buckets[i]; b.URL == from || b.MovedTo == from {
			b.MovedTo = c.To
		}
	}
	target.MovedTo, target.Moves = "", target.Moves+1
	next.putBucket(target)
	return &next, Result{Outcome: OutcomeOK}
}

// bucket returns the record of a bucket, or a new one.
func (s *State) bucket(url string) Bucket {
	if i, ok := s.bucketIndex(url); ok {
		return s.Buckets[i]
	}
	return Bucket{URL: url}
}

// putBucket stores a bucket in an unpublished state.
func (s *State) putBucket(b Bucket) {
	i, ok := s.bucketIndex(b.URL)
	if !ok {
		s.Buckets = slices.Insert(s.Buckets, i, b)
	}
	s.Buckets[i] = b
}
