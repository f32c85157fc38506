package ops

import (
	"context"
	"fmt"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/e2e/testcluster"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/testutil/testwait"
)

// The shop writes this many orders at a time, and then pauses.
const (
	ordersPerStep = 100
	stepPause     = time.Second
)

// shop is the applications of a region. A native exactly-once pipeline turns each order into a
// debit and a credit, and a Kafka one into an invoice.
type shop struct {
	*region
	start   func(name string, application func(context.Context) error)
	cancel  context.CancelFunc
	running sync.WaitGroup
	mayFail atomic.Bool
	acked   map[string]time.Time // only the writer uses it until stop returns
}

// startShop creates the topics, with 100 ranges if isLarge is set, and starts all applications.
func (r *region) startShop(isLarge bool) *shop {
	ranges, partitions := int32(2), int32(2)
	if isLarge {
		ranges, partitions = 32, 18
	}
	for _, topic := range []*v1.CreateTopicRequest{
		{Name: "orders", KafkaPartitions: partitions},
		{Name: "invoices", KafkaPartitions: partitions},
		{Name: "debits", InitialRanges: ranges},
		{Name: "credits", InitialRanges: ranges},
	} {
		topic.Nonce = topic.GetName()
		testcluster.Call(r.t, r.Client().Admin().CreateTopic, topic)
	}
	s := r.startPipelines()
	s.start("the writer", s.writeOrders)
	return s
}

func (r *region) startPipelines() *shop {
	ctx, cancel := context.WithCancel(r.t.Context())
	s := &shop{region: r, cancel: cancel, acked: map[string]time.Time{}}
	s.start = func(name string, application func(context.Context) error) {
		s.running.Go(func() {
			if err := application(ctx); ctx.Err() == nil && !s.mayFail.Load() {
				r.t.Errorf("%s has ended: %v", name, err)
			}
		})
	}
	r.t.Cleanup(s.running.Wait)
	s.start("the native pipeline", s.writeTransfers)
	s.start("the Kafka pipeline", s.writeInvoices)
	return s
}

func (s *shop) expectFailures() { s.mayFail.Store(true) }

// stop returns when each order was acknowledged.
func (s *shop) stop() map[string]time.Time {
	s.cancel()
	s.running.Wait()
	return s.acked
}

func (s *shop) writeOrders(ctx context.Context) error {
	c := s.Client()
	for pause.For(ctx, stepPause) == nil {
		var orders []client.Record
		for i := range ordersPerStep {
			number := []byte(strconv.Itoa(len(s.acked) + i))
			orders = append(orders, client.Record{Key: number, Value: number})
		}
		if err := c.Produce(ctx, "orders", orders...); err != nil {
			return err
		}
		for _, order := range orders {
			s.acked[string(order.Value)] = time.Now()
		}
	}
	return ctx.Err()
}

func (s *shop) writeTransfers(ctx context.Context) error {
	member, err := s.Client().ConsumeGroup("orders", "transfers", client.GroupConfig{OnGap: func(client.Gap) {}})
	if err != nil {
		return err
	}
	return member.Process(ctx, func(_ context.Context, orders []client.Record, out *client.Output) error {
		for _, order := range orders {
			out.Add("debits", client.Record{Key: order.Key, Value: order.Value})
			out.Add("credits", client.Record{Key: order.Key, Value: order.Value})
		}
		return nil
	})
}

func (s *shop) writeInvoices(ctx context.Context) error {
	session, err := kgo.NewGroupTransactSession(kgo.SeedBrokers(s.kafka...), kgo.WithContext(ctx),
		kgo.TransactionalID("billing"), kgo.ConsumerGroup("billing"), kgo.ConsumeTopics("orders"),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()))
	if err != nil {
		return err
	}
	defer session.Close()
	for {
		fetches := session.PollFetches(ctx)
		if ctx.Err() != nil { // the client retries after other errors
			return ctx.Err()
		}
		if err := session.Begin(); err != nil {
			return err
		}
		var invoices []*kgo.Record
		for order := range fetches.RecordsAll() {
			invoices = append(invoices, &kgo.Record{Topic: "invoices", Key: order.Key, Value: order.Value})
		}
		isWritten := session.ProduceSync(ctx, invoices...).FirstErr() == nil
		if _, err := session.End(ctx, kgo.TransactionEndTry(isWritten)); err != nil {
			return err
		}
	}
}

// awaitProgress waits until both pipelines have processed new orders.
func (s *shop) awaitProgress() {
	before := len(s.countValues("orders"))
	testwait.Until(s.t, "more orders are written", func() bool { return len(s.countValues("orders")) > before })
	s.awaitOutput(s.countValues("orders"))
}

func (s *shop) awaitOutput(orders map[string]int) {
	for _, topic := range []string{"debits", "credits", "invoices"} {
		testwait.NoError(s.t, "each order is in "+topic, func() error {
			if n := countMissing(orders, s.countValues(topic)); n > 0 {
				return fmt.Errorf("%d of %d are missing", n, len(orders))
			}
			return nil
		})
	}
}

func (r *region) countValues(topic string) map[string]int {
	c := r.Client()
	defer c.Close(r.t.Context())
	consumer, err := c.Consume(topic, client.ConsumeConfig{ExitAtEnd: true, OnGap: func(client.Gap) {}})
	if err != nil {
		r.t.Fatal(err)
	}
	counts := map[string]int{}
	for record, err := range consumer.Records(r.t.Context()) {
		if err != nil {
			r.t.Fatal(err)
		}
		counts[string(record.Value)]++
	}
	return counts
}

// countMissing returns how many of the wanted values are not in have.
func countMissing(wanted, have map[string]int) (missing int) {
	for value := range wanted {
		if have[value] == 0 {
			missing++
		}
	}
	return missing
}
