package scenarios

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// commitPartition commits one partition for the group "g" of a cluster with one broker.
func (f *fixture) commitPartition(partition int32, offset int64) {
	partitions := []kmsg.OffsetCommitRequestTopicPartition{{Partition: partition, Offset: offset}}
	res := ask[*kmsg.OffsetCommitResponse](f, f.Running()[0], &kmsg.OffsetCommitRequest{
		Group: "g", Generation: -1, Topics: []kmsg.OffsetCommitRequestTopic{{Topic: topic, Partitions: partitions}},
	})
	f.must(kerr.ErrorForCode(res.Topics[0].Partitions[0].ErrorCode))
}

// fetchOffsets returns the offsets of the group "g". A partition without a commit has -1.
func (f *fixture) fetchOffsets(partitions ...int32) (offsets []int64) {
	res := ask[*kmsg.OffsetFetchResponse](f, f.Running()[0], &kmsg.OffsetFetchRequest{
		Group: "g", Topics: []kmsg.OffsetFetchRequestTopic{{Topic: topic, Partitions: partitions}},
	})
	f.must(kerr.ErrorForCode(res.ErrorCode))
	for _, p := range res.Topics[0].Partitions {
		offsets = append(offsets, p.Offset)
	}
	return offsets
}

// The group has committed only the first of two partitions when the cluster is flushed.
func TestRewindRestartsAPartitionOnlyIfOutputMayBeLost(t *testing.T) {
	inv.Covers(t, "INV-B2")
	cluster := setup{brokers: 1, bucket: true}
	for name, c := range map[string]struct {
		afterFlush func(*fixture)
		restarts   bool
	}{
		"flushed": {func(*fixture) {}, false},
		"idle":    {func(f *fixture) { f.Sleep(2 * time.Minute) }, false},
		"trimmed": {func(f *fixture) {
			call(f, f.admin().TrimTopic, &v1.TrimTopicRequest{Topic: topic, BeforeKafkaOffsets: map[int32]int64{1: 2}})
			f.run("tiering", "flush")
		}, false},
		"lost-input": {func(f *fixture) {
			f.sendWithKafka(numbered(10, 12, 2))
			f.Sleep(time.Minute) // for a watermark
		}, true},
		"later-input": {func(f *fixture) {
			f.sendWithKafka(numbered(10, 12, 2))
			f.writeValue("output", "lost", 1)
			f.flush()
		}, true},
		"later-commit": {func(f *fixture) {
			f.writeValue("output", "lost", 1)
			f.commitPartition(1, 5)
			f.flush()
		}, true},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, cluster, func(f *fixture) {
				call(f, f.admin().CreateTopic, &v1.CreateTopicRequest{Name: topic, Nonce: topic, KafkaPartitions: 2})
				f.createTopic("output", 1, "")
				f.sendWithKafka(numbered(0, 10, 2))
				f.commitPartition(0, 5)
				f.run("tiering", "flush")
				c.afterFlush(f)
				f.PowerLoss(f.Running()...)

				n := f.newCluster(cluster)
				result := n.restoreFrom(f.Cluster.Bucket.URL, "--rewind-groups")
				n.requireExit(result, 0, "groups resume as of")
				want := []int64{5, -1}
				if c.restarts {
					want[1] = 0
				}
				if got := n.fetchOffsets(0, 1); !slices.Equal(got, want) {
					f.t.Errorf("the group has the offsets %v, want %v", got, want)
				}
				if isNamed := strings.Contains(result.Stdout, "group g restarts"); isNamed != c.restarts {
					f.t.Errorf("the group restarts: %t, but the plan is:\n%s", c.restarts, result.Stdout)
				}
			})
		})
	}
}

// The group g had committed only its first partition at the flush, and the group late nothing.
func TestPlainRestoreRewindsOnlyToKnownPositions(t *testing.T) {
	inv.Covers(t, "INV-B2")
	simulate(t, oneTiered, func(f *fixture) {
		call(f, f.admin().CreateTopic, &v1.CreateTopicRequest{Name: topic, Nonce: topic, KafkaPartitions: 2})
		f.createTopic("output", 1, "")
		f.sendWithKafka(numbered(0, 10, 2))
		f.commitPartition(0, 2)
		f.run("tiering", "flush")
		f.writeValue("output", "lost", 1)
		f.commitPartition(0, 5)
		f.commitPartition(1, 4)
		f.commitOffset(3, "late")
		f.flush() // the positions, but not the output
		f.PowerLoss(f.Running()...)
		from := f.Cluster.Bucket.URL
		requireOffsets := func(n *fixture, want ...int64) {
			f.t.Helper()
			if got := n.fetchOffsets(0, 1); !slices.Equal(got, want) {
				f.t.Errorf("the group has the offsets %v, want %v", got, want)
			}
			n.requireOffsets("late", "0@3")
		}

		n := f.newCluster(oneTiered)
		n.expect(0, "restore --yes --from "+from, "Consumer groups resume as of",
			"group g: no earlier position is known in partitions [1]", "group late: no earlier position is known, so")
		requireOffsets(n, 2, 4)
		n.commitPartition(0, 4)
		n.expect(0, "restore --yes --from "+from, "already restored")
		requireOffsets(n, 4, 4)

		for _, flags := range []string{"--rewind-groups=false", "--topic t"} {
			n = f.newCluster(oneTiered)
			n.expect(0, "restore --yes --from "+from+" "+flags)
			n.expect(0, "restore --yes --from "+from, "group g: its topic is already restored, and the group is not")
			requireOffsets(n, 5, 4)
		}
		n = f.newCluster(oneTiered)
		for _, planned := range call(n, n.admin().PlanRestore, &v1.PlanRestoreRequest{From: from}).GetTopics() {
			call(n, n.admin().RestoreTopic, &v1.RestoreTopicRequest{From: from, Uid: planned.GetUid()})
		}
		requireOffsets(n, 5, 4)
	})
}

// After the watermark, an operator resets a native and a Kafka group, and deletes a third.
func TestPlainRestoreMovesNoGroupForward(t *testing.T) {
	inv.Covers(t, "INV-B2")
	simulate(t, oneTiered, func(f *fixture) {
		f.createNumbered(10, "")
		f.createTopic("output", 1, "")
		f.countInGroup(f.Client, topic, "replay")
		f.commitOffset(5, "g", "gone")
		f.run("tiering", "flush")
		f.writeValue("output", "lost", 1)
		f.expect(0, "group reset t replay --to earliest")
		f.expect(0, "group delete t gone")
		f.commitPartition(0, 1)
		f.flush()
		f.PowerLoss(f.Running()...)

		n := f.newCluster(oneTiered)
		n.expect(0, "restore --yes --from "+f.Cluster.Bucket.URL, "group gone: it is not in the last backup")
		n.requireOffsets("g", "0@1")
		if got := n.countInGroup(n.Client, topic, "replay"); got != 10 {
			f.t.Errorf("the group that was reset reads %d records, want 10", got)
		}
	})
}
