package telemetry

import (
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
)

func TestRecentCountsAgeAndExpire(t *testing.T) {
	var r recentCounts
	start := time.Unix(1e9, 0)
	for _, outcome := range []string{"ok", "NO_QUORUM", "INVALID_ARGUMENT"} {
		r.addBatch(start, outcome)
	}
	for _, cause := range []string{"temporary", "denied", "invalid"} {
		r.addRefusal(start, cause)
	}
	r.addCommit(start, time.Second)
	r.addCommit(start, 2*time.Second)
	want := &intrav1.MinuteCounts{
		Batches: 3, FailedBatches: 1, Commits: 2, SlowCommits: 1, RefusedRequests: 1, DeniedRequests: 1,
	}
	if got := r.list(start.Add(2 * time.Minute))[2]; !proto.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
	later := start.Add(recentMinutes * time.Minute)
	for batches := range uint64(2) {
		if got := r.list(later)[0]; !proto.Equal(got, &intrav1.MinuteCounts{Batches: batches}) {
			t.Errorf("an expired minute is counted: %v", got)
		}
		r.addBatch(later, "ok")
	}
}
