package admin

import (
	"context"
	"hash/maphash"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/root"
)

// A topic's sample has up to 100,000 records and 20 MiB. All topics of a preview share the timeout.
const (
	samplePages       = 20
	samplePageRecords = 5000
	sampleTimeout     = 3 * time.Second
)

// requireBuckets refuses a change that leaves a policy with compaction but no bucket. The root
// group cannot check this, because it does not know the brokers' configuration.
func (s *Service) requireBuckets(now, next *root.State) error {
	lacksBucket := func(p root.NamedPolicy) bool { return p.Compaction && p.TieringBucket+s.deps.OwnBucket == "" }
	for _, p := range next.Policies {
		if was, _ := now.NamedPolicy(p.Name); lacksBucket(p) && !lacksBucket(was) {
			return rpc.Fail(v1.Reason_CONFLICT, nil, "policy %s: compaction needs a bucket: add --tiering-bucket URL, "+
				"or run `malachi policy update default --tiering-bucket URL` first", p.Name)
		}
	}
	return nil
}

// estimateCompaction fills in the estimates, for the topics that the caller may read.
func (s *Service) estimateCompaction(ctx context.Context, effects []*v1.PolicyEffect) {
	ctx, cancel := context.WithTimeout(ctx, sampleTimeout)
	defer cancel()
	for _, e := range effects {
		if e.Compaction != nil && ctx.Err() == nil && admission.ListFilter(ctx)(e.Topic, "") {
			s.sampleTopic(ctx, e.Topic, e.Compaction)
		}
	}
}

// sampleTopic reads as a consumer does, so it includes records that are not uploaded yet. An error
// ends the sample.
func (s *Service) sampleTopic(ctx context.Context, topic string, out *v1.CompactionEstimate) {
	req := &v1.FetchRequest{Topic: topic, MaxRecords: samplePageRecords, Encoding: v1.Encoding_DATA, WantAtTail: true}
	seen, seed := map[uint64]bool{}, maphash.MakeSeed()
	for i := 0; i < samplePages && !out.Complete; i++ {
		page, err := s.deps.Fetch(ctx, req)
		if err != nil {
			return
		}
		for _, r := range page.GetRecords() {
			out.SampledRecords++
			if r.GetKey().GetForm() == nil {
				continue
			}
			key := maphash.Bytes(seed, r.GetKey().GetData())
			if seen[key] {
				out.SupersededRecords++
			}
			seen[key] = true
		}
		req.Cursor, out.Complete = page.GetCursor(), page.GetAtTail()
		admission.From(ctx).ReleaseResponse()
	}
}
