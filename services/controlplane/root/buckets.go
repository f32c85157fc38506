package root

import (
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/tiering"
)

// PauseTiering pauses or resumes uploads, eviction and retention if TieringVersion is
// ExpectVersion. It is idempotent.
type PauseTiering struct {
	ExpectVersion uint64
	Paused        bool
}

func (c *PauseTiering) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_PauseTiering{PauseTiering: &intrav1.PauseTiering{
		ExpectVersion: c.ExpectVersion,
		Paused:        c.Paused,
	}}
}

func (d *decoder) decodePauseTiering(p *intrav1.PauseTiering) *PauseTiering {
	return &PauseTiering{ExpectVersion: p.ExpectVersion, Paused: p.Paused}
}

func (c *PauseTiering) apply(s *State) (*State, Result) {
	switch {
	case c.ExpectVersion > s.TieringVersion:
		return s, Result{Outcome: OutcomeInvalid, Detail: "that version does not exist yet"}
	case s.TieringPaused == c.Paused:
		return s, Result{Outcome: OutcomeOK, Already: true}
	case s.TieringVersion != c.ExpectVersion:
		return s, Result{Outcome: OutcomeConflict, Detail: "it was modified concurrently"}
	}
	next := *s
	next.TieringPaused, next.TieringVersion = c.Paused, s.TieringVersion+1
	return &next, Result{Outcome: OutcomeOK}
}

// ClaimBucket replaces a bucket's claim if the current one is Last. With SameAs, it instead makes
// an unclaimed URL an alias that shares another's claim. It is idempotent.
type ClaimBucket struct {
	URL        string
	Last, Next tiering.Claim
	SameAs     string
}

func (c *ClaimBucket) encodeTo(p *intrav1.RootCommand) {
	p.Body = &intrav1.RootCommand_ClaimBucket{ClaimBucket: &intrav1.ClaimBucket{
		Url:    c.URL,
		Last:   claimToProto(c.Last),
		Next:   claimToProto(c.Next),
		SameAs: c.SameAs,
	}}
}

func (d *decoder) decodeClaimBucket(p *intrav1.ClaimBucket) *ClaimBucket {
	return &ClaimBucket{URL: p.Url, Last: d.decodeClaim(p.Last), Next: d.decodeClaim(p.Next), SameAs: p.SameAs}
}

func (c *ClaimBucket) apply(s *State) (*State, Result) {
	if c.SameAs != "" {
		return s.sameBucket(c)
	}
	i, exists := s.bucketIndex(c.URL)
	switch last := s.Claim(c.URL); {
	case c.URL == "" || len(c.URL) > s.rules().maxURL || (c.Next.Epoch <= c.Last.Epoch && c.Next != c.Last.Confirmed()):
		return s, Result{Outcome: OutcomeInvalid, Detail: "malformed claim"}
	case exists && s.Buckets[i].MovedTo != "":
		return s, Result{Outcome: OutcomeConflict, Detail: "the bucket has moved"}
	case last == c.Next:
		return s, Result{Outcome: OutcomeOK, Already: true}
	case last != c.Last:
		return s, Result{Outcome: OutcomeConflict, Detail: "another claim was recorded since"}
	case !exists && len(s.Buckets) >= s.rules().maxBuckets:
		return s, Result{Outcome: OutcomeLimit, Detail: "the cluster has written to too many buckets"}
	}
	next := *s
	next.Buckets = slices.Clone(s.Buckets)
	b := s.bucket(s.claimURL(c.URL))
	b.Claim = c.Next
	next.putBucket(b)
	return &next, Result{Outcome: OutcomeOK}
}

func (s *State) sameBucket(c *ClaimBucket) (*State, Result) {
	b, original := s.bucket(c.URL), s.claimURL(c.SameAs)
	switch {
	case c.URL == "" || len(c.URL) > s.rules().maxURL || c.URL == original || c.Next.Epoch != 0:
		return s, Result{Outcome: OutcomeInvalid, Detail: "want two URLs"}
	case b.SameAs == original:
		return s, Result{Outcome: OutcomeOK, Already: true}
	case b.SameAs != "" || b.MovedTo != "" || b.Claim.Epoch > 0 || s.bucket(original).Claim.Epoch == 0:
		return s, Result{
			Outcome: OutcomeConflict, Detail: "one bucket is already claimed, or the other is not",
		}
	case len(s.Buckets) >= s.rules().maxBuckets:
		return s, Result{Outcome: OutcomeLimit, Detail: "the cluster has written to too many buckets"}
	}
	b.SameAs = original
	next := *s
	next.Buckets = slices.Clone(s.Buckets)
	next.putBucket(b)
	return &next, Result{Outcome: OutcomeOK}
}

func claimToProto(c tiering.Claim) *intrav1.BucketClaim {
	if c.Epoch == 0 {
		return nil
	}
	return &intrav1.BucketClaim{Epoch: c.Epoch, Token: c.Token[:], Objection: c.Objection}
}

func (d *decoder) decodeClaim(p *intrav1.BucketClaim) (c tiering.Claim) {
	if p == nil {
		return c
	}
	d.bad = d.bad || len(p.Token) != len(c.Token) || p.Epoch == 0
	copy(c.Token[:], p.Token)
	c.Epoch, c.Objection = p.Epoch, p.Objection
	return c
}

func (d *decoder) decodeBuckets(all []*intrav1.BucketRecord) (out []Bucket) {
	for i, b := range all {
		isOutOfOrder := i > 0 && all[i-1].Url >= b.Url
		isMovedButClaimed := b.Claim != nil && b.MovedTo != "" // MoveBucket clears the claim
		d.bad = d.bad || isOutOfOrder || isMovedButClaimed
		out = append(out, Bucket{
			URL: b.Url, Claim: d.decodeClaim(b.Claim), MovedTo: b.MovedTo, Moves: b.Moves, SameAs: b.SameAs,
		})
	}
	return out
}
