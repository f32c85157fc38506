package bench

import (
	"context"
	"fmt"
	"time"

	"github.com/malachilog/malachi/client"
	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/load"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// requestTimeout bounds one explicit batch's call.
const requestTimeout = 30 * time.Second

// produce runs all producers and waits for the result of every record.
func (b *Bench) produce(ctx context.Context) (*load.Latency, error) {
	l := load.Load{
		Duration: b.cfg.Duration,
		Records:  b.cfg.Records,
		Batch:    b.cfg.Batch,
		InFlight: b.cfg.InFlight,
		Rate:     b.cfg.Rate,
	}
	if l.Batch > 0 {
		l.InFlight = 1
	}
	var producers []load.Producer
	for _, s := range b.streams {
		if b.cfg.Batch > 0 {
			producers = append(producers, newBatchSender(b, s))
		} else {
			producers = append(producers, &recordSender{b, s, s.id})
		}
	}
	return l.Run(ctx, producers...)
}

// recordSender produces one stream's records through the SDK.
type recordSender struct {
	bench  *Bench
	stream *stream
	turn   int
}

// Flush does nothing: the SDK holds nothing back.
func (o *recordSender) Flush() {}

// Send produces one record.
func (o *recordSender) Send(ctx context.Context, _ int, due time.Time, done func(error)) {
	topic := o.turn % len(o.bench.topics)
	o.turn++
	key, value := o.stream.nextRecord(topic, due)
	name, record := o.bench.topics[topic], client.Record{Key: key, Value: value, Time: due}
	if notify, next := o.bench.onAck, done; notify != nil {
		done = func(err error) {
			notify(due, time.Now())
			next(err)
		}
	}
	if o.bench.cfg.InFlight == 1 {
		done(o.bench.client.Produce(ctx, name, record))
		return
	}
	if err := o.bench.client.ProduceAsync(ctx, name, record, func(r client.Result) { done(r.Err) }); err != nil {
		done(err)
	}
}

// batchSender sends one stream's records in explicit batches, each a request of its own.
type batchSender struct {
	bench   *Bench
	stream  *stream
	builder batch.Builder
	options batch.Options
	request malachiv1.ProduceRequest
	turn    int
}

func newBatchSender(b *Bench, s *stream) *batchSender {
	o := &batchSender{bench: b, stream: s, turn: s.id, options: batch.Options{Codec: b.codec}}
	copy(o.options.Producer[:], b.nonce[:])
	o.options.Producer[14], o.options.Producer[15] = byte(s.id>>8), byte(s.id)
	o.request.Batches = make([][]byte, 1)
	return o
}

// Flush does nothing: nothing is held back.
func (o *batchSender) Flush() {}

// Send sends one batch and waits for the response.
func (o *batchSender) Send(ctx context.Context, records int, due time.Time, done func(error)) {
	topic := o.turn % len(o.bench.topics)
	o.turn++
	done(o.send(ctx, topic, records, due))
}

// send produces one batch, and retries and counts OVERLOADED responses.
func (o *batchSender) send(ctx context.Context, topic, records int, at time.Time) error {
	o.builder.Reset()
	for range records {
		key, value := o.stream.nextRecord(topic, at)
		if err := o.builder.Add(&batch.Record{
			Key: key, Value: value, Time: storage.Time(at.UnixNano()),
		}, 0); err != nil {
			return err
		}
	}
	o.options.Sequence++
	wire, err := o.builder.Build(o.request.Batches[0][:0], o.options)
	if err != nil {
		return err
	}
	o.request.Topic, o.request.Batches[0] = o.bench.topics[topic], wire
	for {
		err := o.attempt(ctx, records)
		e := client.AsError("produce", err)
		if e == nil || e.Reason != malachiv1.Reason_OVERLOADED || e.OutcomeUnknown {
			return err
		}
		o.bench.refused.Add(1)
		if err := pause.For(ctx, max(e.RetryDelay, 5*time.Millisecond)); err != nil {
			return err
		}
	}
}

func (o *batchSender) attempt(ctx context.Context, records int) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	resp, err := o.bench.raw.Produce(ctx, &o.request)
	if err != nil {
		return err
	}
	if r := resp.GetResults(); len(r) != 1 || r[0].GetError() != nil || int(r[0].GetRecordCount()) != records {
		return fmt.Errorf("unexpected response to a batch of %d records: %v", records, r)
	}
	return nil
}
