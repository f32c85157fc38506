package coordinator

import (
	"testing"
	"testing/synctest"

	"github.com/malachilog/malachi/internal/core/demand"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/core/placement"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
)

func TestOnlyElasticTopicsSplitAutomatically(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		w.State.Policy.MaxRanges, w.State.Policy.SplitBytesPerSecond = 8, tiering.Max[uint64](1)
		uid, c := w.AddTopic("orders").UID, w.coordinator()
		for _, step := range []struct {
			partitions uint32
			ranges     int
		}{{1, 1}, {0, 2}} {
			if err := c.Repartition(t.Context(), step.partitions, 0, w.Topic(uid).Owners()[0].ID); err != nil {
				t.Fatal(err)
			}
			// A broker with a stale cache can decide this for a topic that has become partitioned.
			decision := demand.Decision{Cause: demand.CauseBytes}
			_, err := c.ReplaceAutomatically(t.Context(), decision, w.Topic(uid).Owners()[0].ID)
			if n := len(w.Topic(uid).Owners()); n != step.ranges {
				t.Fatalf("%+v: got %d ranges, and the error %v", step, n, err)
			}
		}
	})
}

func TestSegmentsOfSeveralRangesArePlacedInRotation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(t, brokerA, brokerB, brokerC)
		uid, c := storage.TopicUID{7}, w.coordinator()
		w.MustApply(&metadata.CreateTopic{Nonce: metadata.Nonce{7, 7}, UID: uid, Name: "t", InitialRanges: 16, Time: 1})
		for seq := range uint32(5) {
			primaries := map[storage.BrokerID]int{}
			for _, r := range w.Topic(uid).Owners() {
				set, err := c.placeSegment(storage.SegmentID{Range: r.ID, Seq: seq}, w.State.Policy)
				if err != nil {
					t.Fatal(err)
				}
				primaries[set[0]]++
			}
			if min(primaries[brokerA], primaries[brokerB], primaries[brokerC]) != 5 {
				t.Errorf("the primaries of segment %d: %v", seq, primaries)
			}
		}
	})
}

func TestPrimaryOfAPartitionIsItsKafkaLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		brokers := []storage.BrokerID{brokerA, brokerB, brokerC, brokerD}
		w := newWorld(t, brokers...)
		uid, c, used := w.AddTopic("orders").UID, w.coordinator(), map[storage.BrokerID]bool{}
		for count, next := 1, int32(0); count <= 24; count, next = count+1, partition.NextToSplit(count) {
			split := w.Topic(uid).RangeAt(partition.PositionOf(next))
			if err := c.Repartition(t.Context(), uint32(count), 0, split.ID); err != nil {
				t.Fatal(err)
			}
			for _, r := range w.Topic(uid).Owners() {
				leader := placement.ChooseFirst(placement.KeyOfPartition(uid, r.Partition.Number), brokers)
				used[leader] = true
				if r.Open.Primary() != leader {
					t.Fatalf(
						"partition %d of %d is on %v, want %s first",
						r.Partition.Number,
						count,
						r.Open.Replicas,
						leader,
					)
				}
			}
		}
		if len(used) != len(brokers) {
			t.Errorf("only %v lead a partition", used)
		}
	})
}
