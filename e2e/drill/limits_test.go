//go:build linux

package drill

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// TestGroupsAtTheLimitAreRestored backs up as many groups as a metadata shard accepts, and restores
// them in a new cluster.
func TestGroupsAtTheLimitAreRestored(t *testing.T) {
	skipUnlessLong(t)
	const groups = 100_000
	start := func(brokers int, bucket string) *cluster {
		c := newCluster(t, brokers)
		for _, b := range c.nodes {
			b.Bucket = bucket
		}
		c.Start()
		return c
	}
	bucket := "dir:" + t.TempDir()
	old := start(1, bucket)
	old.createTopic(topic, 1, "")
	sdk := old.client()
	if err := sdk.Produce(t.Context(), topic, client.Record{Value: []byte("1")}); err != nil {
		t.Fatal(err)
	}
	createGroup := func(n int) error {
		_, err := sdk.ResetGroup(t.Context(), topic, fmt.Sprint("group-", n), client.GroupReset{})
		return err
	}
	var creating errgroup.Group
	creating.SetLimit(64)
	for n := range groups {
		creating.Go(func() error { return createGroup(n) })
	}
	if err := creating.Wait(); err != nil {
		t.Fatal(err)
	}
	if err := createGroup(groups); !errors.Is(err, client.ErrTooLarge) {
		t.Fatalf("one group past the limit: %v", err)
	}
	testwait.NoError(t, "the topic is flushed", func() error {
		_, err := sdk.Admin().FlushTopic(t.Context(), &v1.FlushTopicRequest{Topic: topic})
		return err
	})
	old.nodes[0].Kill()

	sdk = start(3, "dir:"+t.TempDir()).client()
	plan, err := sdk.Admin().PlanRestore(t.Context(), &v1.PlanRestoreRequest{From: bucket})
	if err != nil || len(plan.GetTopics()) != 1 {
		t.Fatal(plan, err)
	}
	began := time.Now()
	done, err := sdk.Admin().RestoreTopic(t.Context(), &v1.RestoreTopicRequest{
		From: bucket, Cluster: plan.GetCluster(), Uid: plan.GetTopics()[0].GetUid(),
	})
	if err != nil || done.GetTopic().GetGroups() != groups {
		t.Fatal(done, err)
	}
	t.Logf("restored in %v", time.Since(began))
	for n := 0; n < groups; n += 1111 {
		g, err := sdk.Groups().DescribeGroup(t.Context(), &v1.DescribeGroupRequest{
			Topic: topic, Group: fmt.Sprint("group-", n),
		})
		if err != nil || g.GetLag() != 1 {
			t.Fatal(g, err)
		}
	}
}
