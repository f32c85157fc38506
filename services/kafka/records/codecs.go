package records

import (
	"bytes"
	"fmt"

	"github.com/klauspost/compress/s2"
	"github.com/twmb/franz-go/pkg/kbin"

	"github.com/malachilog/malachi/services/api/rpc/decompress"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/batch/compression"
)

// The Java client wraps Snappy blocks in the framing of the xerial library.
const (
	xerialMagic       = "\x82SNAPPY\x00"
	xerialHeaderBytes = 16
)

// likelyRatio sizes the first buffer. A batch that compresses better is decompressed twice.
const likelyRatio = 16

// decompress returns the uncompressed records, which are valid until the next call.
func (im *Importer) decompress(codec compression.Codec, data []byte) ([]byte, error) {
	switch {
	case codec == compression.None:
		im.Decoded += len(data)
		return data, nil
	case codec > compression.Zstd:
		return nil, fmt.Errorf("codec %d: %w", codec, batch.ErrUnknownCodec)
	}
	for size := min(likelyRatio*len(data), storage.MaxBatchBytes); ; {
		if size > len(im.buffer) {
			size = min(max(size, 2*len(im.buffer)), storage.MaxBatchBytes)
			if err := im.Reserve(size); err != nil {
				return nil, err
			}
			im.buffer = im.Borrow(size)
		}
		n, err := im.measure(codec, data)
		size = int(min(n, storage.MaxBatchBytes))
		if err == nil && n <= storage.MaxBatchBytes && size > len(im.buffer) {
			continue
		}
		im.Decoded += size // a refused batch has cost this work too
		switch {
		case n > storage.MaxBatchBytes:
			return nil, storage.LimitBatch.Exceeded(0)
		case err != nil:
			return nil, invalid("the batch cannot be decompressed: " + err.Error())
		}
		return im.buffer[:size], nil
	}
}

// measure returns the uncompressed size of data, and decompresses it into the buffer if it fits.
func (im *Importer) measure(codec compression.Codec, data []byte) (size int64, _ error) {
	n, strictErr := codec.Decode(im.buffer, data)
	if im.isOneFrame = strictErr == nil; im.isOneFrame {
		return int64(n), nil
	}
	// The buffer is too small, or only a more lenient decoder can read the data.
	if codec != compression.Snappy {
		names := [...]string{
			compression.Gzip: decompress.Gzip, compression.LZ4: decompress.LZ4, compression.Zstd: decompress.Zstd,
		}
		return im.Decoders.Measure(names[codec], data, im.buffer, storage.MaxBatchBytes)
	}
	if len(data) < xerialHeaderBytes || !bytes.HasPrefix(data, []byte(xerialMagic)) {
		return im.decodeSnappy(0, data)
	}
	var err error
	for in := (kbin.Reader{Src: data[xerialHeaderBytes:]}); len(in.Src) > 0 && err == nil; {
		size, err = im.decodeSnappy(size, in.Bytes())
	}
	return size, err
}

// decodeSnappy writes a block to the buffer at an offset, if it fits, and returns where it ends.
func (im *Importer) decodeSnappy(at int64, block []byte) (end int64, _ error) {
	n, err := s2.DecodedLen(block)
	if end = at + int64(n); err == nil && end <= int64(len(im.buffer)) {
		_, err = s2.Decode(im.buffer[at:end:end], block)
	}
	return end, err
}
