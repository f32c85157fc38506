package access

import (
	"log/slog"
	"slices"
	"strings"
	"testing"

	"connectrpc.com/connect/v2"
	"google.golang.org/protobuf/types/known/durationpb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

// startKeyedCluster has a bucket, and the topic shop.a with two records of the returned key.
func startKeyedCluster(t *testing.T) (*cluster, *v1.Payload) {
	bucket := "dir:" + t.TempDir() // it must outlive the broker
	c, key := startCluster(t, 1), &v1.Payload{Form: &v1.Payload_Text{Text: "anna@example.com"}}
	c.addTopics("shop.a")
	asAdmin(c, caller.UpdatePolicy, &v1.UpdatePolicyRequest{Settings: &v1.PolicySettings{TieringBucket: &bucket}})
	asAdmin(c, caller.Produce, &v1.ProduceRequest{Topic: "shop.a", Records: []*v1.Record{{Key: key}, {Key: key}}})
	return c, key
}

func TestErasureIsAuditedWithoutItsKey(t *testing.T) {
	t.Parallel()
	c, key := startKeyedCluster(t)
	c.Brokers[0].LogLevel.Set(slog.LevelDebug)
	manager := c.as(c.addUser(&v1.User{Name: "manager", Grants: principals["manage"]}), 0)
	api, ctx := malachiv1connect.NewCompactionServiceClient(manager.Client), t.Context()
	wantCode(t, failure(api.EraseKey(ctx, &v1.EraseKeyRequest{Topic: "shop.a"})), connect.CodeInvalidArgument)
	oversized := &v1.EraseKeyRequest{Topic: "shop.a", Key: key, KeySchemaHeader: make([]byte, 257)}
	wantCode(t, failure(api.EraseKey(ctx, oversized)), connect.CodeInvalidArgument)
	replaced := &v1.EraseKeyRequest{Topic: "shop.a", Key: key, Uid: strings.Repeat("1", 32)}
	wantCode(t, failure(api.EraseKey(ctx, replaced)), connect.CodeNotFound)
	plan, err := api.EraseKey(ctx, &v1.EraseKeyRequest{Topic: "shop.a", Key: key, DryRun: true})
	check(t, err)
	started, err := api.EraseKey(ctx, &v1.EraseKeyRequest{Topic: "shop.a", Key: key, Uid: plan.GetUid()})
	if err != nil || started.GetErasureId() != 1 {
		t.Fatalf("want the first erasure: %v, %v", started, err)
	}
	audited := 0
	for line := range strings.Lines(c.Brokers[0].Log.String()) {
		if strings.Contains(line, key.GetText()) {
			t.Errorf("the key is logged: %s", line)
		}
		if strings.Contains(line, "administrative call") && strings.Contains(line, "EraseKey") {
			audited++
		}
	}
	if audited != 5 {
		t.Errorf("%d of 5 calls are audited", audited)
	}
}

func TestErasureResolvesItsKeyWithoutTheGrantToRead(t *testing.T) {
	t.Parallel()
	c, key := startKeyedCluster(t)
	many := slices.Repeat([]*v1.Record{{Key: key}}, 200) // so that the oldest records are read too
	asAdmin(c, caller.Produce, &v1.ProduceRequest{Topic: "shop.a", Records: many})
	manager := c.as(c.addUser(&v1.User{Name: "manager", Grants: principals["manage"]}), 0)
	erase := malachiv1connect.NewCompactionServiceClient(manager.Client).EraseKey
	for _, invalid := range []*v1.EraseKeyRequest{
		{Topic: "shop.a", Key: key, DecodedKey: key},
		{Topic: "shop.a", Key: key, AcceptUndecoded: true},
		{Topic: "shop.a", Key: key, MarkerRetention: durationpb.New(0)},
	} {
		wantCode(t, failure(erase(t.Context(), invalid)), connect.CodeInvalidArgument)
	}
	got, err := erase(t.Context(), &v1.EraseKeyRequest{Topic: "shop.a", DecodedKey: key})
	if err != nil || len(got.GetForms()) != 1 || len(got.GetWarnings()) > 0 {
		t.Errorf("got %v, %v, want one form and no warning", got, err)
	}
}

func TestPreviewSamplesOnlyReadableTopics(t *testing.T) {
	t.Parallel()
	c, _ := startKeyedCluster(t)
	for i, user := range []*v1.User{{Name: "manager", Grants: principals["manage"]}, tenant("shop")} {
		got, err := c.as(c.addUser(user), 0).PreviewPolicy(t.Context(), &v1.PreviewPolicyRequest{
			Topic: "shop.a", Settings: &v1.PolicySettings{Compaction: new(true)},
		})
		if err != nil || len(got.GetTopics()) != 1 || (got.Topics[0].Compaction.SupersededRecords > 0) != (i > 0) {
			t.Errorf("%s: got %v, %v; want one topic, with superseded records shown: %t", user.Name, got, err, i > 0)
		}
	}
	if strings.Contains(c.Brokers[0].Log.String(), "read shop.a") {
		t.Error("the preview has caused a denial")
	}
}
