package broker_test

import (
	"fmt"
	"testing"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/client/clienttest"
	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

func TestHeldTopicKeepsItsRecords(t *testing.T) {
	inv.Covers(t, "INV-F1")
	server := clienttest.Start(t)
	c := server.Client(t)
	admin := c.Admin()
	count := func(topic string) int {
		return len(testcluster.Call(t, newFetchClient(server).Fetch, &v1.FetchRequest{Topic: topic}).GetRecords())
	}
	write := func(topic string) {
		if err := c.Produce(t.Context(), topic, client.Record{Value: []byte("v")}); err != nil {
			t.Fatal(err)
		}
		testcluster.Call(t, admin.RollTopic, &v1.RollTopicRequest{Topic: topic})
	}
	// The second expiry shows that the scan after the change has visited every topic.
	awaitScan := func() {
		for range 2 {
			write("witness")
			testwait.Until(t, "the unprotected topic is empty", func() bool { return count("witness") == 0 })
		}
	}
	testcluster.Call(t, admin.CreatePolicy, &v1.CreatePolicyRequest{Name: "forever", Settings: &v1.PolicySettings{
		RetentionMaxBytes: &v1.MaxBytes{Bound: &v1.MaxBytes_Off{Off: true}},
	}})
	for topic, policy := range map[string]string{"witness": "", "inherits": "", "rebound": "forever"} {
		testcluster.Call(t, admin.CreateTopic,
			&v1.CreateTopicRequest{Name: topic, Policy: policy, DeletionProtection: topic != "witness"})
		write(topic)
	}
	nothing := &v1.UpdatePolicyRequest{
		Settings: &v1.PolicySettings{RetentionMaxBytes: &v1.MaxBytes{Bound: &v1.MaxBytes_Max{}}},
	}
	if r := testcluster.Call(t, admin.UpdatePolicy, nothing).
		GetReductions(); r.GetCount() != 2 ||
		r.GetHeldCount() != 1 {
		t.Errorf("the change of the policy: %v", r)
	}
	bind := &v1.UpdateTopicRequest{Name: "rebound", Policy: new("default")}
	if r := testcluster.Call(t, admin.UpdateTopic, bind).GetReductions(); r.GetHeldCount() != 1 {
		t.Errorf("the binding: %v", r)
	}
	awaitScan()
	if count("inherits") != 1 || count("rebound") != 1 {
		t.Fatalf("the held topics have %d and %d records", count("inherits"), count("rebound"))
	}

	nothing.ConfirmDeletion, bind.ConfirmDeletion = true, true
	testcluster.Call(t, admin.UpdatePolicy, nothing)
	awaitScan()
	if count("inherits") != 0 || count("rebound") != 1 {
		t.Fatalf("after confirming the policy, they have %d and %d records", count("inherits"), count("rebound"))
	}
	testcluster.Call(t, admin.UpdateTopic, bind)
	testwait.Until(t, "the confirmed binding deletes", func() bool { return count("rebound") == 0 })
}

func TestReductionsAreCountedAndPaged(t *testing.T) {
	inv.Covers(t, "INV-F1")
	const topics = 130
	admin := clienttest.Start(t).Client(t).Admin()
	for i := range topics {
		testcluster.Call(t, admin.CreateTopic, &v1.CreateTopicRequest{Name: fmt.Sprintf("t%03d", i)})
	}
	limit := &v1.PolicySettings{RetentionMaxBytes: &v1.MaxBytes{Bound: &v1.MaxBytes_Max{Max: 1 << 40}}}
	preview := &v1.PreviewPolicyRequest{Settings: limit, OnlyReductions: true}
	first := testcluster.Call(t, admin.PreviewPolicy, preview)
	preview.Page = &v1.PageRequest{PageToken: first.GetNextPageToken()}
	rest := testcluster.Call(t, admin.PreviewPolicy, preview).GetReductions().GetTopics()
	if len(rest) != topics-100 || rest[0].GetTopic() != "t100" {
		t.Errorf("the second page: %v", rest)
	}
	applied := testcluster.Call(t, admin.UpdatePolicy, &v1.UpdatePolicyRequest{Settings: limit})
	for _, r := range []*v1.Reductions{first.GetReductions(), applied.GetReductions()} {
		if r.GetCount() != topics || len(r.GetTopics()) != 100 || r.GetTopics()[99].GetTopic() != "t099" {
			t.Errorf("%d topics, of which %d are named", r.GetCount(), len(r.GetTopics()))
		}
	}
}
