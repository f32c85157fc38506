package target

import (
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
)

func TestUnderReplicatedSegmentFailsTheRun(t *testing.T) {
	end := new(uint64(10))
	for segment, valid := range map[*v1.Segment]bool{
		{Id: "replicated", End: end, Replicas: []string{"a", "b", "c"}}:  true,
		{Id: "under-replicated", End: end, Replicas: []string{"a", "b"}}: false,
		{Id: "evicted", End: end, Object: &v1.StoredObject{}}:            true,
	} {
		if err := checkSegments("t", []*v1.Segment{segment}, 10); (err == nil) != valid {
			t.Errorf("%s segment: %v", segment.Id, err)
		}
	}
}
