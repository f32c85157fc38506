package pipeline

import (
	"testing"
	"time"
)

func TestClientIsMovedOnceForEachPeriodOfForwarding(t *testing.T) {
	var moves Moves
	for _, request := range []struct {
		second, partition int32
		isForwarded, want bool
	}{
		{0, 0, true, false},
		{9, 0, true, false},
		{10, 1, true, false}, // each partition has its own time
		{10, 0, true, true},
		{99, 0, true, false},
		{100, 0, false, false},
		{101, 0, true, false},
		{105, 0, false, false}, // a short period does not count
		{111, 0, true, false},
		{121, 0, true, true},
	} {
		now := time.Unix(int64(request.second), 0)
		if got := moves.IsDue(Partition{Number: request.partition}, request.isForwarded, now); got != request.want {
			t.Errorf("%+v: got %v", request, got)
		}
	}
}
