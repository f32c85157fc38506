package client

import (
	"context"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

type topicWithUID struct {
	malachiv1connect.ProduceServiceClient
	uid string
}

func (s topicWithUID) GetRoutes(context.Context, *malachiv1.GetRoutesRequest) (*malachiv1.GetRoutesResponse, error) {
	return &malachiv1.GetRoutesResponse{TopicUid: s.uid, Level: floorLevel}, nil
}

func TestOnlyARestoredClusterIsFollowed(t *testing.T) {
	inv.Covers(t, "INV-P11")
	for uid, want := range map[string]string{"same uid": "new", "same name only": "old"} {
		var pin clusterPin
		pin.id.Store(new("old"))
		pin.topics.Store("orders", "same uid")
		pin.followRestore(t.Context(), &server{produce: topicWithUID{uid: uid}}, "new")
		if got := *pin.id.Load(); got != want {
			t.Errorf("%s: the client is in the %s cluster", uid, got)
		}
	}
}
