package sim

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

var writerNames = []string{"alice", "bob"}

// lostReplyTime is how long a writer gets no replies, unless a step needs its result.
const lostReplyTime = 8 * time.Second

// writer is an application whose clients live across steps. It makes one call at a time, and has
// keys of its own, so their order is known whatever its calls overlap.
type writer struct {
	name string
	line *world.Line
	sdk  *client.Client

	named *client.NamedProducer
	// producer and sequence identify its requests without the SDK.
	producer string
	sequence uint64
	// uncompared is the error of a retry whose original was rewritten (producing.md), or nil.
	uncompared error

	plain, transactional kafkaProducer
	staged               []write // by its open Kafka transaction
}

// write is a record and its topic.
type write struct {
	topic  *model.Topic
	record *model.Record
	sent   *kgo.Record // if its acknowledgment has an offset
}

// kafkaProducer is replaced when a topic that it knows is converted or created again.
type kafkaProducer struct {
	*kgo.Client
	codec       uint8
	conversions map[*model.Topic]int
}

func (p *kafkaProducer) isOutdated(c *model.Cluster) bool {
	for t, conversions := range p.conversions {
		if c.Topic(t.Name) != t || t.Conversions != conversions {
			return true
		}
	}
	return false
}

func (p *kafkaProducer) close() {
	if p.Client != nil {
		p.Close()
	}
	*p = kafkaProducer{}
}

func (r *run) openWriter(name string) *writer {
	if r.writers[name] == nil {
		w := &writer{name: name, line: r.world.NewLine(), producer: r.newValue()}
		w.sdk = r.newClientOf(name, client.Config{
			HTTPClient: w.line.HTTPClient(), Compression: pick(r.rng, []string{"none", "s2", "zstd"}),
			Lanes: 1 + r.rng.IntN(4), MaxBatchRecords: []int{2, 100}[r.rng.IntN(2)],
		})
		r.writers[name] = w
	}
	return r.writers[name]
}

// newStranger returns a writer for prepareRequest that no other step uses.
func (r *run) newStranger() *writer { return &writer{line: r.world.NewLine(), producer: r.newValue()} }

func (r *run) closeWriters() {
	for _, w := range r.writers {
		w.plain.close()
		w.transactional.close()
		r.must(w.sdk.Close(r.newContext()))
	}
	clear(r.writers)
}

// openKafka makes sure that one of a writer's producers can write to a topic.
func (r *run) openKafka(w *writer, p *kafkaProducer, t *model.Topic, options ...kgo.Opt) {
	if p.isOutdated(r.model) {
		p.close()
	}
	if p.Client == nil {
		codecs := []kgo.CompressionCodec{
			kgo.NoCompression(), kgo.GzipCompression(), kgo.SnappyCompression(), kgo.Lz4Compression(),
			kgo.ZstdCompression(),
		}
		codec := uint8(r.rng.IntN(len(codecs)))
		options = append(options, kgo.Dialer(w.line.Dial), kgo.ProducerBatchMaxBytes(1024),
			kgo.ProducerBatchCompression(codecs[codec]))
		k := r.newKafkaProducer(append(options, r.signInAs(w.name)...)...)
		*p = kafkaProducer{Client: k, conversions: map[*model.Topic]int{}, codec: codec}
	}
	p.conversions[t] = t.Conversions
}

// encode is toKafka, and tells the model the producer's codec.
func (p *kafkaProducer) encode(t *model.Topic, records ...*model.Record) []*kgo.Record {
	for _, record := range records {
		record.Codec = p.codec
	}
	return toKafka(t, records...)
}

// stageRecords returns n records that the model does not expect yet. Their values compress well.
func (r *run) stageRecords(w *writer, t *model.Topic, n int, route model.Route) (all []*model.Record) {
	for range n {
		key, value := w.nameKey(route, r.rng.IntN(len(keys))), r.newValue()+strings.Repeat(".", r.rng.IntN(200))
		switch r.rng.IntN(12) {
		case 0:
			key = ""
		case 1:
			value = model.Empty
		case 2:
			if route != model.Native { // a native tombstone has limits while partitions are added
				value = ""
			}
		}
		all = append(all, t.Stage(key, value, route))
	}
	return all
}

func (w *writer) nameKey(route model.Route, n int) string { return fmt.Sprint(w.name, route, "/", n) }

func listWrites(t *model.Topic, records []*model.Record) (all []write) {
	for _, record := range records {
		all = append(all, write{topic: t, record: record})
	}
	return all
}

// startSending lets a writer's call continue during the next steps.
func (r *run) startSending(w *writer, writes []write, conflicts string, losesReplies bool, send func()) {
	for _, next := range writes {
		next.topic.Send(next.record)
	}
	repair := func() {}
	if losesReplies {
		repair = w.line.LoseReplies(lostReplyTime)
	}
	a := r.startCall(w.name, conflicts, send, func() {
		if w.uncompared != nil && writes[0].topic.IsComplete() {
			r.must(w.uncompared)
		}
		w.uncompared = nil
		for _, next := range writes {
			next.record.Acknowledge()
			if sent := next.sent; sent != nil {
				r.must(next.topic.CheckPlace(next.record, model.Place{Partition: sent.Partition, Offset: sent.Offset}))
			}
		}
		for _, next := range writes[:min(len(writes), 4)] {
			if t, key := next.topic, next.record.Key; r.model.Topic(t.Name) == t && model.ToBytes(key) != nil {
				r.lookUp(t, key)
			}
		}
	})
	finish := a.finish
	a.finish = func() {
		repair()
		finish()
	}
}

// startWrite starts a write, and can lose its replies, so that it is repeated after later steps.
func (r *run) startWrite(s step) string {
	r.finishOwn(s[1])
	w, t, conflicts := r.openWriter(s[1]), r.model.Topic(s[2]), reductions+"partitioner"
	if s[3] == "conditional" && t.Policy == "default" {
		t = r.model.Topic("t1") // which usually has a key index
	}
	// A range forgets a producer together with its records (producing.md).
	losesReplies := s[4] == "lost" && world.IsExact() && t.Keeps().HasNoLimit()
	if losesReplies { // the client's first requests only look for the brokers
		r.startWrite(step{"", s[1], t.Name, s[3], "replies"})
		r.finishOwn(s[1])
	}
	route := model.Native
	if s[3] == "kafka" {
		route = model.Murmur2
	}
	// A conditional append whose key moves has an unknown outcome, and the model cannot tell the
	// partition of a Kafka batch that was made for an elastic topic.
	if (s[3] == "conditional" && t.Murmur2) || (route != model.Native && isElastic(t)) {
		conflicts += " partitions"
	}
	records := r.stageRecords(w, t, 1+r.rng.IntN(12), route)
	writes := listWrites(t, records)
	var send func()
	switch s[3] {
	case "sdk":
		send = func() { r.must(w.setAsideUncompared(w.sdk.Produce(r.t.Context(), t.Name, toNative(records...)...))) }
	case "http":
		request := r.prepareRequest(w, t, records)
		send = func() { r.must(w.setAsideUncompared(request())) }
	case "kafka":
		r.openKafka(w, &w.plain, t)
		all := w.plain.encode(t, records...)
		for i := 0; i < len(all) && isPartitioned(t); i++ {
			writes[i].sent = all[i]
		}
		send = func() { r.produceAll(w.plain.Client, all) }
	case "transact":
		// A round holds all records of a topic, so only a second topic gives a second round.
		if other := r.model.Topic(pick(r.rng, topicNames)); !other.Murmur2 {
			writes = append(writes, listWrites(other, r.stageRecords(w, other, 3, route))...)
		}
		send = r.prepareTransaction(w, writes)
	case "conditional":
		key := w.nameKey(route, r.rng.IntN(len(keys)))
		if t.Policy == "default" || !t.IsStable(key) || !t.HasOnePlace(key, model.Consumer) ||
			t.MayRefuseLookup(key) {
			return "the condition could fail"
		}
		records = []*model.Record{t.Stage(key, r.newValue(), route), t.Stage(key, r.newValue(), route)}
		writes = listWrites(t, records)
		condition := client.IfLast(r.lookUp(t, key))
		send = func() {
			_, err := w.sdk.ProduceIf(r.newContext(), t.Name, condition, toNative(records...)...)
			r.must(w.setAsideUncompared(err))
		}
	}
	r.startSending(w, writes, conflicts, losesReplies, send)
	return ""
}

// setAsideUncompared saves the error of a retry whose original is gone, because only the script's
// goroutine can judge it. It returns any other error.
func (w *writer) setAsideUncompared(err error) error {
	if err == nil {
		return nil
	}
	if e := client.AsError("", err); e.Reason == v1.Reason_STALE_SEQUENCE && e.OutcomeUnknown &&
		strings.Contains(err.Error(), "no longer available for comparison") {
		w.uncompared = err
		return nil
	}
	return err
}

// prepareRequest returns an idempotent Produce call, which tries the brokers in turn.
func (r *run) prepareRequest(w *writer, t *model.Topic, records []*model.Record) (send func() error) {
	w.sequence++
	req := &v1.ProduceRequest{
		Topic: t.Name, Records: toMessages(records...), Producer: w.producer, Sequence: w.sequence,
	}
	next := r.rng.IntN(maxBrokers)
	return func() error {
		return r.retry("a write without an SDK", commandTime, func(ctx context.Context) error {
			ctx, cancel := context.WithTimeout(ctx, requestTimeout)
			defer cancel()
			next++
			all := r.cluster.Brokers()
			transport := connecthttp.NewTransport(closing{w.line.HTTPClient()}, all[next%len(all)].URL())
			_, err := malachiv1connect.NewProduceServiceClient(connect.NewClient(transport)).Produce(ctx, req)
			return err
		})
	}
}

// prepareTransaction returns a native transaction. Alice uses a named producer.
func (r *run) prepareTransaction(w *writer, all []write) (send func()) {
	var writes []client.Write
	for _, next := range all {
		next.topic.Transactional = true
		writes = append(writes, client.Write{Topic: next.topic.Name, Records: toNative(next.record)})
	}
	if w.name != "alice" {
		return func() { r.must(w.sdk.Transact(r.newContext(), writes...)) }
	}
	if w.named == nil || r.rng.IntN(4) == 0 { // as after a restart of the application
		named, err := w.sdk.OpenProducer(r.newContext(), w.name+"-native")
		r.must(err)
		if w.named != nil && named.Sequence() != w.named.Sequence() {
			r.violate("sequence", "%s has committed %d, but reads %d", w.name, w.named.Sequence(), named.Sequence())
		}
		w.named = named
	}
	return func() { r.must(w.named.Transact(r.newContext(), writes...)) }
}

// stage adds records to a writer's Kafka transaction, which stays open. Bob uses the protocol from
// before KIP-890, so his transactions share an epoch.
func (r *run) stage(s step) string {
	w, t := r.openWriter(s[1]), r.model.Topic(s[2])
	if len(w.staged) == 0 || w.transactional.isOutdated(r.model) {
		r.finishOwn(w.name)
	}
	options := []kgo.Opt{
		kgo.TransactionalID(w.name + "-kafka"), kgo.TransactionTimeout(time.Hour), kgo.RetryTimeout(deliveryTimeout),
	}
	if w.name == "bob" {
		options = append(options, kgo.MaxVersions(beforeKIP890()))
	}
	r.openKafka(w, &w.transactional, t, options...)
	if len(w.staged) == 0 {
		r.must(w.transactional.BeginTransaction())
		commit := func() { r.startEnding(w, true, false) }
		// franz-go refuses to start a commit after one of its topics was created again.
		r.activities = append(r.activities, &activity{owner: w.name, conflicts: "recreate late-commit", finish: commit})
	}
	t.Transactional = true
	for range 2 {
		records := r.stageRecords(w, t, 1+r.rng.IntN(5), model.Murmur2)
		r.produceAll(w.transactional.Client, w.transactional.encode(t, records...))
		w.staged = append(w.staged, listWrites(t, records)...)
	}
	return ""
}

// end starts the commit or the abort of a writer's Kafka transaction.
func (r *run) end(s step) string {
	w := r.openWriter(s[1])
	if len(w.staged) == 0 {
		r.stage(step{"", w.name, pick(r.rng, topicNames)})
	}
	r.activities = slices.DeleteFunc(r.activities, func(a *activity) bool { return a.owner == w.name })
	r.startEnding(w, s[2] == "commit", s[3] == "lost" && world.IsExact())
	return ""
}

func (r *run) startEnding(w *writer, commits, losesReplies bool) {
	var published []write
	if commits {
		published = w.staged
	}
	w.staged = nil
	r.startSending(w, published, "", losesReplies, func() {
		ctx := r.newContext()
		id, epoch, err := w.transactional.ProducerID(ctx)
		r.must(err)
		err = w.transactional.EndTransaction(ctx, kgo.TransactionEndTry(commits))
		if _, unreachable := errors.AsType[*net.OpError](err); unreachable {
			err = r.repeatEnd(&w.transactional, &kmsg.EndTxnRequest{
				TransactionalID: w.name + "-kafka", ProducerID: id, ProducerEpoch: epoch, Commit: commits,
			})
		}
		r.must(err)
	})
}

// repeatEnd retries as the Java client does. franz-go gives up if the coordinator refuses its
// connection, and cannot continue afterwards.
func (r *run) repeatEnd(p *kafkaProducer, req *kmsg.EndTxnRequest) error {
	defer p.close()
	return r.retry("EndTxn", kafkaTime, func(ctx context.Context) error {
		res, err := req.RequestWith(ctx, p.Client)
		if err != nil {
			return fmt.Errorf("%w: %w", errNotYet, err)
		}
		return kerr.ErrorForCode(whileBusy(res.ErrorCode)[0])
	})
}
