package fetch

import (
	"context"
	"fmt"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch/keyforms"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/compaction"
)

// A search for a key's forms cannot be resumed, so it repeats a page during a seal or a failover.
const (
	resolveRetryTime  = 20 * time.Second
	resolveRetryDelay = 100 * time.Millisecond
)

// ResolveKey looks up a key in every encoding.
func (s *Service) ResolveKey(ctx context.Context, req *v1.ResolveKeyRequest) (*v1.ResolveKeyResponse, error) {
	text, err := rpc.Bytes(req.GetDecodedKey())
	_, isKnownPurpose := v1.ResolveKeyRequest_Purpose_name[int32(req.GetPurpose())]
	switch {
	case err != nil:
		return nil, err
	case !isKnownPurpose:
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "purpose %d is unknown", req.GetPurpose())
	case text == nil && req.GetPurpose() != v1.ResolveKeyRequest_PROBE:
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "set decoded_key")
	case len(text) > storage.MaxLargeKeyBytes:
		return nil, storage.LimitLargeKey.Exceeded(len(text))
	}
	t, _, err := s.resolveStart(ctx, req.GetTopic(), "", nil, keyScope{})
	if err != nil {
		return nil, err
	}
	q := keyforms.Query{Topic: t.Name, Text: text, Type: req.GetKeyType()}
	return keyforms.New(ctx, s.NewKeySource(t), q).Resolve(ctx, req)
}

// FindOtherForms implements compactor.Searcher. Only the marker has the key, because the metadata
// holds none.
func (s *Service) FindOtherForms(
	ctx context.Context, t *metadata.Topic, marker compaction.Appended,
) ([]*v1.KeyForm, error) {
	var key []byte
	var d batch.Decoder
	err := s.scanCurrent(ctx, t, marker.Range, marker.Offset, func(data []byte, _ storage.End, _ bool) bool {
		_, _ = d.Open(data) // a damaged batch has no records
		for rec := new(batch.Record); d.Next(rec); {
			if d.Offset() == marker.Offset && rec.Tombstone {
				key = append([]byte{}, rec.Key...) // an empty key is not nil
			}
		}
		return false
	})
	if err != nil {
		return nil, err
	}
	if key == nil {
		return nil, fmt.Errorf("the erase marker is gone: %w", compaction.ErrSharedBytes)
	}
	q := keyforms.Query{Topic: t.Name, Text: key, ReadsPastMarkers: true}
	return keyforms.New(ctx, s.NewKeySource(t), q).FindOtherForms(ctx, time.Unix(0, int64(marker.Time)))
}

// NewKeySource returns the reads of one call that resolves a key. The caller checks the grant.
func (s *Service) NewKeySource(t *metadata.Topic) keyforms.Source { return &keySource{s: s, topic: t} }

// keySource implements keyforms.Source.
type keySource struct {
	s       *Service
	topic   *metadata.Topic
	scanned int
}

func (k *keySource) NewDecoder(ctx context.Context) *schema.Decoder { return k.s.deps.NewDecoder(ctx) }

func (k *keySource) MayHaveSchemas(ctx context.Context) bool { return k.s.deps.MayHaveSchemas(ctx) }

func (k *keySource) GetSchema(ctx context.Context, req *v1.GetSchemaRequest) (*v1.GetSchemaResponse, error) {
	return k.s.deps.GetSchema(ctx, req)
}

func (k *keySource) ReadLast(ctx context.Context, req *v1.ReadLastRequest) (*v1.ReadLastResponse, error) {
	ticket := admission.From(ctx)
	// The gate cannot know the stored keys of the request, so they are checked here (INV-K5).
	if !ticket.MayReadKey(req.GetFilter().GetKey().GetData()) {
		return nil, keyforms.ErrLimited
	}
	for began := time.Now(); ; {
		ticket.ReleaseResponse() // of the previous page
		if err := k.awaitAllowance(ctx, ticket); err != nil {
			return nil, err
		}
		page, err := k.s.ReadLast(ctx, req)
		k.scanned += int(page.GetScannedBytes())
		ticket.Charge(k.scanned)
		isWorthRepeating := err != nil && rpc.Retryable(err) && time.Since(began) < resolveRetryTime
		if !isWorthRepeating || pause.For(ctx, resolveRetryDelay) != nil {
			return page, err
		}
	}
}

// awaitAllowance keeps a long search within its caller's read rate, and ends it at a shutdown.
func (k *keySource) awaitAllowance(ctx context.Context, ticket *admission.Ticket) error {
	for {
		select {
		case <-k.s.deps.Closing:
			return rpc.Fail(v1.Reason_SHUTTING_DOWN, nil, "the broker is shutting down: use another")
		default:
		}
		_, debt := ticket.Allowance()
		if debt == 0 {
			return ctx.Err()
		}
		if err := pause.For(ctx, min(debt, resolveRetryDelay)); err != nil {
			return err
		}
	}
}

func (k *keySource) ReadOldest(ctx context.Context, count int) (all []*v1.FetchedRecord, _ error) {
	var d batch.Decoder
	for _, r := range k.topic.Ranges() {
		if len(all) == count || r.Len() == 0 {
			continue
		}
		err := k.s.ScanRange(ctx, k.topic, r, r.FirstVisible(), nil, func(data []byte, _ storage.End, _ bool) bool {
			_, _ = d.Open(data) // a damaged batch has no records
			for rec := new(batch.Record); len(all) < count && d.Next(rec); {
				if d.Offset() >= r.FirstVisible() {
					rec.Value = nil
					all = append(all, rpc.RecordTo(rec.Clone(), d.AppendTime(), v1.Encoding_DATA))
				}
			}
			return len(all) < count
		})
		if err != nil {
			return all, err
		}
	}
	return all, nil
}
