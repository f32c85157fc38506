package codec

import (
	"context"
	"iter"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage/schema"
)

const (
	// sampleRecords are examined at each end of a topic.
	sampleRecords = 100
	probeTimeout  = 5 * time.Second
)

// HasEncodedKeys reports whether a key must be resolved, which reads the whole topic. That is so if
// the topic has a key subject, or if one of its newest or oldest keys names a schema, as with
// subjects that are named after records. It is also so if an outage leaves that open.
func HasEncodedKeys(ctx context.Context, s *session.Session, topic string) bool {
	return HasKeySubject(ctx, s, topic) || runProbe(ctx, func(ctx context.Context) (bool, error) {
		for r, err := range sampleEnds(ctx, s, topic) {
			if err != nil || HasEncodedKey(&r) {
				return err == nil, err
			}
		}
		return false, nil
	})
}

// HasKeySubject reports whether the caller sees the subject TOPIC-key, or an outage leaves that
// open.
func HasKeySubject(ctx context.Context, s *session.Session, topic string) bool {
	return runProbe(ctx, func(ctx context.Context) (bool, error) {
		_, _, err := fetchSource(ctx, s, &v1.SchemaName{Subject: topic + "-key"})
		return err == nil, err
	})
}

// runProbe reports false only for an answer, which can be a refusal. No answer proves nothing.
func runProbe(ctx context.Context, check func(context.Context) (bool, error)) bool {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	found, err := check(ctx)
	return found || ctx.Err() != nil || exit.Code(err) == exit.Unavailable
}

// sampleEnds yields the newest records of a topic, and then the oldest. An error ends it.
func sampleEnds(ctx context.Context, s *session.Session, topic string) iter.Seq2[client.Record, error] {
	return func(yield func(client.Record, error) bool) {
		seen := 0
		for r, err := range s.Search(ctx, topic, client.SearchConfig{Limit: sampleRecords, OnGap: ignoreGap}) {
			seen++
			if !yield(r, err) || err != nil {
				return
			}
		}
		if seen < sampleRecords {
			return
		}
		c, err := s.Consume(topic, client.ConsumeConfig{From: client.Earliest(), ExitAtEnd: true, OnGap: ignoreGap})
		if err != nil {
			yield(client.Record{}, err)
			return
		}
		for r, err := range c.Records(ctx) {
			seen++
			if !yield(r, err) || err != nil || seen == 2*sampleRecords {
				return
			}
		}
	}
}

func ignoreGap(client.Gap) {}

// HasEncodedKey reports whether a record's key names a schema, in its prefix or in a header.
func HasEncodedKey(r *client.Record) bool {
	_, isFramed := parseFrame(r.Key, r, schema.KeyHeader)
	return isFramed && r.Key != nil
}
