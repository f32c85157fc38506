package health

import (
	"context"
	"errors"
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
	"github.com/malachilog/malachi/storage"
)

func TestDegradedBrokerRejectsClients(t *testing.T) {
	healthy, degrade := context.WithCancelCause(t.Context())
	defer degrade(nil)
	g := &gate{whileHealthy: func() context.Context { return healthy }} // a call that passes would panic
	errs := map[string]error{}
	g.checkQuorum = func(string) error { return storage.ErrUnavailable }
	_, errs["batch without a quorum"] = g.Produce(t.Context(), &v1.ProduceRequest{Batches: [][]byte{nil}})
	errs["long poll"] = g.guardRead(t.Context(), func(ctx context.Context) error {
		degrade(storage.ErrUnavailable)
		<-ctx.Done()
		return ctx.Err()
	})
	_, errs["produce"] = g.Produce(t.Context(), &v1.ProduceRequest{})
	_, errs["fetch"] = g.Fetch(t.Context(), &v1.FetchRequest{})
	_, errs["poll"] = g.Poll(t.Context(), &v1.PollRequest{})
	var stream malachiv1connect.FetchServiceSubscribeServerStream
	errs["subscribe"] = g.Subscribe(t.Context(), &v1.SubscribeRequest{}, stream)
	for call, err := range errs {
		if !errors.Is(err, storage.ErrUnavailable) {
			t.Errorf("%s: %v", call, err)
		}
	}
}
