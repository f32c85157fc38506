package records

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"sync"

	"github.com/twmb/franz-go/pkg/kbin"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/api/rpc/decompress"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/batch/compression"
)

// Target says where a Kafka batch goes.
type Target struct {
	// Pinned keeps the batch whole in Partition. Otherwise its records are routed by key.
	Pinned    bool
	Partition int32
	// Epoch separates the sequences of a topic's conversions.
	Epoch uint32
	// Scope is the caller's namespace of producers.
	Scope string
	// StagedBy is the producer ID of a transactional batch, and zero for others.
	StagedBy storage.ProducerID
	// Timestamps are the topic's rules for the times of records.
	Timestamps TimestampRules
}

// deriveID returns the stored ID of a Kafka producer, which numbers each partition separately.
// Brokers of all versions must agree on it, or a retry would be stored twice.
func (t Target) deriveID(producer []byte) storage.ProducerID {
	if !t.StagedBy.IsZero() {
		return t.StagedBy
	}
	if !t.Pinned {
		t.Partition = -1
	}
	b := append(make([]byte, 0, 128), "\xffkafka"...) // not UTF-8, unlike a native producer's name
	b = binary.BigEndian.AppendUint32(append(b, producer...), uint32(t.Partition))
	b = binary.BigEndian.AppendUint64(b, uint64(t.Epoch))
	sum := sha256.Sum256(append(b, t.Scope...))
	return storage.ProducerID(sum[:16])
}

// ListFormerIDs returns the stored IDs that a producer had for this partition before the topic's
// last two conversions.
func (t Target) ListFormerIDs(producer int64) (ids []storage.ProducerID) {
	for range 2 {
		if t.Epoch == 0 {
			break
		}
		if t.Pinned { // only becoming partitioned starts an epoch
			t.Epoch--
		}
		t.Pinned = !t.Pinned
		if t.Pinned || t.Partition == 0 { // an elastic topic shows only partition 0
			ids = append(ids, t.deriveID(binary.BigEndian.AppendUint64(nil, uint64(producer))))
		}
	}
	return ids
}

// Importer converts the batches of one request. It is not safe for concurrent use.
type Importer struct {
	Decoders decompress.Pool
	// Reserve is called before memory is allocated. Its error fails the batch.
	Reserve func(bytes int) error
	// Borrow returns a buffer that stays valid while the Importer is used.
	Borrow func(bytes int) []byte
	// IsReserved, if not nil, names the headers that are dropped.
	IsReserved func(header []byte) bool
	// Now is the time of records without a timestamp.
	Now storage.Time
	// Decoded counts the uncompressed bytes so far, including those of refused batches.
	Decoded int
	// Keyless counts the records without a key in the last batch that was converted.
	Keyless int
	// Keys checks that a batch's keys belong in KeysPartition, which its producer has chosen. The
	// caller sets both for each batch.
	Keys          partition.Check
	KeysPartition int32

	buffer     []byte
	isOneFrame bool // package compression has filled the buffer
	hasDropped bool // a header of the current batch
	record     batch.Record
}

// Import converts exactly one Kafka batch. The result shares no memory with it, and is compressed
// if the input is. Errors: those of this package and of Reserve, batch.ErrUnknownCodec,
// storage.ErrTooLarge and storage.ErrInvalid.
func (im *Importer) Import(b []byte, to Target) ([]byte, error) {
	if err := checkHeader(b); err != nil {
		return nil, err
	}
	if _, _, transactional := ReadTransactional(b); b[offAttributes+1]&flagTransactional != 0 &&
		(!transactional || to.StagedBy.IsZero()) {
		return nil, invalid("a transactional batch needs a producer ID, and a request with its transactional ID")
	}
	be, codec := binary.BigEndian, compression.Codec(b[offAttributes+1]&codecMask)
	payload, err := im.decompress(codec, b[HeaderBytes:])
	if err != nil {
		return nil, err
	}
	src := source{
		payload: payload, count: int(be.Uint32(b[offCount:])), firstTime: int64(be.Uint64(b[offFirstTime:])),
		now: im.Now, timestamps: to.Timestamps, record: &im.record, reserve: im.Reserve,
		isReserved: im.IsReserved, hasDropped: &im.hasDropped,
	}
	im.hasDropped = false
	options, keyless := batch.Options{Pinned: to.Pinned}, storage.Position(rand.Uint64())
	if to.Pinned {
		options.Slice = partition.WidestSlice(to.Partition)
	}
	sum, err := im.inspect(src, IsIdempotent(b))
	if err != nil {
		return nil, err
	}
	if IsIdempotent(b) {
		options.Kafka, options.Producer = true, to.deriveID(b[offProducer:offEpoch])
		options.Epoch = uint32(be.Uint16(b[offEpoch:]))
		options.Sequence = uint64(sum)<<32 | uint64(be.Uint32(b[offSequence:]))
		keyless = batch.KeylessPosition(options.Producer, options.Sequence)
	}
	// The second copy is for compressing, validating or splitting it.
	if err := im.Reserve(2 * (batch.HeaderSize + src.maxStoredBytes())); err != nil {
		return nil, err
	}
	if codec == compression.None {
		return new(workspace).build(src, options, keyless)
	}
	var verbatim batch.VerbatimBuilder
	section := batch.Section{Records: uint32(src.count), BaseMillis: src.firstTime, Codec: codec, Data: b[HeaderBytes:]}
	if im.isOneFrame && !im.hasDropped && verbatim.Add(section, payload) {
		return verbatim.Build(options, keyless)
	}
	// A batch that is valid but not standard is rebuilt, so that every consumer can read it.
	options.Codec = batch.CodecLike(codec)
	w := workspaces.Get().(*workspace)
	defer workspaces.Put(w)
	out, err := w.build(src, options, keyless)
	return bytes.Clone(out), err
}

// workspace holds a batch while it is built.
type workspace struct {
	builder    batch.Builder
	compressed []byte
}

var workspaces = sync.Pool{New: func() any { return new(workspace) }}

// Checking every key of tiny records would take 6% of a broker's CPU time. A batch comes from one
// producer, so its first keys show another partitioner. After those, the checks are limited by the
// size of the values.
const freeChecks, bytesPerCheck = 32, 512

// checkBudget is the bytes that the checks of a batch have not used.
type checkBudget int

func (b *checkBudget) allows(r *batch.Record) bool {
	*b += checkBudget(len(r.Value))
	if *b < bytesPerCheck {
		return false
	}
	*b -= bytesPerCheck
	return true
}

// inspect checks the encoding, the times and the keys of the records. It returns the checksum of
// their keys and values if that is needed.
func (im *Importer) inspect(src source, needsSum bool) (sum uint32, _ error) {
	im.Keyless = 0
	budget := checkBudget(freeChecks * bytesPerCheck)
	err := src.forEach(func(r *batch.Record) error {
		if r.Key == nil {
			im.Keyless++
		} else if !r.Tombstone && budget.allows(r) {
			im.Keys.Add(r.Key, im.KeysPartition)
		}
		if needsSum {
			sum = crc32.Update(crc32.Update(sum, castagnoli, r.Key), castagnoli, r.Value)
		}
		return nil
	})
	return sum, err
}

// build returns a batch that aliases w.
func (w *workspace) build(src source, o batch.Options, keyless storage.Position) ([]byte, error) {
	w.builder.Reset()
	w.builder.Grow(src.maxStoredBytes())
	err := src.forEach(func(r *batch.Record) error { return w.builder.Add(r, keyless) })
	switch {
	case errors.Is(err, batch.ErrFull):
		return nil, storage.LimitBatch.Exceeded(0)
	case err != nil:
		return nil, err
	}
	return w.builder.View(&w.compressed, o)
}

func checkHeader(b []byte) error {
	if len(b) > offMagic && b[offMagic] < magic {
		return ErrOldFormat
	}
	if len(b) < HeaderBytes {
		return ErrChecksum
	}
	be := binary.BigEndian
	size, count := offLeaderEpoch+int64(be.Uint32(b[offLength:])), be.Uint32(b[offCount:])
	switch {
	case b[offMagic] != magic || size < int64(len(b)):
		return invalid("send exactly one batch of magic 2 for each partition")
	case size > int64(len(b)) || crc32.Checksum(b[offAttributes:], castagnoli) != be.Uint32(b[offCRC:]):
		return ErrChecksum
	case be.Uint16(b[offAttributes:])&flagControl != 0:
		return invalid("clients cannot write control batches")
	case count > storage.MaxBatchRecords:
		return storage.LimitRecords.Exceeded(int(count))
	case count == 0 || be.Uint32(b[offLastDelta:]) != count-1:
		return invalid("the record count of the batch does not match its offsets")
	case IsIdempotent(b) && (int8(b[offEpoch]) < 0 || int8(b[offSequence]) < 0):
		return invalid("the batch has a producer ID, but no epoch or sequence")
	}
	return nil
}

// headerMemory is the size of a batch.RecordHeader.
const headerMemory = 56

var errMalformed = invalid("the records of the batch are malformed")

// source is the uncompressed records of a Kafka batch. They are not decoded with kmsg, which
// allocates for each record, and for any number of headers that a record declares.
type source struct {
	payload    []byte
	count      int
	firstTime  int64
	now        storage.Time
	timestamps TimestampRules
	record     *batch.Record // receives each record in turn
	reserve    func(bytes int) error
	isReserved func(header []byte) bool // may be nil
	hasDropped *bool
}

// maxStoredBytes bounds the records in a rebuilt batch, in which only a time delta can grow.
func (s source) maxStoredBytes() int { return len(s.payload) + s.count*binary.MaxVarintLen64 }

// forEach visits the records. Each is valid only during its visit.
func (s source) forEach(visit func(*batch.Record) error) error {
	in := kbin.Reader{Src: s.payload}
	for i := range s.count {
		err := s.decodeRecord(in.VarintBytes(), s.record)
		if err == nil {
			err = visit(s.record)
		}
		if err != nil {
			return fmt.Errorf("record %d: %w", i, err)
		}
	}
	if len(in.Src) > 0 {
		return errMalformed
	}
	return nil
}

func (s source) decodeRecord(b []byte, r *batch.Record) error {
	in := kbin.Reader{Src: b}
	in.Int8() // attributes, of which none is defined
	millis := s.firstTime + in.Varlong()
	in.Varint() // the offset delta; the primary assigns offsets
	r.Key = in.VarintBytes()
	r.Value = in.VarintBytes()
	r.Tombstone, r.Headers = r.Value == nil, r.Headers[:0]
	headers := in.Varint()
	if headers > storage.MaxLargeHeaders {
		return storage.LimitLargeHeaders.Exceeded(int(headers))
	}
	if int(headers) > max(storage.MaxHeaders, cap(r.Headers)) { // at most once for each importer
		if err := s.reserve(storage.MaxLargeHeaders * headerMemory); err != nil {
			return err
		}
		r.Headers = make([]batch.RecordHeader, 0, storage.MaxLargeHeaders)
	}
	for range headers {
		key, value := in.VarintBytes(), in.VarintBytes()
		if s.isReserved != nil && s.isReserved(key) {
			*s.hasDropped = true
			continue
		}
		r.Headers = append(r.Headers, batch.RecordHeader{Key: key, Value: value, Null: value == nil})
	}
	if !in.Ok() || len(in.Src) > 0 || headers < 0 {
		return errMalformed
	}
	var err error
	r.Time, err = s.timestamps.convert(millis, s.now)
	return err
}
