package sim

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/sim/model"
	"github.com/malachilog/malachi/e2e/sim/world"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/gen/go/malachi/v1/malachiv1connect"
)

// kafkaWindow is the number of batches that a Kafka producer can have in flight, and so can repeat.
const kafkaWindow = 5

// replay is an exercise that numbers its own requests, as a client library does. After some events,
// it repeats them, and sends some that are out of order.
func (r *run) replay(s step) string {
	r.heal(nil)
	t, remove := r.createOwn(number(s[1]), &v1.PolicySettings{KeyIndex: new(true)})
	defer remove()
	events := "seal seal flush reshape reshape crash fail-over"
	keysMove := s[2] == "moves" || t.Murmur2
	if keysMove {
		fmt.Print(" (keys move)")
		events = "seal reshape rehash rehash crash fail-over"
	}
	r.causeEvent(t, events)
	checks := []func(){r.sendKafkaSequences(t), r.sendNativeSequences(t, !keysMove), r.delayRetries(t, nil)}
	for range r.rng.IntN(5) {
		r.causeEvent(t, events)
		if !r.isOneIn(3) {
			r.send(t, r.newRecords(t, "k0", 4, model.Native)...)
		}
	}
	if s[2] == "crash" && !keysMove {
		r.crash()
	}
	if s[2] == "discard" && !keysMove {
		r.discardWrite(t)
	}
	for _, check := range checks {
		check()
	}
	r.consume(t)
	if isPartitioned(t) {
		r.compare(t, r.readWithKafka(t))
	}
	return ""
}

// discardWrite seals a segment without its primary, which alone has the last write. The retry
// arrives once that broker can be a primary again.
func (r *run) discardWrite(t *model.Topic) {
	r.send(t, r.newRecords(t, "k0", 4, model.Native)...)
	replicas := r.listReplicas(t)
	if len(replicas) < 3 {
		return
	}
	r.isolate(replicas[0])
	finish := r.delayRetries(t, replicas[0])
	r.roll(step{"", t.Name})
	r.heal(nil)
	for i := 0; i < 6 && slices.Index(r.listReplicas(t), replicas[0]) != 0; i++ {
		r.sleepUpTo(4 * time.Second)
		r.roll(step{"", t.Name})
	}
	finish()
}

// delayRetries writes with an SDK that learns only in finish that its replies are lost. It starts
// at a broker, unless that is nil.
func (r *run) delayRetries(t *model.Topic, at *world.Broker) (finish func()) {
	transport := &lossyTransport{r.world.HTTPClient(), make(chan struct{})}
	cfg := client.Config{HTTPClient: &http.Client{Transport: transport}, Lanes: 1, DeliveryTimeout: time.Hour}
	if at != nil {
		cfg.Servers = []string{at.URL()}
	}
	sdk, prefix := r.newClientOf(adminUser, cfg), r.uniqueName("sdk")
	var records []*model.Record
	for i := range 8 {
		records = append(records, t.Write(fmt.Sprint(prefix, "/", i), r.newValue(), model.Native))
	}
	var writer sync.WaitGroup
	writer.Go(func() { r.must(sdk.Produce(r.t.Context(), t.Name, toNative(records...)...)) })
	r.sleepUpTo(50 * time.Millisecond)
	return func() {
		close(transport.repaired)
		writer.Wait()
		r.must(sdk.Close(r.newContext()))
	}
}

// lossyTransport delivers writes, holds their replies until it is repaired, and then drops them.
type lossyTransport struct {
	client   *http.Client
	repaired chan struct{}
}

func (t *lossyTransport) RoundTrip(req *http.Request) (*http.Response, error) {
	res, err := closing{t.client}.Do(req)
	select {
	case <-t.repaired:
	default:
		if err == nil && strings.Contains(req.URL.Path, "/Produce") {
			res.Body.Close()
			<-t.repaired
			return nil, io.ErrUnexpectedEOF
		}
	}
	return res, err
}

func (r *run) sendKafkaSequences(t *model.Topic) (check func()) {
	var producer int64
	r.must(request(r, kmsg.NewPtrInitProducerIDRequest(), func(res *kmsg.InitProducerIDResponse) []int16 {
		producer = res.ProducerID
		return []int16{res.ErrorCode}
	}))
	send := func(epoch int16, sequence int, want error, records ...*model.Record) {
		data := encodeBatch(kmsg.RecordBatch{ProducerID: producer, ProducerEpoch: epoch}, sequence, records)
		req := &kmsg.ProduceRequest{Acks: -1, Topics: []kmsg.ProduceRequestTopic{
			{Topic: t.Name, Partitions: []kmsg.ProduceRequestTopicPartition{{Records: data}}},
		}}
		var at model.Place
		err := request(r, req, func(res *kmsg.ProduceResponse) []int16 {
			at.Offset = res.Topics[0].Partitions[0].BaseOffset
			return []int16{res.Topics[0].Partitions[0].ErrorCode}
		})
		if !errors.Is(err, want) {
			r.violate("sequence", "sequence %d of epoch %d has returned %v, want %v", sequence, epoch, err, want)
		} else if err == nil && isPartitioned(t) {
			r.must(t.CheckPlace(records[0], at))
		}
	}
	write := func() *model.Record { return t.Write("kafka/"+pick(r.rng, keys), r.newValue(), 0) }
	var batches [kafkaWindow + 1][]*model.Record
	for i := range batches {
		batches[i] = []*model.Record{write(), write()}
		send(0, 2*i, nil, batches[i]...)
	}
	return func() {
		for i := 1; i < len(batches); i++ {
			send(0, 2*i, nil, batches[i]...)
		}
		next, refused := 2*len(batches), t.Stage("kafka", r.newValue(), 0)
		if isElastic(t) { // each range has only some of the batches, so it can refuse none
			return
		}
		send(0, next+1, kerr.OutOfOrderSequenceNumber, refused)
		send(0, next, nil, write())
		send(1, 0, nil, write())
		send(0, next+1, kerr.InvalidProducerEpoch, refused)
	}
}

// encodeBatch completes a batch that has its producer.
func encodeBatch(b kmsg.RecordBatch, sequence int, records []*model.Record) []byte {
	const lengthAt, sumAt = 8, 17
	b.Magic, b.FirstSequence, b.FirstTimestamp = 2, int32(sequence), records[0].Time().UnixMilli()
	b.NumRecords, b.LastOffsetDelta = int32(len(records)), int32(len(records)-1)
	for i, r := range records {
		next := kmsg.Record{
			OffsetDelta: int32(i), TimestampDelta64: r.Time().UnixMilli() - b.FirstTimestamp,
			Key: model.ToBytes(r.Key), Value: model.ToBytes(r.Value),
		}
		for _, h := range r.Headers() {
			next.Headers = append(next.Headers, kmsg.Header{Key: h.Key, Value: model.ToBytes(h.Value)})
		}
		next.Length = int32(len(next.AppendTo(nil)) - 1) // a length of 0 takes one byte
		b.Records, b.MaxTimestamp = next.AppendTo(b.Records), max(b.MaxTimestamp, r.Time().UnixMilli())
	}
	data := b.AppendTo(nil)
	binary.BigEndian.PutUint32(data[lengthAt:], uint32(len(data[lengthAt+4:])))
	binary.BigEndian.PutUint32(data[sumAt:], crc32.Checksum(data[sumAt+4:], crc32.MakeTable(crc32.Castagnoli)))
	return data
}

func (r *run) sendNativeSequences(t *model.Topic, keysStay bool) (check func()) {
	producer := r.newValue()
	produce := func(ctx context.Context, sequence uint64, records []*v1.Record) error {
		all := r.cluster.Running()
		transport := connecthttp.NewTransport(closing{r.world.HTTPClient()}, all[r.rng.IntN(len(all))].URL())
		_, err := malachiv1connect.NewProduceServiceClient(connect.NewClient(transport)).Produce(ctx,
			&v1.ProduceRequest{Topic: t.Name, Records: records, Producer: producer, Sequence: sequence})
		return err
	}
	transact := func(ctx context.Context, sequence uint64, records []*v1.Record) error {
		_, err := r.client.Transactions().Transact(ctx, &v1.TransactRequest{
			Producer: producer, Sequence: sequence, Writes: []*v1.TopicWrite{{Topic: t.Name, Records: records}},
		})
		return err
	}
	send := func(by func(context.Context, uint64, []*v1.Record) error, sequence uint64, of *model.Record, stale bool) {
		err := r.retry("a numbered write", commandTime, func(ctx context.Context) error {
			return by(ctx, sequence, toMessages(of))
		})
		if !stale {
			r.must(err)
		} else if err == nil || client.AsError("", err).Reason != v1.Reason_STALE_SEQUENCE {
			r.violate("sequence", "another record with the sequence %d has returned %v", sequence, err)
		}
	}
	write := func() *model.Record { return t.Write("native", r.newValue(), model.Native) }
	produced, committed := write(), write()
	send(produce, 5, produced, false)
	send(transact, 1, committed, false)
	var spread []*model.Record
	for i := range 8 {
		spread = append(spread, t.Write(pick(r.rng, []string{"", fmt.Sprint("spread", i)}), r.newValue(), model.Native))
	}
	sendSpread := r.prepareRequest(r.newStranger(), t, spread)
	r.must(sendSpread())
	return func() {
		r.must(sendSpread())
		refused := t.Stage("native", r.newValue(), model.Native)
		send(produce, 5, produced, false)
		if keysStay {
			send(produce, 5, refused, true)
			send(produce, 4, refused, true)
		}
		send(produce, 6, write(), false)
		send(transact, 1, committed, false)
		send(transact, 1, refused, true)
		send(transact, 3, refused, true)
		send(transact, 2, write(), false)
		send(transact, 1, refused, true)
	}
}
