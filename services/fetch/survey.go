package fetch

import (
	"context"
	"errors"
	"sync"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

const (
	// surveyStepBytes is how much of a range a survey reads before it reports its progress.
	surveyStepBytes = 256 << 20
	// maxPlainOffsets bounds the cache. A full one is emptied, which also drops deleted topics.
	maxPlainOffsets = 1 << 16
)

// plainOffsets remembers the offset before which no key of a range names a schema, so that a
// survey reads only what is new. It is safe for concurrent use.
type plainOffsets struct {
	mu     sync.Mutex
	before map[storage.RangeID]storage.Offset
}

func (p *plainOffsets) load(r *metadata.Range) storage.Offset {
	p.mu.Lock()
	defer p.mu.Unlock()
	return max(p.before[r.ID], r.Compaction.Plain)
}

func (p *plainOffsets) raise(id storage.RangeID, before storage.Offset) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.before == nil || len(p.before) >= maxPlainOffsets {
		p.before = map[storage.RangeID]storage.Offset{}
	}
	p.before[id] = max(p.before[id], before)
}

// SurveyKeys implements compactor.Searcher. It covers the records that were acknowledged before t
// was read.
func (s *Service) SurveyKeys(
	ctx context.Context, t *metadata.Topic, onProgress func(*metadata.Range, storage.Offset) error,
) (hasEncodedKeys bool, _ error) {
	return (&keySource{s: s, topic: t}).survey(ctx, onProgress)
}

func (k *keySource) SurveyKeys(ctx context.Context) (bool, error) {
	return k.survey(ctx, func(*metadata.Range, storage.Offset) error { return nil })
}

func (k *keySource) survey(
	ctx context.Context, onProgress func(*metadata.Range, storage.Offset) error,
) (hasEncodedKeys bool, _ error) {
	release, err := k.s.surveySlots.Acquire(ctx, admission.From(ctx).Owner())
	if err != nil {
		return false, err
	}
	defer release()
	for _, r := range k.topic.Ranges() {
		for hasMore := true; hasMore; {
			if hasEncodedKeys, hasMore, err = k.surveyStep(ctx, r); err != nil {
				return false, err
			}
			if err := onProgress(r, k.s.plain.load(r)); err != nil || hasEncodedKeys {
				return hasEncodedKeys, err
			}
		}
	}
	return false, nil
}

// surveyStep reads a range up to its first key with a schema, or for surveyStepBytes. It never
// passes such a key, so that every later survey finds it at once.
func (k *keySource) surveyStep(ctx context.Context, r *metadata.Range) (hasEncodedKeys, hasMore bool, _ error) {
	ticket, limit := admission.From(ctx), k.scanned+surveyStepBytes
	var d batch.Decoder
	var stopped error
	err := k.s.scanCurrent(ctx, k.topic, r.ID, k.s.plain.load(r), func(data []byte, end storage.End, _ bool) bool {
		_, _ = d.Open(data) // Err reports a failure
		for rec := new(batch.Record); !hasEncodedKeys && d.Next(rec); {
			_, isFramed := schema.ParseFrame(rec.Key, rec.Headers, schema.KeyHeader)
			hasEncodedKeys = isFramed && rec.Key != nil && d.Offset() >= r.FirstVisible()
		}
		k.scanned += len(data)
		ticket.Charge(k.scanned)
		if hasEncodedKeys || d.Err() != nil {
			return false
		}
		k.s.plain.raise(r.ID, end.Next())
		stopped, hasMore = k.awaitAllowance(ctx, ticket), k.scanned >= limit
		return stopped == nil && !hasMore
	})
	if hasEncodedKeys {
		return true, false, nil
	}
	return false, hasMore, errors.Join(err, d.Err(), stopped)
}
