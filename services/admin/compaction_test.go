package admin

import (
	"context"
	"strings"
	"testing"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
)

func topicWithErasures() *metadata.Topic {
	return &metadata.Topic{RestoreTime: 1, Compaction: compaction.Topic{Erasures: []compaction.Erasure{
		{ID: 5, Rewritten: true, CompleteTime: 1, KeptObjects: 3}, {ID: 6, Rewritten: true}, {ID: 7},
	}}}
}

func TestForgottenErasureIsCompleteAndUnknownOneIsNot(t *testing.T) {
	for id, want := range map[uint64]v1.Erasure_State{
		4: v1.Erasure_COMPLETE, 5: v1.Erasure_COMPLETE, 6: v1.Erasure_PURGING, 7: v1.Erasure_REWRITING,
	} {
		if got, err := selectErasures(
			topicWithErasures(),
			id,
			keepMarkers,
		); err != nil || len(got) != 1 ||
			got[0].State != want {
			t.Errorf("erasure %d: %v, %v", id, got, err)
		}
	}
	for _, topic := range []*metadata.Topic{topicWithErasures(), {}} {
		if got, err := selectErasures(topic, 8, keepMarkers); err == nil {
			t.Errorf("an erasure that was never requested: %v", got)
		}
	}
}

func TestOutOfReachFollowsTheHistory(t *testing.T) {
	st := &root.State{Removed: []storage.BrokerID{1}, Buckets: []root.Bucket{{URL: "s3://a", MovedTo: "s3://b"}}}
	all := strings.Join(listOutOfReach(st, topicWithErasures()), "\n")
	fresh := strings.Join(listOutOfReach(&root.State{}, &metadata.Topic{}), "\n")
	for _, want := range []string{"3 of the topic's objects", "was restored from", "moved bucket", "removed brokers"} {
		if !strings.Contains(all, want) || strings.Contains(fresh, want) || strings.Contains(all, "s3:") {
			t.Errorf("%s: got %q and %q", want, all, fresh)
		}
	}
}

type failingCompactor struct{ Compactor }

func (failingCompactor) ReadActivity(context.Context, *metadata.Topic) (*intrav1.CompactionActivity, error) {
	return &intrav1.CompactionActivity{Error: "bucket s3://bank: denied"}, nil
}

func TestTenantSeesACompactionFailureWithoutItsDetails(t *testing.T) {
	s := New(Deps{Compactor: failingCompactor{}})
	for _, seesAll := range []bool{true, false} {
		ctx := admission.WithListFilter(t.Context(), func(_, _ string) bool { return seesAll })
		out := &v1.GetCompactionResponse{}
		s.addCompactionActivity(ctx, &metadata.Topic{Name: "shop"}, out)
		if out.Error == "" || strings.Contains(out.Error, "bank") != seesAll {
			t.Errorf("sees all topics: %v, error %q", seesAll, out.Error)
		}
	}
}

func keepMarkers(*metadata.Topic, storage.Time) time.Duration { return 0 }
