package target

import (
	"context"
	"crypto/rand"
	"errors"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/malachilog/malachi/client"
)

// Transactional is a store whose producers write in transactions. The Kafka client commits at an
// interval. Without one, and with Malachi's SDK, each record is a transaction.
type Transactional struct {
	Store
	Interval time.Duration

	producers []*KafkaTransactor
}

// NewProducer implements Cluster.
func (t *Transactional) NewProducer(context.Context, string) (Producer, error) {
	if m, native := t.Store.(*Malachi); native {
		c, err := client.New(m.user)
		return nativeTransactor{malachiProducer{client: c}}, err
	}
	p, err := NewKafkaTransactor(t.Store.(Partitioned), t.Interval)
	t.producers = append(t.producers, p)
	return p, err
}

// CheckCount implements Store. It first commits the open transactions.
func (t *Transactional) CheckCount(ctx context.Context, topic string, records int64) error {
	for _, p := range t.producers {
		if err := p.Commit(ctx); err != nil {
			return err
		}
		if _, hasMarkers := t.Store.(*Kafka); hasMarkers {
			records += p.commits
		}
	}
	return Retry(ctx, func(ctx context.Context) error { return t.Store.CheckCount(ctx, topic, records) })
}

type nativeTransactor struct{ malachiProducer }

func (p nativeTransactor) Send(topic string, value []byte, done func(error)) {
	done(p.client.Transact(context.Background(), client.Write{Topic: topic, Records: []client.Record{{Value: value}}}))
}

// KafkaTransactor is a Producer with a transactional ID.
type KafkaTransactor struct {
	kafkaProducer
	// ID is its transactional ID.
	ID string

	interval time.Duration
	began    time.Time // zero between transactions
	commits  int64
}

// NewKafkaTransactor returns a producer that commits at an interval, or after each record if that
// is 0. Its records are then acknowledged by the commit.
func NewKafkaTransactor(c Partitioned, interval time.Duration) (_ *KafkaTransactor, err error) {
	p := &KafkaTransactor{ID: TopicPrefix + rand.Text(), interval: interval}
	p.client, err = c.Connect(kgo.TransactionalID(p.ID), kgo.TransactionTimeout(10*time.Minute),
		kgo.ConcurrentTransactionsBackoff(time.Millisecond), kgo.RetryTimeout(5*time.Minute), kgo.RequestRetries(1e6))
	return p, err
}

// Send implements Producer.
func (p *KafkaTransactor) Send(topic string, value []byte, done func(error)) {
	ctx := context.Background()
	var err error
	if time.Since(p.began) >= p.interval {
		err = errors.Join(p.Commit(ctx), p.client.BeginTransaction())
		p.began = time.Now()
	}
	switch {
	case err != nil:
		done(err)
	case p.interval > 0:
		p.kafkaProducer.Send(topic, value, done)
	default:
		done(errors.Join(p.client.ProduceSync(ctx, &kgo.Record{Topic: topic, Value: value}).FirstErr(), p.Commit(ctx)))
	}
}

// Commit commits the open transaction, if there is one.
func (p *KafkaTransactor) Commit(ctx context.Context) error {
	if p.began.IsZero() {
		return nil
	}
	p.began, p.commits = time.Time{}, p.commits+1
	return errors.Join(p.client.Flush(ctx), p.client.EndTransaction(ctx, kgo.TryCommit))
}
