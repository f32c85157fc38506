package records

import (
	"bytes"
	"encoding/binary"
	"io"
	"runtime"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/zstd"
	"github.com/pierrec/lz4/v4"

	"github.com/malachilog/malachi/storage/batch"
)

// Codecs says what a consumer can decompress besides gzip, which every client library supports.
type Codecs struct{ LZ4, Zstd bool }

// method is a Kafka codec with a level.
type method uint8

const (
	uncompressed method = iota
	fastGzip
	denseGzip
	fastLZ4
	denseZstd
	methodCount
)

// minSavingShare is the inverse of the least share that compression must have saved in storage. A
// smaller saving is not worth the CPU time of each fetch.
const minSavingShare = 8

// chooseMethod follows the producer's choice between speed and size, which the stored codec keeps.
func (c Codecs) chooseMethod(stored *batch.Header) method {
	plain := int(stored.PlainBytes)
	saved := plain - (stored.Size() - batch.HeaderSize)
	prefersSize := stored.Codec == batch.CodecZstd
	switch {
	case stored.Codec == batch.CodecNone || saved < plain/minSavingShare:
		return uncompressed
	case prefersSize && c.Zstd:
		return denseZstd
	case prefersSize:
		return denseGzip
	case c.LZ4:
		return fastLZ4
	}
	return fastGzip
}

func (m method) codec() byte {
	return [methodCount]byte{fastGzip: codecGzip, denseGzip: codecGzip, fastLZ4: codecLZ4, denseZstd: codecZstd}[m]
}

// encoder is the part that the libraries' writers have in common.
type encoder interface {
	io.WriteCloser
	Reset(io.Writer)
}

// newEncoder returns an encoder that starts no goroutine.
func (m method) newEncoder() (encoder, error) {
	switch m {
	case denseGzip:
		return gzip.NewWriterLevel(nil, gzip.DefaultCompression)
	case fastLZ4:
		w := lz4.NewWriter(nil) // the batch has a checksum of its own
		return w, w.Apply(lz4.BlockSizeOption(lz4.Block64Kb), lz4.ChecksumOption(false))
	case denseZstd:
		return zstd.NewWriter(nil, zstd.WithEncoderConcurrency(1), zstd.WithEncoderCRC(false),
			zstd.WithWindowSize(1<<20), zstd.WithLowerEncoderMem(true))
	}
	return gzip.NewWriterLevel(nil, gzip.BestSpeed)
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
// and returns their new size. It does nothing unless that batch is compressed.
func (pool Compressors) Compress(exported []byte, stored *batch.Header, accepted Codecs) (size int) {
	m := accepted.chooseMethod(stored)
	if m == uncompressed {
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
		size += copy(exported[size:], c.compressBatch(rest[:length], m))
		rest = rest[length:]
	}
	return size
}

// maxIdleBuffer is the largest buffer that a compressor keeps between calls.
const maxIdleBuffer = 1 << 20

// compressor compresses one batch at a time.
type compressor struct {
	encoders [methodCount]encoder
	output   bytes.Buffer
}

// compressBatch overwrites a batch with its compressed form, unless that is no shorter. Consumers
// can read either form, so a failed encoder also leaves the batch as it is.
func (c *compressor) compressBatch(b []byte, m method) []byte {
	payload := b[HeaderBytes:]
	err := c.encode(payload, m)
	if err != nil || c.output.Len() >= len(payload) {
		return b
	}
	b = b[:HeaderBytes+copy(payload, c.output.Bytes())]
	b[offAttributes+1] |= m.codec()
	sealBatch(b)
	return b
}

// encode replaces c.output.
func (c *compressor) encode(payload []byte, m method) error {
	if c.encoders[m] == nil {
		created, err := m.newEncoder()
		if err != nil {
			return err
		}
		c.encoders[m] = created
	}
	e := c.encoders[m]
	c.output.Reset()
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
