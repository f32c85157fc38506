package codec

import (
	"bytes"
	"context"
	"iter"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/schema"
)

const (
	// sampleRecords are examined at each end of a topic.
	sampleRecords = 100
	probeTimeout  = 3 * time.Second
)

// Probe is what a few quick reads show about the keys of a topic.
type Probe struct {
	// IsEncoded means that the topic has a key subject, or that one of its newest or oldest keys
	// names a schema, as with subjects that are named after records.
	IsEncoded bool
	// IsPartial means that an outage has left a read without an answer. The caller must then say
	// what it may miss. It must not fail, because most topics have no schemas.
	IsPartial bool
	// IsLimited means that the caller may not read all keys.
	IsLimited bool

	sample []client.Record
}

// PartialWarning starts a warning about a Probe that is partial.
const PartialWarning = "warning: the registry or a part of the topic did not respond in time, " +
	"so encodings of the key with a schema may be missed"

// ProbeKeys returns within probeTimeout.
func ProbeKeys(ctx context.Context, s *session.Session, topic string) *Probe {
	var hasSubject, isSubjectUnknown bool
	var lookup sync.WaitGroup
	lookup.Go(func() { hasSubject, isSubjectUnknown = probeSubject(ctx, s, topic) })
	p := new(Probe)
	isSampleUnknown := lacksAnswer(ctx, func(ctx context.Context) (err error) {
		p.sample, err = sampleKeys(ctx, s, topic)
		p.IsLimited = exit.Code(err) == exit.Denied
		return err
	})
	lookup.Wait()
	p.IsEncoded = hasSubject || slices.ContainsFunc(p.sample, func(r client.Record) bool { return HasEncodedKey(&r) })
	p.IsPartial = isSubjectUnknown || isSampleUnknown
	return p
}

// HasKeySubject reports whether the caller sees the subject TOPIC-key, or an outage leaves that
// open.
func HasKeySubject(ctx context.Context, s *session.Session, topic string) bool {
	exists, isUnknown := probeSubject(ctx, s, topic)
	return exists || isUnknown
}

func probeSubject(ctx context.Context, s *session.Session, topic string) (exists, isUnknown bool) {
	isUnknown = lacksAnswer(ctx, func(ctx context.Context) error {
		_, _, err := fetchSource(ctx, s, &v1.SchemaName{Subject: topic + "-key"})
		exists = err == nil
		return err
	})
	return exists, isUnknown
}

// lacksAnswer runs a read within probeTimeout. A refusal is an answer too.
func lacksAnswer(ctx context.Context, read func(context.Context) error) bool {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	err := read(ctx)
	return ctx.Err() != nil || exit.Code(err) == exit.Unavailable
}

// sampleKeys returns the keyed records at the ends of a topic, without their values. After an
// error, it returns those that it has read.
func sampleKeys(ctx context.Context, s *session.Session, topic string) (all []client.Record, _ error) {
	for r, err := range sampleEnds(ctx, s, topic) {
		if err != nil {
			return all, err
		} else if r.Key != nil {
			key := bytes.Clone(r.Key)
			all = append(all, client.Record{Key: key, Headers: CopyKeyHeaders(&r), Tombstone: r.Tombstone})
		}
	}
	return all, ctx.Err()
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
