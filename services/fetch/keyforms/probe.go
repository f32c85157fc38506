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
	// probeTimeout limits each read whose failure only leaves a question open.
	probeTimeout = 3 * time.Second
)

// probe is what a few quick reads show about the keys of a topic.
type probe struct {
	// isEncoded means that the topic has a key subject, or that one of its newest or oldest keys
	// names a schema, as with subjects that are named after records.
	isEncoded bool
	// isLimited means that the caller may not read all keys.
	isLimited bool
	// isSubjectUnknown means that the registry has not responded.
	isSubjectUnknown bool
	sample           []record
}

// withProbeTimeout leaves most of a call's time to its other steps.
func withProbeTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	limit := probeTimeout
	if deadline, ok := ctx.Deadline(); ok {
		limit = min(limit, time.Until(deadline)/4)
	}
	return context.WithTimeout(ctx, limit)
}

// probeKeys never fails. It can show that keys are encoded, but only a survey shows that none is.
func (k *Resolver) probeKeys(ctx context.Context) *probe {
	lookup, cancelLookup := withProbeTimeout(ctx)
	defer cancelLookup()
	_, subjectErr := k.readVersion(lookup, 0)
	reading, cancelReading := withProbeTimeout(ctx)
	defer cancelReading()
	sample, sampleErr := k.sampleKeys(reading)
	p := &probe{
		isEncoded:        subjectErr == nil || slices.ContainsFunc(sample, record.isEncoded),
		isLimited:        errors.Is(sampleErr, ErrLimited),
		isSubjectUnknown: subjectErr != nil && !isAbsent(subjectErr),
		sample:           sample,
	}
	if p.isLimited && p.isEncoded {
		k.warn(v1.KeyProblem_LIMITED, "the credential cannot read all keys, so other encodings of the key are not read")
	}
	return p
}

// mayBeEncoded is false only if no key that the caller can read decodes to another text. isBrief
// limits the survey, for a caller to whom a scan may cost less.
func (k *Resolver) mayBeEncoded(ctx context.Context, p *probe, isBrief bool) bool {
	if p.isEncoded || p.isLimited {
		return p.isEncoded || p.isSubjectUnknown
	}
	brief, cancel := withProbeTimeout(ctx)
	defer cancel()
	if !k.source.MayHaveSchemas(brief) {
		return false
	}
	if isBrief {
		ctx = brief
	}
	isEncoded, err := k.source.SurveyKeys(ctx)
	return isEncoded || err != nil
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
