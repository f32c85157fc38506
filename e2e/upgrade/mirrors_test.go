package upgrade

import (
	"fmt"
	"slices"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// The mirrors of feature level 21: "copying" has a copied group, and "promoted" has a record of its
// own. The value of each record is its offset.

const (
	mirrorsLevel = 21
	// A source has a record at firstCopied, and then at every copiedStep offsets.
	firstCopied, copiedStep = 5000, 10
)

// buildSourceBatch returns the n-th record of a source, and the unused offsets after it.
func buildSourceBatch(t *testing.T, n int) []byte {
	t.Helper()
	offset := storage.Offset(firstCopied + n*copiedStep)
	var b batch.SparseBuilder
	if err := b.AddCopied(&batch.Record{Value: fmt.Appendf(nil, "%d", offset)}, 0, offset); err != nil {
		t.Fatal(err)
	}
	data, err := b.Build(nil, batch.SparseOptions{Base: offset, End: storage.EndAfter(offset, copiedStep)})
	if err != nil {
		t.Fatal(err)
	}
	return data
}

func copyRecord(t *testing.T, c *client.Client, topic string, n int) {
	t.Helper()
	res := testcluster.Call(t, c.Mirrors().CopyBatches, &v1.CopyBatchesRequest{
		Topics: []string{topic}, Uids: []string{describeTopic(t, c, topic).GetUid()},
		Batches: []*v1.CopiedBatch{{Batch: buildSourceBatch(t, n)}},
	})
	if len(res.GetErrors()) > 0 {
		t.Fatalf("got %+v, want no errors", res)
	}
}

// copyGroup fails unless the group is new, or all its offsets were copied.
func copyGroup(t *testing.T, c *client.Client, offset int64) {
	t.Helper()
	res := testcluster.Call(t, c.Mirrors().CopyGroups, &v1.CopyGroupsRequest{
		Topic: "copying", Uid: describeTopic(t, c, "copying").GetUid(),
		Groups: []*v1.CopiedGroup{{Group: "remote", Offsets: []*v1.CopiedOffset{{Offset: offset}}}},
	})
	if len(res.GetErrors()) > 0 {
		t.Fatalf("got %+v, want no errors", res)
	}
}

func writeMirrors(t *testing.T, b *broker) {
	t.Helper()
	c := connect(t, "none", b)
	for _, topic := range []string{"copying", "promoted"} {
		testcluster.Call(t, c.Mirrors().CreateMirror, &v1.CreateMirrorRequest{
			Topic: topic, SourceCluster: "source", SourceTopicId: topic, StartOffsets: []int64{firstCopied},
		})
		copyRecord(t, c, topic, 0)
	}
	copyGroup(t, c, firstCopied+1)
	promote := &v1.PromoteMirrorRequest{Topic: "promoted", Uid: describeTopic(t, c, "promoted").GetUid()}
	testcluster.Call(t, c.Mirrors().PromoteMirror, promote)
	own := client.Record{Value: fmt.Append(nil, firstCopied+copiedStep)}
	if err := c.Produce(t.Context(), "promoted", own); err != nil {
		t.Fatal(err)
	}
}

// checkMirrors expects that the copy continues, unless the mirror was restored from the bucket.
func checkMirrors(t *testing.T, b *broker, c *client.Client, restored bool) {
	t.Helper()
	g := testcluster.Call(t, c.Groups().DescribeGroup, &v1.DescribeGroupRequest{Topic: "copying", Group: "remote"})
	if at := g.GetPositions(); len(at) != 1 || at[0].GetKafkaOffset() != firstCopied+1 {
		t.Errorf("the copied group is %v", g)
	}
	if c.Produce(t.Context(), "copying", client.Record{}) == nil {
		t.Fatal("the mirror has accepted a write")
	}
	counts := map[string]int64{"copying": 1, "promoted": 2}
	if !restored {
		copyRecord(t, c, "copying", 2)
		copyGroup(t, c, firstCopied+copiedStep)
		counts["copying"] = 3
	}
	for topic, count := range counts {
		k := openKafka(t, b, kgo.ConsumeTopics(topic))
		for n := range count {
			want := firstCopied + n*copiedStep
			if r := pollOne(t, k); r.Offset != want || string(r.Value) != fmt.Sprint(want) {
				t.Fatalf("%s has %q at offset %d, want offset %d", topic, r.Value, r.Offset, want)
			}
		}
		k.Close()
	}
}

// writeLatecomers adds what needs feature level 22: a checkpoint, a late record, and a mirror with
// the source's append times.
func writeLatecomers(t *testing.T, b *broker) {
	t.Helper()
	c := connect(t, "none", b)
	for _, topic := range []string{"standby", "late"} {
		testcluster.Call(t, c.Mirrors().CreateMirror, &v1.CreateMirrorRequest{
			Topic: topic, SourceCluster: "source", SourceTopicId: topic, StartOffsets: []int64{firstCopied},
			Overrides: map[string]string{"message.timestamp.type": "LogAppendTime"},
		})
		copyRecord(t, c, topic, 0)
	}
	for _, group := range []*v1.CopiedGroup{
		{Group: "remote", Offsets: []*v1.CopiedOffset{{Offset: firstCopied + copiedStep}}},
		{Group: "remote", Checkpoint: []*v1.CopiedOffset{{Offset: firstCopied + 1}}},
	} {
		testcluster.Call(t, c.Mirrors().CopyGroups, &v1.CopyGroupsRequest{
			Topic: "standby", Uid: describeTopic(t, c, "standby").GetUid(), Groups: []*v1.CopiedGroup{group},
		})
	}
	uid := describeTopic(t, c, "late").GetUid()
	testcluster.Call(t, c.Mirrors().PromoteMirror, &v1.PromoteMirrorRequest{Topic: "late", Uid: uid})
	testcluster.Call(t, c.Mirrors().AppendLateBatch, &v1.AppendLateBatchRequest{
		Topic: "late", Uid: uid, Batch: buildSourceBatch(t, 1),
	})
	checkLatecomers(t, c)
}

func checkLatecomers(t *testing.T, c *client.Client) {
	t.Helper()
	groups := testcluster.Call(t, c.Mirrors().RewindMirrorGroups, &v1.RewindMirrorGroupsRequest{
		Topic: "standby", Uid: describeTopic(t, c, "standby").GetUid(), DryRun: true,
	}).GetGroups()
	if len(groups) != 1 || groups[0].GetLacksCheckpoint() || groups[0].GetOffsets() != copiedStep-1 {
		t.Errorf("a rewind would move %v, want one group by %d offsets", groups, copiedStep-1)
	}
	late := testcluster.Call(t, c.Mirrors().ListMirrors, &v1.ListMirrorsRequest{Topic: "late"}).GetMirrors()[0]
	if got, want := late.GetLateEndOffsets(), []int64{firstCopied + 2*copiedStep}; !slices.Equal(got, want) {
		t.Errorf("the late records end at %v, want %v", got, want)
	}
}
