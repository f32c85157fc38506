package produce

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"unicode/utf8"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/producers"
)

// Bounds of the length of ProduceRequest.producer, in characters.
const (
	minProducerLength = 16
	maxProducerLength = 128
)

// recordsCodec compresses the batches that the broker builds from plain records. Every released
// client can read it. A batch that would not get shorter stays uncompressed.
const recordsCodec = batch.CodecS2

// parseRequest validates a request and converts it to writes. One invalid record or batch rejects
// the whole request before anything is appended.
func (s *Service) parseRequest(t *metadata.Topic, req *Request, zone string) ([]*write, error) {
	idempotent := req.Producer != "" || req.Sequence != 0
	switch {
	case req.Transcoded != nil:
		h, err := batch.ParseHeader(req.Transcoded)
		return []*write{{header: h, data: req.Transcoded}}, err
	case req.countRecords() > 0 && len(req.Batches) > 0:
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "send either records or batches, not both")
	case len(req.Batches) > 0 && idempotent:
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
			"producer and sequence apply only to records: a batch has its own in its header")
	case len(req.Batches) > 0:
		return fromBatches(req.Batches)
	case req.countRecords() == 0:
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "the request has no records")
	case req.countRecords() > storage.MaxBatchRecords:
		return nil, storage.LimitRecords.Exceeded(req.countRecords())
	}
	now := storage.Time(s.deps.Now().UnixNano())
	if idempotent {
		return fromIdempotentRecords(req, now)
	}
	return fromRecords(t, req, s.chooseKeyless(t, zone), now)
}

func fromBatches(batches [][]byte) ([]*write, error) {
	writes := make([]*write, 0, len(batches))
	var seen map[storage.ProducerID]int // batch index by producer
	if len(batches) > 1 {
		seen = make(map[storage.ProducerID]int, len(batches))
	}
	for i, b := range batches {
		h, err := batch.CheckNative(b)
		if err != nil {
			return nil, wrapBatchError(i, err)
		}
		if h.Kind != batch.KindData {
			return nil, rpc.Fail(v1.Reason_INVALID_BATCH, nil, "batch %d is a control batch: only brokers write those",
				i)
		}
		if producers.IsLane(h.Producer) || batch.IsMarkerProducer(h.Producer) {
			return nil, rpc.Fail(v1.Reason_INVALID_BATCH, nil,
				"batch %d has a producer id that is reserved for brokers: use a random one", i)
		}
		if seen != nil && !h.Producer.IsZero() {
			if other, isDuplicate := seen[h.Producer]; isDuplicate {
				return nil, rpc.Fail(v1.Reason_INVALID_BATCH, nil,
					"batches %d and %d have the same producer id: send one batch per producer at a time", other, i)
			}
			seen[h.Producer] = i
		}
		writes = append(writes, &write{index: i, header: h, data: b})
	}
	return writes, nil
}

func wrapBatchError(i int, err error) error {
	reason := v1.Reason_INVALID_BATCH
	switch {
	case errors.Is(err, batch.ErrUnknownCodec):
		reason = v1.Reason_UNKNOWN_CODEC
	case errors.Is(err, storage.ErrTooLarge):
		reason = v1.Reason_LIMIT_EXCEEDED
	}
	return &rpc.Error{Reason: reason, Text: fmt.Sprintf("batch %d", i), Cause: err}
}

// fromRecords builds one batch per range, ordered by each range's first record. All keyless records
// of a request go to the position keyless.
func fromRecords(t *metadata.Topic, req *Request, keyless storage.Position, now storage.Time) ([]*write, error) {
	var writes []*write
	records, pins := req.Records, req.pinsRecords(t)
	builders := map[storage.RangeID]*builder{}
	for i := range records.Len() {
		rec, err := records.At(i, now)
		if err != nil {
			return nil, rpc.InRecord(i, err)
		}
		at := keyless
		if pins { // placeWrites pins the batch
			at = partition.PositionOf(choosePartition(t, req.namedAt(i), rec.Key, keyless))
		} else if rec.Key != nil {
			at = storage.PositionOfKey(rec.Key)
		}
		owner := t.RangeAt(at)
		if owner == nil {
			return nil, fmt.Errorf("topic %s has no range for record %d: %w", t.Name, i, storage.ErrStaleRoute)
		}
		b := builders[owner.ID]
		if b == nil {
			b = &builder{write: &write{index: i}}
			builders[owner.ID] = b
			writes = append(writes, b.write)
		}
		if err := b.Add(&rec, keyless); err != nil {
			return nil, wrapRecordError(i, err)
		}
		b.write.indexes = append(b.write.indexes, int32(i))
	}
	for _, b := range builders {
		if err := b.buildBatch(batch.Options{Codec: recordsCodec}); err != nil {
			return nil, err
		}
	}
	return writes, nil
}

// fromIdempotentRecords builds one batch for the whole request, which is then split by range like
// an SDK's. Batches that were built per range under one sequence could meet in a merged range,
// where the second would be dropped as a duplicate.
func fromIdempotentRecords(req *Request, now storage.Time) ([]*write, error) {
	if n := utf8.RuneCountInString(req.Producer); n < minProducerLength || n > maxProducerLength {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
			"producer has %d characters: use a random string of %d to %d, such as a UUID",
			n, minProducerLength, maxProducerLength)
	}
	options := batch.Options{Codec: recordsCodec, Producer: deriveID(req.scope + req.Producer), Sequence: req.Sequence}
	keyless := batch.KeylessPosition(options.Producer, options.Sequence)
	b := builder{write: &write{}}
	for i := range req.Records.Len() {
		rec, err := req.Records.At(i, now)
		if err != nil {
			return nil, rpc.InRecord(i, err)
		}
		if err := b.Add(&rec, keyless); err != nil {
			return nil, wrapRecordError(i, err)
		}
	}
	if err := b.buildBatch(options); err != nil {
		return nil, err
	}
	return []*write{b.write}, nil
}

// deriveID returns the ID of a named producer. Consumers can see it, and the hash keeps them from
// sending records under it.
func deriveID(name string) storage.ProducerID {
	sum := sha256.Sum256([]byte(name))
	return storage.ProducerID(sum[:16])
}

// builder builds the batch of one write.
type builder struct {
	batch.Builder
	write *write
}

func (b *builder) buildBatch(options batch.Options) (err error) {
	if b.write.data, err = b.Build(nil, options); err != nil {
		return err
	}
	b.write.header, err = batch.ParseHeader(b.write.data)
	return err
}

func wrapRecordError(i int, err error) error {
	switch {
	case errors.Is(err, batch.ErrFull):
		err = fmt.Errorf("the records make a %w", storage.LimitBatch.Exceeded(0))
	case !errors.Is(err, storage.ErrTooLarge):
		err = rpc.Fail(v1.Reason_INVALID_RECORD, nil, "%v", err)
	}
	return rpc.InRecord(i, err)
}
