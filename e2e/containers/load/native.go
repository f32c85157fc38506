package main

import (
	"context"
	"errors"

	"github.com/malachilog/malachi/client"
)

func (to *target) withNative(ctx context.Context, use func(*client.Client) error) error {
	c, err := client.New(client.Config{
		Servers: []string{to.api}, Credential: client.StaticCredential(to.key), TLS: to.tls.Clone(),
	})
	if err != nil {
		return err
	}
	return errors.Join(use(c), c.Close(ctx))
}

func toNative(records []record) (out []client.Record) {
	for _, r := range records {
		out = append(out, client.Record{Key: r.key, Value: r.value})
	}
	return out
}

func (to *target) produceNative(ctx context.Context, s *stream) error {
	return to.withNative(ctx, func(c *client.Client) error {
		return s.write(1, func(records []record) error {
			return c.Produce(ctx, s.topic, toNative(records)...)
		})
	})
}

func (to *target) transactNative(ctx context.Context, s *stream) error {
	return to.withNative(ctx, func(c *client.Client) error {
		return s.write(keys/2, func(records []record) error {
			return c.Transact(ctx, client.Write{Topic: s.topic, Records: toNative(records)})
		})
	})
}

func (to *target) consumeNative(ctx context.Context, s *stream) error {
	return to.withNative(ctx, func(c *client.Client) (err error) {
		member, err := c.ConsumeGroup(s.topic, s.topic, client.GroupConfig{})
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, member.Leave(ctx)) }()
		for r, err := range member.Records(ctx) {
			if err != nil {
				return err
			}
			s.reportConsumed(r.Value)
		}
		return errors.New("the consumer has ended")
	})
}
