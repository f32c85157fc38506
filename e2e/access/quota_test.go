package access

import (
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"connectrpc.com/connect/v2"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestRangeLimitBoundsAllTopicsOfAUser(t *testing.T) {
	t.Parallel()
	c := startCluster(t, 1)
	u := tenant("shop")
	u.Limits = &v1.UserLimits{Ranges: 7}
	shop, ctx := c.as(c.addUser(u), 0), t.Context()
	asAdmin(c, caller.CreateTopic, &v1.CreateTopicRequest{Name: "bank.a", InitialRanges: 8})
	check(t, failure(shop.CreateTopic(ctx, &v1.CreateTopicRequest{Name: "shop.a", InitialRanges: 2})))

	var created atomic.Int32
	var creating sync.WaitGroup
	for i := range 10 {
		creating.Go(func() {
			_, err := shop.CreateTopic(ctx, &v1.CreateTopicRequest{Name: fmt.Sprint("shop.", i), InitialRanges: 2})
			if err == nil {
				created.Add(1)
			} else if connect.CodeOf(err) != connect.CodeResourceExhausted {
				t.Error(err)
			}
		})
	}
	creating.Wait()
	if created.Load() != 2 {
		t.Errorf("created %d topics of 2 ranges, with room for 5 ranges", created.Load())
	}

	_, err := shop.UpdateTopic(ctx, &v1.UpdateTopicRequest{Name: "shop.a", Ranges: new(int32(4))})
	wantCode(t, err, connect.CodeResourceExhausted)
	if !strings.Contains(err.Error(), "8 active ranges, limit 7") {
		t.Errorf("a resize beyond the limit: %v", err)
	}
	// At the limit, changes that add nothing still pass.
	check(t, failure(shop.CreateTopic(ctx, &v1.CreateTopicRequest{Name: "shop.a", IfNotExists: true})))
	check(t, failure(shop.UpdateTopic(ctx, &v1.UpdateTopicRequest{Name: "shop.a", Ranges: new(int32(1))})))
	check(t, failure(shop.CreateTopic(ctx, &v1.CreateTopicRequest{Name: "shop.b", InitialRanges: 2})))
}
