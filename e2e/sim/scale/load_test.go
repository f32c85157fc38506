package scale

import (
	"cmp"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
)

// topic describes a topic and its load. The key space is divided into equal slices. Each slice gets
// one record in each interval, whose size follows from the rate.
type topic struct {
	name string
	// policy defaults to "default".
	policy string
	// ranges is the initial number of ranges or Kafka partitions. Default 1.
	ranges int
	// slices defaults to ranges, and must equal it for Kafka. A range can split only if it has
	// several slices or keys.
	slices int
	// keys is the number of keys that each slice uses in turn. Default 1.
	keys int
	// rate is in MB/s at full scale, for the whole topic.
	rate float64
	// interval defaults to 5 s.
	interval time.Duration
	// members is the size of the topic's consumer group, which has the topic's name.
	members int
	// moreGroups is the number of further groups of that size.
	moreGroups int
	// readers is the number of consumers without a group. Each reads the whole topic.
	readers int
	// work is the time that a consumer takes for each record.
	work time.Duration
	// stagger adds a time below it to that, which is random but constant for each consumer. The
	// groups of a topic would otherwise commit at the same moments.
	stagger time.Duration
}

// load is the producer and the consumers of one topic. It is safe for concurrent use.
type load struct {
	rig   *rig
	topic topic
	// sent, acked and delivered count records. Every reader and every group adds to delivered.
	sent, acked, delivered atomic.Int64

	mu        sync.Mutex
	rate      float64
	processed []int // records, by member
	failures  []error
}

// addTopic creates a topic, and starts its producer and its consumers. They run until the test
// ends.
func (r *rig) addTopic(spec topic) *load {
	r.t.Helper()
	spec.ranges = cmp.Or(spec.ranges, 1)
	spec.slices = cmp.Or(spec.slices, spec.ranges)
	spec.keys = cmp.Or(spec.keys, 1)
	spec.interval = cmp.Or(spec.interval, 5*time.Second)
	req := &v1.CreateTopicRequest{Name: spec.name, Nonce: spec.name, Policy: spec.policy}
	if r.options.kafka {
		req.KafkaPartitions = int32(spec.ranges)
	} else {
		req.InitialRanges = int32(spec.ranges)
	}
	call(r, r.Client.Admin().CreateTopic, req)

	l := &load{rig: r, topic: spec, rate: spec.rate}
	r.loads = append(r.loads, l)
	send := l.newProducer()
	for slice := range spec.slices {
		rng := rand.New(rand.NewPCG(r.seed, uint64(len(r.loads)<<16+slice)))
		r.workers.Go(func() { l.produce(slice, send, rng) })
	}
	l.addMembers(spec.members)
	for i := range spec.moreGroups * spec.members {
		l.startConsumer(l.nameGroup(1+i/spec.members), func() {})
	}
	for range spec.readers {
		l.startConsumer("", func() {})
	}
	return l
}

// addSkewedTopics adds the topics t1 to tN. They are like spec, but share its rate, and the n-th
// gets 1/n of the rate of the first.
func (r *rig) addSkewedTopics(count int, spec topic) (loads []*load) {
	r.t.Helper()
	var weights float64
	for n := 1; n <= count; n++ {
		weights += 1 / float64(n)
	}
	first := spec.rate / weights
	for n := 1; n <= count; n++ {
		spec.name = fmt.Sprint("t", n)
		spec.rate = first / float64(n)
		loads = append(loads, r.addTopic(spec))
	}
	return loads
}

// setRate changes the rate of the topic, in MB/s at full scale.
func (l *load) setRate(rate float64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.rate = rate
}

// stop stops the writes, until the next setRate. The consumers continue.
func (l *load) stop() { l.setRate(0) }

// takeProcessed returns how many records each member has processed since the last call.
func (l *load) takeProcessed() []int {
	l.mu.Lock()
	defer l.mu.Unlock()
	processed := l.processed
	l.processed = make([]int, len(processed))
	return processed
}

func (l *load) addFailure(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.failures = append(l.failures, err)
}

func (l *load) checkFailures() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.failures) > 0 {
		l.rig.t.Errorf("topic %s: got %d failures, want none; the first: %v",
			l.topic.name, len(l.failures), l.failures[0])
	}
}

// sendFunc writes a record to a slice without waiting, and calls done with the result.
type sendFunc func(slice int, key, value []byte, done func(error))

func (l *load) newProducer() sendFunc {
	r := l.rig
	if r.options.kafka {
		k, err := r.NewKafkaClient(kgo.DefaultProduceTopic(l.topic.name),
			kgo.ProducerBatchCompression(kgo.NoCompression()), kgo.RecordPartitioner(kgo.ManualPartitioner()))
		r.must(err)
		return func(slice int, _, value []byte, done func(error)) {
			// The records have no keys, because no partitioner would put them into these
			// partitions.
			record := &kgo.Record{Partition: int32(slice), Value: value}
			k.Produce(r.ctx, record, func(_ *kgo.Record, err error) { done(err) })
		}
	}
	c, err := r.NewClient(client.Config{Compression: client.CompressionNone})
	r.must(err)
	return func(_ int, key, value []byte, done func(error)) {
		record := client.Record{Key: key, Value: value}
		if err := c.ProduceAsync(r.ctx, l.topic.name, record, func(res client.Result) { done(res.Err) }); err != nil {
			done(err)
		}
	}
}

// produce writes the records of one slice.
func (l *load) produce(slice int, send sendFunc, rng *rand.Rand) {
	spec := l.topic
	keys := findKeys(slice, spec.slices, spec.keys)
	wait := time.Duration(rng.Int64N(int64(spec.interval))) // the slices do not write in step
	for i := 0; pause.For(l.rig.ctx, wait) == nil; i++ {
		wait = spec.interval
		l.mu.Lock()
		rate := l.rate
		l.mu.Unlock()
		if rate == 0 {
			continue
		}
		size := rate * megabyte / shrink * spec.interval.Seconds() / float64(spec.slices)
		size *= 0.8 + 0.4*rng.Float64() // real ranges do not fill in step either
		l.sent.Add(1)
		send(slice, keys[i%len(keys)], make([]byte, int(size)), l.finishWrite)
	}
}

func (l *load) finishWrite(err error) {
	if err != nil {
		l.addFailure(fmt.Errorf("write: %w", err))
		return
	}
	l.acked.Add(1)
}

// findKeys returns count keys in one of several equal slices of the key space.
func findKeys(slice, slices, count int) (keys [][]byte) {
	for n := 0; len(keys) < count; n++ {
		key := []byte(strconv.Itoa(n))
		top := uint64(storage.PositionOfKey(key)) >> 32
		if int(top*uint64(slices)>>32) == slice {
			keys = append(keys, key)
		}
	}
	return keys
}

// nameGroup returns the name of one of the topic's groups, counted from 0.
func (l *load) nameGroup(index int) string {
	if index == 0 {
		return l.topic.name
	}
	return fmt.Sprint(l.topic.name, "-", index)
}

// addMembers adds members to the topic's group.
func (l *load) addMembers(n int) {
	for range n {
		l.mu.Lock()
		member := len(l.processed)
		l.processed = append(l.processed, 0)
		l.mu.Unlock()
		l.startConsumer(l.topic.name, func() {
			l.mu.Lock()
			defer l.mu.Unlock()
			l.processed[member]++
		})
	}
}

// startConsumer starts a member of a group, or a reader if group is "". It has a client of its own.
func (l *load) startConsumer(group string, onRecord func()) {
	r := l.rig
	extra := rand.N(l.topic.stagger + 1)
	process := func() {
		work := l.topic.work + extra
		if work == 0 || pause.For(r.ctx, work) == nil {
			onRecord()
			l.delivered.Add(1)
		}
	}
	consume := l.consumeNative
	if r.options.kafka {
		consume = l.consumeKafka
	}
	r.workers.Go(func() {
		if err := consume(group, process); r.ctx.Err() == nil {
			l.addFailure(fmt.Errorf("a consumer ended: %w", err))
		}
	})
}

func (l *load) consumeNative(group string, process func()) error {
	c, err := l.rig.NewClient(client.Config{})
	if err != nil {
		return err
	}
	var records func(func(client.Record, error) bool)
	if group == "" {
		consumer, err := c.Consume(l.topic.name, client.ConsumeConfig{From: client.Earliest()})
		if err != nil {
			return err
		}
		records = consumer.Records(l.rig.ctx)
	} else {
		member, err := c.ConsumeGroup(l.topic.name, group, client.GroupConfig{From: client.Earliest()})
		if err != nil {
			return err
		}
		records = member.Records(l.rig.ctx)
	}
	for _, err := range records {
		if err != nil {
			return err
		}
		process()
	}
	return nil
}

func (l *load) consumeKafka(group string, process func()) error {
	options := []kgo.Opt{kgo.ConsumeTopics(l.topic.name)}
	if group != "" {
		// A commit that overlaps a rebalance waits for a mutex, which stops the simulated clock.
		// The loop therefore commits by itself, once a second like a native member.
		options = append(options, kgo.ConsumerGroup(group), kgo.Balancers(kgo.RangeBalancer()),
			kgo.DisableAutoCommit(), kgo.BlockRebalanceOnPoll())
	}
	k, err := l.rig.NewKafkaClient(options...)
	if err != nil {
		return err
	}
	defer k.CloseAllowingRebalance()
	var committed time.Time
	for {
		fetches := k.PollFetches(l.rig.ctx)
		err := fetches.Err()
		// The client reports the loss of its coordinator, but joins again by itself.
		if _, rejoins := errors.AsType[*kgo.ErrGroupSession](err); err != nil && !rejoins {
			return err
		}
		for range fetches.NumRecords() {
			process()
		}
		if group != "" && time.Since(committed) >= time.Second {
			committed = time.Now()
			_ = k.CommitUncommittedOffsets(l.rig.ctx) // a rebalance can refuse it
		}
		k.AllowRebalance()
	}
}
