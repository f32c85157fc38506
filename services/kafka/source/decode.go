package source

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"math"
	"slices"

	"github.com/cespare/xxhash/v2"
	"github.com/klauspost/compress/s2"
	"github.com/klauspost/compress/zstd"
	"github.com/twmb/franz-go/pkg/kbin"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/services/api/rpc/decompress"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/batch/compression"
)

// The layout and the attributes of a Kafka batch.
const (
	offLength, lengthEnd, offMagic, offAttributes = 8, 12, 16, 21
	currentMagic                                  = 2

	codecMask                                      = 7
	flagAppendTime, flagTransactional, flagControl = 1 << 3, 1 << 4, 1 << 5
)

const (
	// maxPlainBytes bounds the records of one Kafka batch after decompression.
	maxPlainBytes = 64 << 20
	// keptBytes is the size of a converter's own buffer. Only one larger buffer exists at a time.
	keptBytes = 2 << 20
	// maxZstdWindow is the window of the highest compression level.
	maxZstdWindow = 128 << 20
	nanosPerMilli = 1_000_000
	// The Java client wraps Snappy blocks in the framing of the xerial library.
	xerialMagic, xerialHeaderBytes = "\x82SNAPPY\x00", 16
)

var (
	castagnoli   = crc32.MakeTable(crc32.Castagnoli)
	errMalformed = errors.New("the batch is malformed")
	errChecksum  = errors.New("the batch fails its checksum")
)

// kafkaBatch is a batch of a page.
type kafkaBatch struct {
	kmsg.RecordBatch
	end int64
	// err says why its records cannot be read.
	err error
	// isUnused means that it is a marker, empty or aborted.
	isUnused bool
	// hadNoRecord means that none of its offsets has ever had a committed record. That is not true
	// of the markers without a producer, which a Malachi source sends for any unused offset.
	hadNoRecord bool
	// plain is set while its records are visited, unless only a lenient decoder can read them.
	plain []byte
}

func (b *kafkaBatch) codec() compression.Codec { return compression.Codec(b.Attributes & codecMask) }

// forEachBatch visits the whole batches of a page while visit returns true.
func (p *Page) forEachBatch(visit func(*kafkaBatch) bool) {
	type abortedTransaction = kmsg.FetchResponseTopicPartitionAbortedTransaction
	ahead := slices.SortedFunc(slices.Values(p.aborted), func(a, b abortedTransaction) int {
		return cmp.Compare(a.FirstOffset, b.FirstOffset)
	})
	isAborting := map[int64]bool{} // by producer
	for rest := p.batches; len(rest) > offMagic; {
		size := lengthEnd + int64(binary.BigEndian.Uint32(rest[offLength:]))
		if size > int64(len(rest)) { // a broker cuts the last batch at the size limit
			return
		}
		b := parseBatch(rest, int(size))
		rest = rest[size:]
		for len(ahead) > 0 && ahead[0].FirstOffset < b.end {
			isAborting[ahead[0].ProducerID], ahead = true, ahead[1:]
		}
		isControl := b.Attributes&flagControl != 0
		isAborted := b.Attributes&flagTransactional != 0 && isAborting[b.ProducerID]
		b.isUnused = b.err == nil && (isControl || isAborted || b.NumRecords == 0)
		b.hadNoRecord = b.err == nil && (isAborted || (isControl && b.ProducerID >= 0))
		// A damaged marker can be skipped. It still ends the transaction, or the producer's next
		// one would count as aborted too.
		if isControl && (b.err != nil || isAbortMarker(b.Records)) {
			delete(isAborting, b.ProducerID)
		}
		if !visit(&b) {
			return
		}
	}
}

func parseBatch(data []byte, size int) (b kafkaBatch) {
	first := int64(binary.BigEndian.Uint64(data))
	switch {
	case data[offMagic] < currentMagic:
		return parseLegacy(data[:size])
	case b.ReadFrom(data[:size]) != nil || b.Magic != currentMagic || b.LastOffsetDelta < 0 || b.NumRecords < 0:
		b.err, b.LastOffsetDelta = errMalformed, 0
	case crc32.Checksum(data[offAttributes:size], castagnoli) != uint32(b.CRC):
		b.err = errChecksum
	}
	b.FirstOffset, b.end = first, first+int64(b.LastOffsetDelta)+1
	return b
}

// isAbortMarker reads the type in the key of a control batch's record. Compaction can remove it.
func isAbortMarker(records []byte) bool {
	in := kbin.Reader{Src: records}
	in.Varint()  // length
	in.Int8()    // attributes
	in.Varlong() // time
	in.Varint()  // offset
	key := in.VarintBytes()
	return len(key) >= 4 && binary.BigEndian.Uint16(key[2:]) == 0
}

// decompress returns a batch's records, which are valid until release is called.
func (c *converter) decompress(b *kafkaBatch) (plain []byte, release func(), _ error) {
	codec, release := b.codec(), func() {}
	if codec == compression.None {
		b.plain = b.Records
		return b.Records, release, nil
	}
	if c.buffer == nil {
		c.buffer = make([]byte, keptBytes)
	}
	out := c.buffer
	if n, err := codec.Decode(out, b.Records); err == nil {
		b.plain = out[:n]
		return b.plain, release, nil
	}
	size, err := c.measure(codec, b.Records, out)
	if err == nil && size > keptBytes && size <= maxPlainBytes {
		c.pool.large <- struct{}{} // it is held only for CPU work
		out, release = make([]byte, size), func() { <-c.pool.large }
		size, err = c.measure(codec, b.Records, out)
	}
	switch {
	case size > maxPlainBytes:
		return nil, release, fmt.Errorf("the batch exceeds %d MiB after decompression", maxPlainBytes>>20)
	case err != nil:
		return nil, release, fmt.Errorf("the batch cannot be decompressed: %w", err)
	}
	return out[:size], release, nil
}

// measure returns the uncompressed size of data, and decompresses it into out if it fits.
func (c *converter) measure(codec compression.Codec, data, out []byte) (size int64, _ error) {
	if codec > compression.Zstd {
		return 0, batch.ErrUnknownCodec
	}
	if codec != compression.Snappy {
		names := [...]string{
			compression.Gzip: decompress.Gzip, compression.LZ4: decompress.LZ4, compression.Zstd: decompress.Zstd,
		}
		size, err := c.pool.decoders.Measure(names[codec], data, out, maxPlainBytes)
		if errors.Is(err, zstd.ErrWindowSizeExceeded) || errors.Is(err, zstd.ErrDecoderSizeExceeded) {
			return c.decodeWide(data, out)
		}
		return size, err
	}
	decodeBlock := func(block []byte) error {
		n, err := s2.DecodedLen(block)
		at := size
		size += int64(n)
		if err == nil && size <= int64(len(out)) {
			_, err = s2.Decode(out[at:size:size], block)
		}
		return err
	}
	var err error
	if len(data) < xerialHeaderBytes || !bytes.HasPrefix(data, []byte(xerialMagic)) {
		err = decodeBlock(data)
		return size, err
	}
	for in := (kbin.Reader{Src: data[xerialHeaderBytes:]}); len(in.Src) > 0 && err == nil; {
		err = decodeBlock(in.Bytes())
	}
	return size, err
}

// decodeWide is measure for the zstd levels from 20, whose windows are too large for the pool's
// decoders. It uses out as the window, so it can only guess the size of data that does not fit.
func (c *converter) decodeWide(data, out []byte) (size int64, err error) {
	if c.wide == nil { // without a stream it starts no goroutine, and needs no Close
		c.wide, err = zstd.NewReader(nil, zstd.WithDecoderConcurrency(1), zstd.WithDecoderLowmem(true),
			zstd.WithDecoderMaxMemory(maxZstdWindow), zstd.WithDecodeAllCapLimit(true))
		if err != nil {
			return 0, err
		}
	}
	plain, err := c.wide.DecodeAll(data, out[:0:len(out)])
	if errors.Is(err, zstd.ErrDecoderSizeExceeded) {
		return max(maxPlainBytes, int64(len(out))+1), nil
	}
	return int64(copy(out, plain)), err
}

// record is a record of a Kafka batch. It aliases the batch's memory.
type record struct {
	batch.Record
	offset, millis int64
	isClamped      bool
	// err says why it cannot be stored.
	err error
}

// decode reads the next record of a batch. A record without a timestamp gets now.
func (r *record) decode(records *kbin.Reader, b *kafkaBatch, now storage.Time) error {
	in := kbin.Reader{Src: records.VarintBytes()}
	in.Int8() // attributes, of which none is defined
	r.millis = b.FirstTimestamp + in.Varlong()
	r.offset = b.FirstOffset + int64(in.Varint())
	r.Key = in.VarintBytes()
	r.Value = in.VarintBytes()
	r.Tombstone, r.Headers, r.err = r.Value == nil, r.Headers[:0], nil
	headers := in.Varint()
	if !in.Ok() || headers < 0 || r.offset < b.FirstOffset || r.offset >= b.end {
		return errMalformed
	}
	if headers > storage.MaxLargeHeaders {
		r.err = storage.LimitLargeHeaders.Exceeded(int(headers))
		return nil
	}
	for range headers {
		key, value := in.VarintBytes(), in.VarintBytes()
		r.Headers = append(r.Headers, batch.RecordHeader{Key: key, Value: value, Null: value == nil})
	}
	if !in.Ok() || len(in.Src) > 0 {
		return errMalformed
	}
	r.setTime(b, now)
	return nil
}

// setTime derives r.Time from r.millis. It clamps a timestamp outside the years 1970 to 2262, as of
// a producer that sends microseconds.
func (r *record) setTime(b *kafkaBatch, now storage.Time) {
	if b.Attributes&flagAppendTime != 0 {
		r.millis = b.MaxTimestamp
	}
	if r.millis == copier.NoTimestamp {
		r.Time, r.isClamped = now, false
		return
	}
	clamped := min(max(r.millis, 0), math.MaxInt64/nanosPerMilli)
	r.isClamped = clamped != r.millis
	r.millis = clamped
	r.Time = storage.Time(clamped * nanosPerMilli)
}

// MarkRecord returns the mark of a record of either side. It ignores r.Time.
func MarkRecord(r *batch.Record, offset, millis int64) copier.Mark {
	var digest xxhash.Digest
	digest.Reset()
	add := func(field []byte, isNull bool) {
		length := uint64(len(field))
		if isNull {
			length = math.MaxUint64
		}
		var prefix [8]byte
		binary.BigEndian.PutUint64(prefix[:], length)
		_, _ = digest.Write(prefix[:]) // it cannot fail
		_, _ = digest.Write(field)
	}
	add(r.Key, r.Key == nil)
	add(r.Value, r.Tombstone)
	for _, h := range r.Headers {
		add(h.Key, false)
		add(h.Value, h.Null)
	}
	return copier.Mark{Offset: offset, Digest: digest.Sum64(), Millis: millis}
}
