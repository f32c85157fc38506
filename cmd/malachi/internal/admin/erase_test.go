package admin

import (
	"errors"
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
)

func TestReusedErasureIDIsDetected(t *testing.T) {
	requested := func(at *timestamppb.Timestamp) *v1.GetCompactionResponse {
		return &v1.GetCompactionResponse{Erasures: []*v1.Erasure{{Id: 1, RequestTime: at}}}
	}
	own, other := requested(&timestamppb.Timestamp{Seconds: 1}), requested(&timestamppb.Timestamp{Seconds: 2})
	if !isOtherErasure(own, other) {
		t.Error("a later erasure is taken for the awaited one")
	}
	forgotten := requested(nil)
	if isOtherErasure(nil, own) || isOtherErasure(own, own) || isOtherErasure(own, forgotten) {
		t.Error("the awaited erasure is taken for another")
	}
}

func TestErasureThatHasMissedABucketIsNoSuccess(t *testing.T) {
	for unreached, want := range []error{nil, exit.ErrPartly} {
		e := &v1.Erasure{State: v1.Erasure_COMPLETE, UnreachedBuckets: uint32(unreached)}
		if err := checkReached(&v1.GetCompactionResponse{Erasures: []*v1.Erasure{e}}); !errors.Is(err, want) {
			t.Errorf("with %d unreached buckets: %v", unreached, err)
		}
	}
}
