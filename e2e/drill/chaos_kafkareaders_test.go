package drill

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/pause"
)

const kafkaGroup = "kafka-chaos"

// kafkaReader asks every broker in turn, also the faulty ones that a client would avoid. It sees
// each error code, because nothing retries its requests.
type kafkaReader struct {
	*view
	offsets   *offsets
	brokers   []*kgo.Broker
	positions map[int32]int64
	visits    int
}

func (x *chaos) newKafkaReader(o *offsets, name string) *kafkaReader {
	return &kafkaReader{
		view: o.h.newView(name), offsets: o, positions: map[int32]int64{},
		brokers: x.newKafkaClient(x.t.Context()).SeedBrokers(),
	}
}

// visitBroker checks the next broker's records, end offsets and commits. It returns nil if the
// broker has listed the start and the end of every partition.
func (r *kafkaReader) visitBroker(ctx context.Context) error {
	const latest, earliest = -1, -2
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	r.visits++
	b, before := r.brokers[r.visits%len(r.brokers)], r.offsets.copyKnowledge()
	partitions := slices.Sorted(maps.Keys(before.ends))
	var err error
	if len(r.positions) < len(partitions) {
		err = r.listOffsets(ctx, b, partitions, earliest, func(at place) {
			r.positions[at.partition] = cmp.Or(r.positions[at.partition], at.offset)
		})
	}
	r.fetchRecords(ctx, b)
	r.fetchCommits(ctx, b, partitions, before)
	checkEnd := func(end place) { r.offsets.checkListedEnd(before, end) }
	return errors.Join(err, r.listOffsets(ctx, b, partitions, latest, checkEnd))
}

func (r *kafkaReader) listOffsets(
	ctx context.Context, b *kgo.Broker, partitions []int32, timestamp int64, take func(place),
) error {
	topic := kmsg.ListOffsetsRequestTopic{Topic: r.h.topic}
	for _, p := range partitions {
		topic.Partitions = append(topic.Partitions,
			kmsg.ListOffsetsRequestTopicPartition{Partition: p, CurrentLeaderEpoch: -1, Timestamp: timestamp})
	}
	req := kmsg.ListOffsetsRequest{ReplicaID: -1, Topics: []kmsg.ListOffsetsRequestTopic{topic}}
	res, err := req.RequestWith(ctx, b)
	if err != nil {
		return err
	}
	for _, p := range res.Topics[0].Partitions {
		if failure := kerr.ErrorForCode(p.ErrorCode); r.offsets.checkOutcome(failure) {
			take(place{p.Partition, p.Offset})
		} else {
			err = failure
		}
	}
	return err
}

func (r *kafkaReader) fetchRecords(ctx context.Context, b *kgo.Broker) {
	req := kmsg.NewPtrFetchRequest()
	req.Topics = []kmsg.FetchRequestTopic{{Topic: r.h.topic}}
	for p, offset := range r.positions {
		req.Topics[0].Partitions = append(req.Topics[0].Partitions, kmsg.FetchRequestTopicPartition{
			Partition: p, CurrentLeaderEpoch: -1, FetchOffset: offset, PartitionMaxBytes: 64 << 10,
		})
	}
	res, err := req.RequestWith(ctx, b)
	if err != nil {
		return
	}
	for _, p := range res.Topics[0].Partitions {
		from := kgo.ProcessFetchPartitionOpts{Partition: p.Partition, Offset: r.positions[p.Partition]}
		page, next := kgo.ProcessFetchPartition(from, &p, kgo.DefaultDecompressor(), nil)
		r.offsets.checkOutcome(page.Err)
		r.positions[p.Partition] = next
		for _, record := range page.Records {
			r.offsets.checkPlace(record)
			r.checkRecord(string(record.Key), string(record.Value))
		}
	}
}

func (r *kafkaReader) fetchCommits(ctx context.Context, b *kgo.Broker, partitions []int32, before knowledge) {
	req := kmsg.OffsetFetchRequest{
		Group: kafkaGroup, Topics: []kmsg.OffsetFetchRequestTopic{{Topic: r.h.topic, Partitions: partitions}},
	}
	res, err := req.RequestWith(ctx, b)
	if err != nil || !r.offsets.checkOutcome(kerr.ErrorForCode(res.ErrorCode)) {
		return
	}
	for _, p := range res.Topics[0].Partitions {
		if r.offsets.checkOutcome(kerr.ErrorForCode(p.ErrorCode)) {
			r.offsets.checkCommitted(before, place{p.Partition, p.Offset})
		}
	}
}

// pollAndCheck returns the next records of a consumer.
func pollAndCheck(ctx context.Context, k *kgo.Client, o *offsets, v *view) []*kgo.Record {
	fetches := k.PollFetches(ctx)
	fetches.EachError(func(_ string, _ int32, err error) {
		if _, rejoins := errors.AsType[*kgo.ErrGroupSession](err); !rejoins && ctx.Err() == nil {
			o.checkOutcome(err)
		}
	})
	for r := range fetches.RecordsAll() {
		o.checkPlace(r)
		v.checkRecord(string(r.Key), string(r.Value))
	}
	return fetches.Records()
}

// startKafkaGroup keeps a dynamic and a static member running, and replaces each from time to time.
func (x *chaos) startKafkaGroup(o *offsets) {
	group := o.h.newView("kafka-group")
	group.redelivers = true
	o.h.live = append(o.h.live, group)
	for i, identity := range []kgo.Opt{kgo.ClientID("dynamic"), kgo.InstanceID("static")} {
		rng := rand.New(rand.NewPCG(x.seed, uint64(i+1)))
		x.background.Go(func() {
			for pause.For(x.t.Context(), time.Second) == nil {
				ctx, cancel := context.WithCancel(x.t.Context())
				k := x.newKafkaClient(ctx, identity, kgo.ConsumerGroup(kafkaGroup), kgo.ConsumeTopics(o.h.topic),
					kgo.DisableAutoCommit(), kgo.HeartbeatInterval(time.Second),
					kgo.SessionTimeout(6*time.Second), kgo.RebalanceTimeout(6*time.Second))
				for polls := 10 + rng.IntN(60); polls > 0 && pause.For(ctx, writeInterval) == nil; polls-- {
					commitOnce(ctx, k, o, pollAndCheck(ctx, k, o, group))
				}
				cancel()
			}
		})
	}
}

// commitOnce bypasses the client's retries, because the checker must know of every attempt.
func commitOnce(ctx context.Context, k *kgo.Client, o *offsets, processed []*kgo.Record) {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	coordinator, err := (&kmsg.FindCoordinatorRequest{CoordinatorKey: kafkaGroup}).RequestWith(ctx, k)
	if err != nil || coordinator.ErrorCode != 0 {
		return
	}
	req := kmsg.OffsetCommitRequest{Group: kafkaGroup, Topics: []kmsg.OffsetCommitRequestTopic{{Topic: o.h.topic}}}
	req.MemberID, req.Generation = k.GroupMetadata()
	acks := map[int32]func(){}
	for _, r := range slices.Backward(processed) {
		if acks[r.Partition] == nil {
			acks[r.Partition] = o.recordCommit(place{r.Partition, r.Offset + 1})
			req.Topics[0].Partitions = append(req.Topics[0].Partitions,
				kmsg.OffsetCommitRequestTopicPartition{Partition: r.Partition, Offset: r.Offset + 1, LeaderEpoch: -1})
		}
	}
	if res, err := req.RequestWith(ctx, k.Broker(int(coordinator.NodeID))); err == nil {
		for _, p := range res.Topics[0].Partitions {
			if p.ErrorCode == 0 {
				acks[p.Partition]()
			}
		}
	}
}
