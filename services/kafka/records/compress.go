package records

import (
	"bytes"
	"encoding/binary"
	"io"
	"runtime"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/snappy/xerial"
	"github.com/klauspost/compress/zstd"
	"github.com/pierrec/lz4/v4"

	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/batch/compression"
)

// CodecSet is a set of codecs. It always includes compression.None.
type CodecSet uint8

// AllCodecs has every codec of Kafka.
const AllCodecs CodecSet = 1<<compression.Gzip | 1<<compression.Snappy | 1<<compression.LZ4 | 1<<compression.Zstd

// SetOf returns the set of some codecs.
func SetOf(codecs ...compression.Codec) (s CodecSet) {
	for _, c := range codecs {
		s |= 1 << c
	}
	return s
}

// Has reports whether c is in the set.
func (s CodecSet) Has(c compression.Codec) bool { return c == compression.None || s&(1<<c) != 0 }

// Codecs says how the batches of a consumer may be compressed.
type Codecs struct {
	// OfProducer has the codecs that it gets if a Kafka producer has used them.
	OfProducer CodecSet
	// Declared is the codec for all other batches that are stored compressed.
	Declared compression.Codec
}

// minSavingShare is the inverse of the least share that compression must have saved in storage. A
// smaller saving is not worth the CPU time of each fetch.
const minSavingShare = 8

// Choose returns the codec for what Exporter.Append makes of a stored batch.
func (c Codecs) Choose(h *batch.Header, stored []byte) compression.Codec {
	if plain := int(h.PlainBytes); h.Codec == batch.CodecNone || plain-int(h.PayloadBytes) < plain/minSavingShare {
		return compression.None
	}
	var first batch.Section
	if sections := h.Sections(stored); sections.Next(&first) && c.OfProducer.Has(first.Codec) {
		return first.Codec
	}
	return c.Declared
}

// encoder is the part that the libraries' writers have in common.
type encoder interface {
	io.WriteCloser
	Reset(io.Writer)
}

// newEncoder returns an encoder that starts no goroutine.
func newEncoder(codec compression.Codec) (encoder, error) {
	switch codec {
	case compression.LZ4:
		w := lz4.NewWriter(nil) // the batch has a checksum of its own
		return w, w.Apply(lz4.BlockSizeOption(lz4.Block64Kb), lz4.ChecksumOption(false))
	case compression.Zstd:
		return zstd.NewWriter(nil, zstd.WithEncoderConcurrency(1), zstd.WithEncoderCRC(false),
			zstd.WithWindowSize(1<<20), zstd.WithLowerEncoderMem(true))
	}
	return gzip.NewWriterLevel(nil, gzip.DefaultCompression)
}

// Compressors compresses exported batches. It has one compressor per CPU, which bounds their memory
// however many consumers there are. It is safe for concurrent use.
type Compressors chan *compressor

// NewCompressors allocates no encoder until one is needed.
func NewCompressors() Compressors {
	pool := make(Compressors, runtime.GOMAXPROCS(0))
	for range cap(pool) {
		pool <- new(compressor)
	}
	return pool
}

// Compress shortens the Kafka batches that Exporter.Append has made of one stored batch, in place,
// and returns their new size.
func (pool Compressors) Compress(exported []byte, codec compression.Codec) (size int) {
	if codec == compression.None {
		return len(exported)
	}
	c := <-pool // it is held only for CPU work
	defer func() {
		c.trim()
		pool <- c
	}()
	for rest := exported; len(rest) > 0; {
		length := offLeaderEpoch + int(binary.BigEndian.Uint32(rest[offLength:]))
		// No batch grows, so the copy ends before the next batch that is still to be read.
		size += copy(exported[size:], c.compressBatch(rest[:length], codec))
		rest = rest[length:]
	}
	return size
}

// maxIdleBuffer is the largest buffer that a compressor keeps between calls.
const maxIdleBuffer = 1 << 20

// compressor compresses one batch at a time.
type compressor struct {
	encoders [compression.Zstd + 1]encoder
	output   bytes.Buffer
}

// compressBatch overwrites a batch with its compressed form, unless that is no shorter. Consumers
// can read either form, so a failed encoder also leaves the batch as it is.
func (c *compressor) compressBatch(b []byte, codec compression.Codec) []byte {
	payload := b[HeaderBytes:]
	err := c.encode(payload, codec)
	if err != nil || c.output.Len() >= len(payload) {
		return b
	}
	b = b[:HeaderBytes+copy(payload, c.output.Bytes())]
	b[offAttributes+1] |= byte(codec)
	sealBatch(b)
	return b
}

// encode replaces c.output.
func (c *compressor) encode(payload []byte, codec compression.Codec) error {
	c.output.Reset()
	if codec == compression.Snappy {
		_, err := c.output.Write(xerial.Encode(c.output.AvailableBuffer(), payload))
		return err
	}
	if c.encoders[codec] == nil {
		created, err := newEncoder(codec)
		if err != nil {
			return err
		}
		c.encoders[codec] = created
	}
	e := c.encoders[codec]
	e.Reset(&c.output)
	if _, err := e.Write(payload); err != nil {
		return err
	}
	return e.Close()
}

func (c *compressor) trim() {
	if c.output.Cap() > maxIdleBuffer {
		c.output = bytes.Buffer{}
	}
}
