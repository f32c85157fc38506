package main

import (
	"context"
	"errors"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/plain"
)

func (to *target) newKafka(options ...kgo.Opt) (*kgo.Client, error) {
	return kgo.NewClient(append(options, kgo.SeedBrokers(to.kafka), kgo.DialTLSConfig(to.tls.Clone()),
		kgo.SASL(plain.Auth{User: "load", Pass: to.key}.AsMechanism()))...)
}

func toKafka(topic string, records []record) (out []*kgo.Record) {
	for _, r := range records {
		out = append(out, &kgo.Record{Topic: topic, Key: r.key, Value: r.value})
	}
	return out
}

func (to *target) produceKafka(ctx context.Context, s *stream) error {
	c, err := to.newKafka()
	if err != nil {
		return err
	}
	defer c.Close()
	return s.write(1, func(records []record) error {
		return c.ProduceSync(ctx, toKafka(s.topic, records)...).FirstErr()
	})
}

func (to *target) transactKafka(ctx context.Context, s *stream) error {
	c, err := to.newKafka(kgo.TransactionalID(s.topic))
	if err != nil {
		return err
	}
	defer c.Close()
	return s.write(keys/2, func(records []record) error {
		if err := c.BeginTransaction(); err != nil {
			return err
		}
		if err := c.ProduceSync(ctx, toKafka(s.topic, records)...).FirstErr(); err != nil {
			return err
		}
		return c.EndTransaction(ctx, kgo.TryCommit)
	})
}

func (to *target) consumeKafka(ctx context.Context, s *stream) error {
	c, err := to.newKafka(kgo.ConsumerGroup(s.topic), kgo.ConsumeTopics(s.topic))
	if err != nil {
		return err
	}
	defer c.Close()
	for {
		fetches := c.PollFetches(ctx)
		fetches.EachRecord(func(r *kgo.Record) { s.reportConsumed(r.Value) })
		for _, failure := range fetches.Errors() {
			if _, isRejoining := errors.AsType[*kgo.ErrGroupSession](failure.Err); !isRejoining {
				return failure.Err
			}
			s.reportRejoining(failure.Err)
		}
	}
}
