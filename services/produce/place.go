package produce

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"math"
	"math/bits"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/produce/retrydedup"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// The destinations of a record, besides the number of a partition.
const (
	bySlice           = retrydedup.BySlice // the range whose slice holds its key
	nowhere     int32 = -2                 // it is a tombstone, and other partitions have got it
	inFirstPart int32 = -3                 // it is stored in the first part of its resend; the other parts are below
)

// namedPartition returns the partition that a record of a write names, or nil.
func (r *Request) namedPartition(w *write, i int32) *int32 {
	if w.indexes != nil {
		i = w.indexes[i]
	}
	return r.namedAt(int(i))
}

func (r *Request) namedAt(i int) *int32 {
	if r.named == nil {
		return nil
	}
	return r.named[i].ToPartition
}

// numberOf returns the partition of a pinned batch.
func numberOf(h *batch.Header) int32 {
	return int32(min(bits.Reverse64(uint64(h.Lowest)), math.MaxInt32))
}

// checkNamed refuses a request that names a partition which does not exist. It returns t, or a
// newer version that has the partitions.
func (s *Service) checkNamed(ctx context.Context, t *metadata.Topic, req *Request) (*metadata.Topic, error) {
	highest := int32(-1)
	for i, r := range req.named {
		if r.GetToPartition() < 0 {
			return nil, rpc.InRecord(i, rpc.Fail(v1.Reason_INVALID_RECORD, nil,
				"partition %d is negative: name one from 0 on, or none", r.GetToPartition()))
		}
		highest = max(highest, r.GetToPartition())
	}
	for _, b := range req.Batches {
		if h, err := batch.ParseHeader(b); err == nil && h.Pinned { // parseRequest reports errors
			highest = max(highest, numberOf(&h))
		}
	}
	if int(highest) < t.Partitions.Count {
		return t, nil
	}
	// The partition may be too new for the cache. The refusal is final, so it needs a linearizable
	// read (INV-C15).
	t, err := s.deps.Topics.ReadTopic(ctx, t.Name)
	switch {
	case err != nil:
		return nil, fmt.Errorf("write to a named partition: %w", err)
	case int(highest) >= t.Partitions.Count:
		about := map[string]string{"topic": t.Name}
		var invalid indexRuns
		for i, r := range req.named {
			if r.ToPartition != nil && int(r.GetToPartition()) >= t.Partitions.Count {
				invalid.add(i)
			}
		}
		if len(invalid) > 0 {
			about[invalidRecordsKey] = invalid.String()
		}
		return nil, rpc.Fail(v1.Reason_INVALID_RECORD, about,
			"topic %s has no partition %d, because it has %d Kafka partitions: name one that exists, or none",
			t.Name, highest, t.Partitions.Count)
	}
	return t, nil
}

// choosePartition returns the partition of a record in a partitioned topic. named may be nil.
func choosePartition(t *metadata.Topic, named *int32, key []byte, keyless storage.Position) int32 {
	switch {
	case named != nil:
		return *named
	case key != nil:
		return t.Partitions.HomeOf(key)
	}
	return t.Partitions.NumberAt(keyless)
}

// pinsRecords reports whether the records of a request are placed by partition, and not by slice.
// That depends on nothing that a retry changes, because the two kinds are deduplicated separately.
func (r *Request) pinsRecords(t *metadata.Topic) bool {
	return t.Partitions.Count > 0 && (r.named != nil || t.Partitions.Partitioner != partition.XXHash)
}

// placeWrites divides the writes of a request by partition, and sets their stored records apart. It
// returns a warning for the writer, or "".
func (s *Service) placeWrites(
	ctx context.Context, ticket *admission.Ticket, t *metadata.Topic, req *Request, writes []*write,
) (warning string, err error) {
	switch {
	case req.Transcoded != nil:
		return "", nil
	case isBecomingElastic(t):
		return "", newBecomingElasticError(t)
	}
	s.checkNamedKeys(ctx, t, req, writes)
	if req.named == nil && slices.ContainsFunc(writes, (*write).mayHaveKeys) {
		warning, err = s.checkAgreement(ctx, ticket, t, func() placedKeys { return listPlaced(req, writes) })
		if err != nil {
			return "", err
		}
	}
	// A conditional append needs no tombstones elsewhere: requireOnePlace refuses a key that has
	// values in other partitions.
	var deletes deletions
	if t.Partitions.Count > 1 && req.conditional == nil {
		if deletes, err = s.deleteElsewhere(ctx, ticket, t, req, writes); err != nil {
			return "", err
		}
	}
	if warning = cmp.Or(deletes.warning, warning); warning != "" {
		s.warn(ctx, t, warning)
	}
	return warning, s.divideWrites(t, req, writes, deletes.notAtHome)
}

// divideWrites is the part of placeWrites that does no I/O. It leaves out the tombstones of the
// keys in notAtHome.
func (s *Service) divideWrites(t *metadata.Topic, req *Request, writes []*write, notAtHome map[string]bool) error {
	pins := req.pinsRecords(t)
	for _, w := range writes {
		if w.header.Pinned || (!pins && len(notAtHome) == 0 && len(w.resend.stored) == 0) {
			continue
		}
		keyless, one := w.header.KeylessPosition(), []int32{bySlice}
		parts, err := divideWrite(w, w.resend.nextPurpose, func(i int32, r *batch.Record) []int32 {
			switch named := req.namedPartition(w, i); {
			case w.resend.isStored(i):
				one[0] = inFirstPart - int32(w.resend.stored[i])
			case named == nil && r.Tombstone && r.Key != nil && notAtHome[string(r.Key)]:
				one[0] = nowhere
			case pins:
				one[0] = choosePartition(t, named, r.Key, keyless)
			default:
				one[0] = bySlice
			}
			return one
		})
		if err != nil {
			return err
		}
		w.adoptParts(parts, storage.Time(s.deps.Now().UnixNano()))
	}
	return nil
}

func newBecomingElasticError(t *metadata.Topic) error {
	return fmt.Errorf("topic %s is becoming elastic: retry, and if that was interrupted, run "+
		"`malachi topic update %[1]s --kafka-partitions 0`: %w", t.Name, storage.ErrUnavailable)
}

func (w *write) mayHaveKeys() bool { return mayHaveKeys(&w.header) }

// mayHaveKeys reports whether the topic's partitioner places a record of a batch.
func mayHaveKeys(h *batch.Header) bool {
	return !h.Pinned && (h.Producer.IsZero() || h.Lowest != h.Highest || h.Lowest != h.KeylessPosition())
}

// warn logs a warning too, because Kafka producers and log shippers cannot show it.
func (s *Service) warn(ctx context.Context, t *metadata.Topic, warning string) {
	if s.deps.Logger != nil && s.holders.ShouldLog(t) {
		s.deps.Logger.WarnContext(ctx, "a key can be in several partitions", "topic", t.Name, "cause", warning)
	}
}

// divideWrite builds one part for each destination that place returns for a record, in the order of
// their first records. The part for nowhere has no batch.
func divideWrite(
	w *write, purpose func(number int32) string, place func(i int32, r *batch.Record) []int32,
) (parts []*write, _ error) {
	var d batch.Decoder
	h, _ := d.Open(w.data) // Err reports a failure
	builders, keyless := map[int32]*builder{}, h.KeylessPosition()
	for i, r := int32(0), new(batch.Record); d.Next(r); i++ {
		for _, to := range place(i, r) {
			b := builders[to]
			if b == nil {
				b = &builder{write: &write{index: w.index}}
				builders[to], parts = b, append(parts, b.write)
			}
			if err := b.Add(r, keyless); err != nil {
				return nil, wrapBatchError(w.index, err)
			}
			b.write.indexes = append(b.write.indexes, i)
			if w.indexes != nil {
				b.write.indexes[b.Records()-1] = w.indexes[i]
			}
		}
	}
	for to, b := range builders {
		o := batch.Options{Codec: h.Codec, Producer: h.Producer, Epoch: h.Epoch, Sequence: h.Sequence, Slice: h.Slice}
		o.Kafka = h.Kafka
		switch p := b.write; {
		case to <= inFirstPart:
			stored := w.resend.parts[inFirstPart-to]
			p.data, p.state, p.appendTime, p.duplicate = stored.Data, written, stored.AppendTime, true
			fallthrough
		case to == nowhere:
			p.header.Records = uint32(b.Records())
			continue
		case to != bySlice:
			o.Pinned, o.Slice = true, partition.WidestSlice(to)
			o.Producer = derivePinnedID(h.Producer, purpose(to), to)
		}
		if err := b.buildBatch(o); err != nil {
			return nil, err
		}
	}
	return parts, d.Err()
}

// derivePinnedID gives a producer an ID for each partition, as Kafka producers have. Otherwise the
// records of one key in two partitions would share their IDs, and a new partition would inherit the
// sequence of its parent. Brokers of all versions must agree on it, or a retry would be stored
// twice.
func derivePinnedID(id storage.ProducerID, purpose string, number int32) storage.ProducerID {
	if id.IsZero() {
		return id
	}
	b := append(append([]byte("\xff"), purpose...), id[:]...) // not UTF-8, unlike a producer's name
	sum := sha256.Sum256(binary.BigEndian.AppendUint32(b, uint32(number)))
	return storage.ProducerID(sum[:16])
}

// adoptParts replaces a write that is not sent yet with the result of divideWrite.
func (w *write) adoptParts(parts []*write, now storage.Time) {
	w.placed = true
	if len(parts) == 1 && parts[0].data != nil && parts[0].state != written {
		w.header, w.data = parts[0].header, parts[0].data
		return
	}
	w.parts = parts
	for _, p := range parts {
		p.parent = w
		if p.data == nil { // the other parts say whether the request is a duplicate
			p.state, p.appendTime, p.duplicate = written, now, len(parts) > 1
		}
	}
}
