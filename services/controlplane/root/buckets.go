package root

import (
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/tiering"
)

func (s *State) claimBucket(c *ClaimBucket) (*State, Result) {
	if c.SameAs != "" {
		return s.sameBucket(c)
	}
	i, there := s.bucketIndex(c.URL)
	switch last := s.Claim(c.URL); {
	case c.URL == "" || len(c.URL) > s.rules().maxURL || (c.Next.Epoch <= c.Last.Epoch && c.Next != c.Last.Confirmed()):
		return s, Result{Outcome: OutcomeInvalid, Detail: "malformed claim"}
	case there && s.Buckets[i].MovedTo != "":
		return s, Result{Outcome: OutcomeConflict, Detail: "the bucket has moved"}
	case last == c.Next:
		return s, Result{Outcome: OutcomeOK, Already: true}
	case last != c.Last:
		return s, Result{Outcome: OutcomeConflict, Detail: "another claim was recorded since"}
	case !there && len(s.Buckets) >= s.rules().maxBuckets:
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
	b, of := s.bucket(c.URL), s.claimURL(c.SameAs)
	switch {
	case c.URL == "" || len(c.URL) > s.rules().maxURL || c.URL == of || c.Next.Epoch != 0:
		return s, Result{Outcome: OutcomeInvalid, Detail: "want two URLs"}
	case b.SameAs == of:
		return s, Result{Outcome: OutcomeOK, Already: true}
	case b.SameAs != "" || b.MovedTo != "" || b.Claim.Epoch > 0 || s.bucket(of).Claim.Epoch == 0:
		return s, Result{
			Outcome: OutcomeConflict, Detail: "one bucket is already claimed, or the other is not",
		}
	case len(s.Buckets) >= s.rules().maxBuckets:
		return s, Result{Outcome: OutcomeLimit, Detail: "the cluster has written to too many buckets"}
	}
	b.SameAs = of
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
		d.bad = d.bad || (i > 0 && all[i-1].Url >= b.Url) || (b.Claim != nil && b.MovedTo != "")
		out = append(out, Bucket{
			URL: b.Url, Claim: d.decodeClaim(b.Claim), MovedTo: b.MovedTo, Moves: b.Moves, SameAs: b.SameAs,
		})
	}
	return out
}
