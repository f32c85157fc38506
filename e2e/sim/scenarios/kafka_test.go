package scenarios

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/anishathalye/porcupine"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

// newKafka returns a client that gives up on a broker sooner than by default.
func (f *fixture) newKafka(options ...kgo.Opt) *kgo.Client {
	var listeners []string
	for _, b := range f.Brokers() {
		if b.Config.Kafka != "" {
			listeners = append(listeners, b.Config.Kafka)
		}
	}
	k, err := f.NewKafkaClient(append([]kgo.Opt{
		kgo.SeedBrokers(listeners...), kgo.AlwaysRetryEOF(), kgo.RequestTimeoutOverhead(callTimeout),
		kgo.MetadataMinAge(time.Second), kgo.MetadataMaxAge(callTimeout), kgo.DisableClientMetrics(),
		kgo.RecordPartitioner(kgo.ManualPartitioner()), kgo.ProduceRequestTimeout(6 * time.Second),
		kgo.StopProducerOnDataLossDetected(), kgo.FetchMaxWait(time.Second),
	}, options...)...)
	f.must(err)
	return k
}

// newKafkaProducer creates the topic, and connects to it.
func (f *fixture) newKafkaProducer(partitions int32, policy string, options ...kgo.Opt) *kgo.Client {
	call(f, f.admin().CreateTopic,
		&v1.CreateTopicRequest{Name: topic, Nonce: topic, KafkaPartitions: partitions, Policy: policy})
	return f.connectKafkaProducer(options...)
}

// connectKafkaProducer fetches the producer's ID first. The client does that under a mutex, for
// which a second partition would wait and stop the clock.
func (f *fixture) connectKafkaProducer(options ...kgo.Opt) *kgo.Client {
	k := f.newKafka(append(options, kgo.DefaultProduceTopic(topic))...)
	_, _, err := k.ProducerID(f.ctx)
	f.must(err)
	return k
}

// checkCode takes the error of a valid request, and reports whether it is nil.
func (f *fixture) checkCode(err error) bool {
	f.t.Helper()
	if code, ok := errors.AsType[*kerr.Error](err); ok && (!code.Retriable || code == kerr.UnknownTopicOrPartition) {
		f.report(fmt.Errorf("a final error for a valid request: %w", err))
	}
	return err == nil
}

// commitCall is a commit of a unique offset, or a read of the group's offset. 0 is no offset.
type commitCall struct {
	commit  bool
	offset  int64
	outcome outcome
}

var commitModel model[int64, commitCall] = func(offset int64, c commitCall) (bool, int64) {
	return c.commit || c.offset == offset, c.offset
}

// dropUnseen removes the commits with an unknown outcome that no read has returned.
func dropUnseen(h *history[commitCall]) *history[commitCall] {
	return &history[commitCall]{ops: slices.DeleteFunc(slices.Clone(h.ops), func(op porcupine.Operation) bool {
		c := op.Input.(commitCall)
		readsIt := func(r commitCall) bool { return !r.commit && r.offset == c.offset }
		return c.outcome == unknown && h.count(readsIt) == 0
	})}
}

// partition is what the clients of partition 0 know.
type partition struct {
	f       *fixture
	commits history[commitCall]

	mu        sync.Mutex
	values    map[int64]string // acknowledged or fetched, by offset
	offsets   map[string]int64
	end       int64 // the highest that a client has seen
	committed int64 // the highest that was sent
}

func (p *partition) getEnd() int64 {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.end
}

// checkPlace takes an acknowledged or a fetched record.
func (p *partition) checkPlace(r *kgo.Record) {
	p.mu.Lock()
	defer p.mu.Unlock()
	value := string(r.Value)
	if other, known := p.values[r.Offset]; known && other != value {
		p.f.t.Errorf("offset %d names the records %s and %s", r.Offset, other, value)
	}
	if other, known := p.offsets[value]; known && other != r.Offset {
		p.f.t.Errorf("record %s has the offsets %d and %d", value, other, r.Offset)
	}
	p.values[r.Offset], p.offsets[value], p.end = value, r.Offset, max(p.end, r.Offset+1)
}

func (p *partition) checkEnd(b *kgo.Broker) bool {
	req := kmsg.ListOffsetsRequest{ReplicaID: -1, Topics: []kmsg.ListOffsetsRequestTopic{{
		Topic: topic, Partitions: []kmsg.ListOffsetsRequestTopicPartition{{CurrentLeaderEpoch: -1, Timestamp: -1}},
	}}}
	before := p.getEnd()
	res, err := req.RequestWith(p.f.within(callTimeout), b)
	if err != nil || !p.f.checkCode(kerr.ErrorForCode(res.Topics[0].Partitions[0].ErrorCode)) {
		return false
	}
	end := res.Topics[0].Partitions[0].Offset
	if end < before {
		p.f.t.Errorf("the end fell from %d to %d", before, end)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.end = max(p.end, end)
	return true
}

// fetch returns the next records of a consumer, and advances its offset.
func (p *partition) fetch(b *kgo.Broker, offset *int64) []*kgo.Record {
	req := kmsg.NewPtrFetchRequest()
	req.Topics = []kmsg.FetchRequestTopic{{Topic: topic, Partitions: []kmsg.FetchRequestTopicPartition{
		{CurrentLeaderEpoch: -1, FetchOffset: *offset, PartitionMaxBytes: 64 << 10},
	}}}
	res, err := req.RequestWith(p.f.within(callTimeout), b)
	if err != nil {
		return nil
	}
	page, next := kgo.ProcessFetchPartition(
		kgo.ProcessFetchPartitionOpts{Offset: *offset}, &res.Topics[0].Partitions[0], kgo.DefaultDecompressor(), nil)
	p.f.checkCode(page.Err)
	for _, r := range page.Records {
		p.checkPlace(r)
	}
	*offset = next
	return page.Records
}

// commit sends a new offset, if there is one. Any error leaves the outcome unknown.
func (p *partition) commit(b *kgo.Broker) bool {
	p.mu.Lock()
	c, fresh := commitCall{commit: true, offset: p.end, outcome: unknown}, p.end > p.committed
	p.committed = p.end
	p.mu.Unlock()
	if !fresh {
		return false
	}
	req := kmsg.OffsetCommitRequest{Group: "g", Generation: -1, Topics: []kmsg.OffsetCommitRequestTopic{{
		Topic: topic, Partitions: []kmsg.OffsetCommitRequestTopicPartition{{Offset: c.offset, LeaderEpoch: -1}},
	}}}
	from := p.commits.now()
	res, err := req.RequestWith(p.f.within(callTimeout), b)
	if err == nil && p.f.checkCode(kerr.ErrorForCode(res.Topics[0].Partitions[0].ErrorCode)) {
		c.outcome = okay
	}
	p.commits.end(from, c.outcome, c)
	return c.outcome == okay
}

func (p *partition) fetchCommit(b *kgo.Broker) {
	req := kmsg.OffsetFetchRequest{
		Group: "g", Topics: []kmsg.OffsetFetchRequestTopic{{Topic: topic, Partitions: []int32{0}}},
	}
	from := p.commits.now()
	res, err := req.RequestWith(p.f.within(callTimeout), b)
	if err == nil && p.f.checkCode(kerr.ErrorForCode(res.ErrorCode)) &&
		p.f.checkCode(kerr.ErrorForCode(res.Topics[0].Partitions[0].ErrorCode)) {
		p.commits.end(from, okay, commitCall{offset: max(0, res.Topics[0].Partitions[0].Offset)})
	}
}

// An idempotent producer has several batches in flight. The other clients ask every broker, also
// the faulty ones that a Kafka client would avoid, and see each error code.
func TestKafkaOffsetsAndCommitsNeverGoBack(t *testing.T) {
	inv.Covers(t, "INV-W1", "INV-W2", "INV-W3", "INV-W4")
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		producer, w := f.newKafkaProducer(1, "", kgo.ProducerLinger(0)), f.newWorkers()
		p := &partition{f: f, values: map[int64]string{}, offsets: map[string]int64{}}
		byName := kgo.MaxVersions(kversion.V2_4_0()) // the requests have no topic IDs
		var sent atomic.Int64
		for range 3 {
			w.start(func(*rand.Rand) bool {
				r := &kgo.Record{Value: fmt.Append(nil, sent.Add(1))}
				err := producer.ProduceSync(f.ctx, r).FirstErr()
				f.report(err)
				if err == nil {
					p.checkPlace(r)
				}
				return err == nil
			})
		}
		for i := range f.Brokers() {
			// Requests on one connection wait for each other, so each worker has its own client.
			reader, committer := f.newKafka(byName).SeedBrokers()[i], f.newKafka(byName).SeedBrokers()[i]
			var offset int64
			w.start(func(*rand.Rand) bool {
				p.fetchCommit(reader)
				p.checkEnd(reader)
				p.fetch(reader, &offset)
				return false
			})
			w.start(func(*rand.Rand) bool {
				p.commit(committer)
				return false
			})
		}
		w.runFaults(f.pickPrimary)
		for _, b := range f.newKafka(byName).SeedBrokers() {
			read, offset := 0, int64(0)
			f.until("a consumer reaches the end", func() bool {
				read += len(p.fetch(b, &offset))
				return p.checkEnd(b) && offset == p.getEnd()
			})
			p.fetchCommit(b)
			if read != int(sent.Load()) {
				f.t.Errorf("read %d of %d records", read, sent.Load())
			}
		}
		if p.commits.count(func(c commitCall) bool { return c.outcome == okay }) < 50 ||
			p.commits.count(func(c commitCall) bool { return !c.commit && c.offset > 0 }) < 50 {
			f.t.Error("too few commits were made or read")
		}
		commitModel.require(f.scenario, "the group", dropUnseen(&p.commits))
	})
}

func TestCommitModelDetectsViolations(t *testing.T) {
	inv.Covers(t, "INV-H1")
	first, second, maybe := commitCall{true, 1, okay}, commitCall{true, 2, okay}, commitCall{true, 1, unknown}
	for name, c := range map[string]struct {
		legal bool
		calls []commitCall
	}{
		"unknown, applied late": {true, []commitCall{maybe, second, {offset: 2}, {offset: 1}}},
		"unknown, not applied":  {true, []commitCall{maybe, {}}},
		"no offset":             {false, []commitCall{first, {}}},
		"an earlier offset":     {false, []commitCall{first, second, {offset: 1}}},
		"never committed":       {false, []commitCall{maybe, {offset: 2}}},
	} {
		h := sequence(c.calls, func(c commitCall) bool { return c.outcome == unknown })
		commitModel.expect(t, c.legal, name, dropUnseen(h))
	}
}

// franz-go refuses to use a name for which it has seen two IDs.
func TestLaggingBrokerDoesNotReportTheIDOfADeletedTopic(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		create := func(nonce string) {
			call(f, f.admin().CreateTopic, &v1.CreateTopicRequest{Name: topic, Nonce: nonce, KafkaPartitions: 1})
		}
		lagging := f.newKafka().SeedBrokers()[2]
		readIDs := func() (ids [2][16]byte) { // by name, and in the list of all topics
			for i, topics := range [][]kmsg.MetadataRequestTopic{{{Topic: new(topic)}}, nil} {
				res, err := (&kmsg.MetadataRequest{Topics: topics}).RequestWith(f.ctx, lagging)
				f.must(err)
				f.must(kerr.ErrorForCode(res.Topics[0].ErrorCode))
				ids[i] = res.Topics[0].TopicID
			}
			return ids
		}
		create("first")
		deleted, none := readIDs(), [2][16]byte{}
		f.isolate(f.Brokers()[2:], f.Brokers()[:2])
		f.deleteTopic()
		create("second")
		if ids := readIDs(); ids != none {
			f.t.Errorf("an isolated broker reports the IDs %x; the deleted topic had %x", ids, deleted)
		}
		f.Net.Heal()
		f.until("the broker reports the new ID", func() bool {
			ids := readIDs()
			return ids[0] == ids[1] && ids != none && ids != deleted
		})
	})
}

// One producer and one consumer use all partitions, of which some lose their only replica.
func TestBlockedPartitionsDoNotDelayOthers(t *testing.T) {
	skipIfShort(t)
	simulate(t, setup{}, func(f *fixture) {
		const partitions = 16 // so that blocked and healthy ones share a leader
		f.createPolicy("single", &v1.PolicySettings{ReplicationFactor: new(int32(1))})
		k, w := f.newKafkaProducer(partitions, "single", kgo.ConsumeTopics(topic)), f.newWorkers()
		var sent, read [partitions]atomic.Int64
		for p := range int32(partitions) {
			w.start(func(*rand.Rand) bool {
				r := &kgo.Record{Partition: p, Value: fmt.Append(nil, sent[p].Add(1))}
				f.report(k.ProduceSync(f.ctx, r).FirstErr())
				return true
			})
		}
		go func() {
			for f.ctx.Err() == nil {
				fetches := k.PollFetches(f.ctx)
				fetches.EachError(func(_ string, _ int32, err error) { f.checkCode(err) })
				for r := range fetches.RecordsAll() {
					if want := fmt.Sprint(read[r.Partition].Add(1)); string(r.Value) != want {
						f.t.Errorf("partition %d has record %s instead of %s", r.Partition, r.Value, want)
					}
				}
			}
		}()
		awaitAllBut := func(blocked int, more int64) {
			var goals [partitions]int64
			for p := range goals {
				goals[p] = sent[p].Load() + more
			}
			f.until(fmt.Sprintf("all but %d partitions are read", blocked), func() bool {
				behind := 0
				for p, goal := range goals {
					if read[p].Load() < goal {
						behind++
					}
				}
				return behind == blocked
			})
		}
		awaitAllBut(0, 1)
		victim := f.pickPrimary()
		blocked := slices.DeleteFunc(f.listSegments(topic, v1.Segment_OPEN), func(s *v1.Segment) bool {
			return s.GetReplicas()[0] != idOf(victim)
		})
		f.Kill(victim)
		// It takes some seconds until the client sends the blocked partitions to the other brokers.
		for killed := time.Now(); time.Since(killed) < 20*time.Second; {
			awaitAllBut(len(blocked), 1)
		}
		f.start(victim)
		w.stop()
		awaitAllBut(0, 0)
	})
}
