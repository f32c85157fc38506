package upgrade

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testhost"
	"github.com/malachilog/malachi/internal/testutil/testport"
)

func errorOf[T any](_ T, err error) error { return err }

func TestKafkaFeaturesNeedTheirLevels(t *testing.T) {
	b := newSingle(t, testhost.Binary(t))
	b.Dir, _ = frozen(t, "0.2.0-stopped")
	b.Kafka = testport.Reserve(t, 1)[0]
	t.Setenv("MALACHI_ADMIN_KEYS", hashTestKey(t, bootstrapKey))
	b.Start()
	defer b.Stop()
	ctx, c := t.Context(), connectAs(t, b, testKey(bootstrapKey))
	k, err := kgo.NewClient(kgo.SeedBrokers(b.Kafka))
	if err != nil {
		t.Fatal(err)
	}
	defer k.Close()
	create := func(req *v1.CreateTopicRequest) error { return errorOf(c.Admin().CreateTopic(ctx, req)) }
	update := func(req *v1.UpdateTopicRequest) error { return errorOf(c.Admin().UpdateTopic(ctx, req)) }
	grant := func(name string, g *v1.Grants) error {
		return errorOf(c.Access().PutUser(ctx, &v1.PutUserRequest{User: &v1.User{Name: name, Grants: g}}))
	}
	// Each of the calls must be refused below the level, and succeed at it.
	expectFrom := func(level int32, refusal string, calls func() []error) {
		t.Helper()
		for i, err := range calls() {
			if !strings.Contains(fmt.Sprint(err), refusal) {
				t.Errorf("call %d below level %d: %v", i, level, err)
			}
		}
		testcluster.Call(t, c.Admin().RaiseLevel, &v1.RaiseLevelRequest{Level: level})
		if err := errors.Join(calls()...); err != nil {
			t.Errorf("at level %d: %v", level, err)
		}
	}
	testcluster.Call(t, c.Admin().RaiseLevel, &v1.RaiseLevelRequest{Level: 12})
	testcluster.Call(t, c.Admin().CreateTopic, &v1.CreateTopicRequest{Name: "t", InitialRanges: 2})
	expectFrom(13, kerr.PolicyViolation.Message, func() []error {
		return []error{k.ProduceSync(ctx, &kgo.Record{Topic: "t", Value: []byte("v")}).FirstErr()}
	})
	expectFrom(14, "malachi cluster level 14", func() []error {
		d := testcluster.Call(t, c.Admin().DescribeTopic, &v1.DescribeTopicRequest{Name: "t"})
		if d.GetTopic().GetActiveRanges() != 2 {
			t.Error("a refused conversion has merged ranges")
		}
		forever := map[string]string{"retention.ms": "-1"}
		return []error{
			create(&v1.CreateTopicRequest{Name: "_t"}),
			create(&v1.CreateTopicRequest{Name: "partitioned", KafkaPartitions: 2}),
			create(&v1.CreateTopicRequest{Name: "overridden", Overrides: forever}),
			update(&v1.UpdateTopicRequest{Name: "t", Overrides: forever}),
			update(&v1.UpdateTopicRequest{Name: "t", KafkaPartitions: new(int32(1))}),
			grant("reader", &v1.Grants{Read: []string{"_t"}}),
		}
	})
	expectFrom(15, "malachi cluster level 15", func() []error {
		req := kmsg.FindCoordinatorRequest{CoordinatorKeys: []string{"g"}}
		res, err := req.RequestWith(ctx, k.SeedBrokers()[0])
		if err == nil && res.Coordinators[0].ErrorCode != 0 {
			err = errors.New(*res.Coordinators[0].ErrorMessage)
		}
		return []error{err, grant("member", &v1.Grants{Group: []string{"g"}})}
	})
}
