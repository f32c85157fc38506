package keyforms

import (
	"context"
	"errors"
	"slices"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

const (
	// sampleRecords are examined at each end of a topic.
	sampleRecords = 100
	// probeTimeout limits each read whose failure is only a warning.
	probeTimeout = 3 * time.Second
)

// probe is what a few quick reads show about the keys of a topic.
type probe struct {
	// isEncoded means that the topic has a key subject, or that one of its newest or oldest keys
	// names a schema, as with subjects that are named after records.
	isEncoded bool
	// isLimited means that the caller may not read all keys.
	isLimited bool
	sample    []record
}

// withProbeTimeout leaves most of a call's time to its other steps.
func withProbeTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	limit := probeTimeout
	if deadline, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(deadline)/4)
	}
	return context.WithTimeout(ctx, limit)
}

// probeKeys only warns of an outage, because most topics have no schemas.
func (k *Resolver) probeKeys(ctx context.Context) *probe {
	lookup, cancelLookup := withProbeTimeout(ctx)
	defer cancelLookup()
	_, subjectErr := k.readVersion(lookup, 0)
	reading, cancelReading := withProbeTimeout(ctx)
	defer cancelReading()
	sample, sampleErr := k.sampleKeys(reading)
	p := &probe{
		isEncoded: subjectErr == nil || slices.ContainsFunc(sample, record.isEncoded),
		isLimited: errors.Is(sampleErr, ErrLimited),
		sample:    sample,
	}
	isSubjectUnknown := subjectErr != nil && !isAbsent(subjectErr)
	isSampleUnknown := sampleErr != nil && !p.isLimited
	if (isSubjectUnknown || isSampleUnknown) && !k.query.Scan {
		k.warn(v1.KeyProblem_PARTIAL, "the registry or a part of the topic did not respond in time, "+
			"so encodings of the key with a schema may be missed")
	}
	if p.isLimited && p.isEncoded {
		k.warn(v1.KeyProblem_LIMITED, "the credential cannot read all keys, so other encodings of the key are not read")
	}
	return p
}

// sampleKeys returns the keyed records at the ends of a topic. After an error, it returns those
// that it has read.
func (k *Resolver) sampleKeys(ctx context.Context) (all []record, _ error) {
	seen := 0
	add := func(m *v1.FetchedRecord) bool {
		if m.GetKey() != nil {
			all = append(all, toRecord(m))
		}
		seen++
		return seen < sampleRecords
	}
	gaps := k.Gaps
	err := k.walk(ctx, newKeysRequest(nil, sampleRecords), nil, add)
	k.Gaps = gaps // the sample's gaps need not concern the key
	if err != nil || seen < sampleRecords {
		return all, err
	}
	oldest, err := k.source.ReadOldest(ctx, sampleRecords)
	for _, m := range oldest {
		add(m)
	}
	return all, err
}
