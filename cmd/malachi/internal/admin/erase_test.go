package admin

import (
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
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
