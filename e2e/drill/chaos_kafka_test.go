package drill

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"google.golang.org/protobuf/types/known/durationpb"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
)

const (
	kafkaPort = ":9092"
	// The partitioned topic grows from minPartitions to maxPartitions.
	minPartitions, maxPartitions = 3, 8
	oneReplicaPolicy             = "one-replica"
)

// kafkaLoad is the part of a run that uses the Kafka listener.
type kafkaLoad struct {
	growing, converting *offsets
	// startWriter starts the writer of a partition of growing.
	startWriter func(partition int32)
}

// newKafkaClient returns a client that ends with ctx. It gives up on a broker sooner than by
// default, which shortens the rounds.
func (x *chaos) newKafkaClient(ctx context.Context, options ...kgo.Opt) *kgo.Client {
	var seeds []string
	for _, b := range x.c.nodes {
		seeds = append(seeds, b.Host+kafkaPort)
	}
	k, err := kgo.NewClient(append(options,
		kgo.SeedBrokers(seeds...), kgo.AlwaysRetryEOF(), kgo.RequestTimeoutOverhead(callTimeout),
		kgo.MetadataMinAge(writeInterval), kgo.MetadataMaxAge(callTimeout),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProduceRequestTimeout(6*time.Second),
		kgo.StopProducerOnDataLossDetected(),
		kgo.ConsumeResetOffset(kgo.NoResetOffset().AtStart()), kgo.FetchMaxWait(time.Second),
	)...)
	if err != nil {
		panic(err) // the options are invalid
	}
	x.background.Go(func() {
		<-ctx.Done()
		k.Close()
	})
	return k
}

// startKafkaClients adds a Kafka producer to an elastic topic, and adds two partitioned topics.
func (x *chaos) startKafkaClients(writing context.Context, elastic *history) {
	x.createPolicy(oneReplicaPolicy, &v1.PolicySettings{
		ReplicationFactor: new(int32(1)), Tiering: new(false), SegmentMaxAge: durationpb.New(time.Hour),
	})
	ctx := x.t.Context()
	growing, converting := x.createPartitioned("growing", minPartitions, ""), x.createPartitioned("converting", 2, "")
	converting.h.converts = true
	for i, h := range []*history{growing.h, converting.h} {
		tail, s := h.newView("sdk-read"), x.newSDK(i)
		h.live = append(h.live, tail)
		x.topics = append(x.topics, h)
		x.background.Go(func() { x.readWithSDK(ctx, s, tail) })
	}
	start := func(w kafkaStream, every time.Duration, keys ...string) {
		w.h.recordSend(keys[0])
		x.writers.Go(func() { x.writeWithKafka(writing, w, every, keys...) })
	}
	// An elastic topic needs one batch in flight for its guarantees. That batch spans all ranges.
	start(kafkaStream{x.newKafkaClient(ctx), elastic, nil, 0}, writeInterval/2, spreadKeys(kafkaWriter)...)
	start(kafkaStream{x.newKafkaClient(ctx), converting.h, converting, 0}, writeInterval, spreadKeys(kafkaWriter)...)

	producer := x.newKafkaClient(ctx, kgo.ProducerLinger(0))
	x.kafka.growing, x.kafka.converting = growing, converting
	x.kafka.startWriter = func(p int32) {
		start(kafkaStream{producer, growing.h, growing, p}, writeInterval, fmt.Sprint(kafkaWriter, "/", p))
	}
	for p := range int32(minPartitions) {
		x.kafka.startWriter(p)
	}
	// With a second key, partition 0 has several batches in flight.
	start(kafkaStream{producer, growing.h, growing, 0}, writeInterval/8, kafkaWriter+"/hot")

	hopper := x.newKafkaReader(growing, "kafka-read")
	growing.h.live = append(growing.h.live, hopper.view)
	x.background.Go(func() {
		for pause.For(ctx, writeInterval) == nil {
			_ = hopper.visitBroker(ctx) // the checker has seen the errors that matter
		}
	})
	x.startKafkaGroup(growing)
}

func (x *chaos) createPartitioned(name string, partitions int32, policy string) *offsets {
	req := &v1.CreateTopicRequest{Name: name, KafkaPartitions: partitions, Policy: policy, Nonce: name}
	x.administer("create "+name, func(ctx context.Context, api adminAPI) error {
		res, err := api.CreateTopic(ctx, req)
		if policy == "" { // the others are temporary
			x.uids[name] = res.GetTopic().GetUid()
		}
		return err
	})
	return newOffsets(newHistory(name, x.t.Errorf), partitions)
}

// kafkaStream is an idempotent producer's path to one partition.
type kafkaStream struct {
	producer  *kgo.Client
	h         *history
	offsets   *offsets // nil for an elastic topic
	partition int32
}

// writeWithKafka writes one record of each key at a time, at least once. Only the client retries.
func (x *chaos) writeWithKafka(writing context.Context, w kafkaStream, every time.Duration, keys ...string) {
	for ctx, next := x.t.Context(), writing; ; next = writing {
		var records []*kgo.Record
		for _, key := range keys {
			records = append(records, &kgo.Record{
				Topic: w.h.topic, Partition: w.partition, Key: []byte(key), Value: []byte(w.h.recordSend(key)),
			})
		}
		for _, result := range w.producer.ProduceSync(ctx, records...) {
			switch {
			case result.Err == nil:
				if w.offsets != nil {
					w.offsets.checkPlace(result.Record)
				}
				w.h.recordAck(string(result.Record.Key))
			case strings.Contains(result.Err.Error(), "invalid record partitioning choice"):
				w.producer.ForceMetadataRefresh() // the partition is new, and nothing was sent
				next = ctx
			default:
				x.reportFailure("produce with Kafka to "+w.h.topic, result.Err)
				return
			}
		}
		if pause.For(next, every) != nil {
			return
		}
	}
}

func (x *chaos) updateTopic(req *v1.UpdateTopicRequest) {
	x.administer("update "+req.GetName(), func(ctx context.Context, api adminAPI) error {
		_, err := api.UpdateTopic(ctx, req)
		return err
	})
}

// addPartition adds a partition with a new key, because a key that moves would lose its order.
func (x *chaos) addPartition(*rand.Rand) {
	o := x.kafka.growing
	if n := int32(len(o.copyKnowledge().ends)); n < maxPartitions {
		x.updateTopic(&v1.UpdateTopicRequest{Name: o.h.topic, KafkaPartitions: new(n + 1)})
		o.addPartition(n)
		x.kafka.startWriter(n)
	}
}

// convertTopic makes a topic elastic, and partitioned again after it has been written to.
func (x *chaos) convertTopic(*rand.Rand) {
	h := x.kafka.converting.h
	x.updateTopic(&v1.UpdateTopicRequest{Name: h.topic, KafkaPartitions: new(int32(0)), Ranges: new(int32(2))})
	x.reachGoals("while the topic is elastic", goals{h: h.planGoal(1)}, delays{})
	x.updateTopic(&v1.UpdateTopicRequest{Name: h.topic, KafkaPartitions: new(int32(2))})
}

// blockPartitions kills the only replica of some partitions. One producer and one consumer use all
// partitions of that topic, and must make progress in the others.
func (x *chaos) blockPartitions(at target) func() {
	const partitions = 16 // so that blocked and healthy ones share a leader
	o := x.createPartitioned(fmt.Sprint("blocked-", x.moves), partitions, oneReplicaPolicy)
	h := o.h
	h.live = []*view{h.newView("kafka-read")}
	ctx, closeClient := context.WithCancel(x.t.Context())
	writing, stopWriters := context.WithCancel(ctx)
	k := x.newKafkaClient(ctx, kgo.ConsumeTopics(h.topic))
	var writers sync.WaitGroup
	x.t.Cleanup(writers.Wait)
	for p := range int32(partitions) {
		key := fmt.Sprint(kafkaWriter, "/", p)
		h.recordSend(key)
		writers.Go(func() { x.writeWithKafka(writing, kafkaStream{k, h, o, p}, writeInterval, key) })
	}
	x.background.Go(func() {
		for ctx.Err() == nil {
			pollAndCheck(ctx, k, o, h.live[0])
		}
	})
	x.awaitGoals("before partitions are blocked", goals{h: h.planGoal(0)}, delays{})

	victim, blocked := x.c.primary(h.topic), 0
	for _, s := range x.c.segments(h.topic) {
		if s.GetState() == v1.Segment_OPEN && s.GetReplicas()[0] == victim.ID {
			blocked++
		}
	}
	victim.Kill()
	// It takes some seconds until the client sends the blocked partitions to the other brokers.
	for killed := time.Now(); time.Since(killed) < 2*faultDuration && !x.t.Failed(); {
		goal, began := h.planGoal(1), time.Now()
		x.retry("progress beside blocked partitions", func() error {
			if behind := h.findBehind(goal); len(behind["kafka-read"]) != blocked {
				return fmt.Errorf("%d partitions are blocked, but these wait: %v", blocked, behind)
			}
			return nil
		})
		at.waited.raise("beside-blocked", time.Since(began))
	}
	return func() {
		defer closeClient()
		x.launchElsewhere(victim, x.c.nodes[victim.Number%len(x.c.nodes)])
		stopWriters()
		x.awaitGoals("after partitions were blocked", goals{h: h.planGoal(0)}, delays{})
		writers.Wait()
		closeClient()
		x.deleteTopic(h.topic, "")
	}
}

// verifyPartitions runs after the writers have stopped. A new consumer must find every record at
// its acknowledged offset, and reach the end offsets.
func (x *chaos) verifyPartitions() {
	// A call that timed out may have made the topic elastic again.
	x.updateTopic(&v1.UpdateTopicRequest{Name: x.kafka.converting.h.topic, KafkaPartitions: new(int32(2))})
	for _, o := range []*offsets{x.kafka.growing, x.kafka.converting} {
		r := x.newKafkaReader(o, "final Kafka reader")
		x.retry("read "+o.h.topic+" with Kafka", func() error {
			if err := r.visitBroker(x.t.Context()); err != nil {
				return err
			}
			return o.compareWithEnds(r.positions)
		})
		r.checkEnd(o.h.copyAcked())
	}
	known := x.kafka.growing.copyKnowledge()
	if x.t.Logf("the Kafka group committed %d offsets in %d partitions", known.acks, len(known.ends)); known.acks == 0 {
		x.t.Error("no commit of the Kafka group succeeded")
	}
}
