package batch

import (
	"fmt"
	"slices"
	"sync"

	"github.com/klauspost/compress/s2"
	"github.com/klauspost/compress/zstd"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch/compression"
)

// The pool is per process: an encoder costs some 100 KiB and has no goroutine at concurrency 1,
// so the collector may drop idle ones.
var zstdEncoders = sync.Pool{New: func() any {
	e, err := zstd.NewWriter(nil, zstd.WithEncoderConcurrency(1), zstd.WithEncoderLevel(zstd.SpeedFastest),
		zstd.WithEncoderCRC(false), zstd.WithSingleSegment(true), zstd.WithWindowSize(1<<20),
		zstd.WithLowerEncoderMem(true))
	if err != nil {
		panic("batch: zstd encoder options: " + err.Error()) // constants above, no input
	}
	return e
}}

// maxCompressedSize returns the worst-case compressed size of n bytes, so that the caller allocates
// once.
func maxCompressedSize(n int, codec Codec) int {
	switch codec {
	case CodecS2:
		return s2.MaxEncodedLen(n)
	case CodecZstd:
		return n + n>>10 + 64 // raw blocks and their headers
	}
	return n
}

// compress appends plain, compressed, to dst; dst may be moved. ok is false, and dst as it was, if
// the result is not shorter.
func compress(dst, plain []byte, codec Codec) (_ []byte, ok bool) {
	at := len(dst)
	switch codec {
	case CodecS2:
		dst = slices.Grow(dst, maxCompressedSize(len(plain), codec))
		out := s2.Encode(dst[at:cap(dst)], plain)
		dst = dst[:at+len(out)] // s2 wrote into dst: the room was enough
	case CodecZstd:
		e := zstdEncoders.Get().(*zstd.Encoder)
		dst = e.EncodeAll(plain, slices.Grow(dst, maxCompressedSize(len(plain), codec)))
		zstdEncoders.Put(e)
	default:
		return dst, false
	}
	if len(dst)-at >= len(plain) {
		return dst[:at], false
	}
	return dst, true
}

// decompress decompresses payload into buf and fails unless it fills buf exactly. It allocates only
// a pooled decoder's tables and, briefly, less than twice len(buf) if a frame declares a wrong
// length.
func (h *Header) decompress(buf, payload []byte) error {
	if h.IsVerbatim() {
		return h.decompressSections(buf, payload)
	}
	switch h.Codec {
	case CodecS2:
		n, err := s2.DecodedLen(payload)
		if err != nil {
			return fmt.Errorf("batch payload is not s2: %w", storage.ErrInvalid)
		}
		if n != len(buf) {
			return fmt.Errorf("batch payload decompresses to %d bytes but declares %d: %w",
				n, len(buf), storage.ErrInvalid)
		}
		if _, err := s2.Decode(buf, payload); err != nil {
			return fmt.Errorf("batch payload is not s2: %w", storage.ErrInvalid)
		}
		return nil
	case CodecZstd:
		var f zstd.Header
		if err := f.Decode(payload); err != nil || !f.HasFCS || f.FrameContentSize != uint64(len(buf)) {
			return fmt.Errorf("batch payload: zstd frame does not declare the batch's uncompressed length: %w",
				storage.ErrInvalid)
		}
		if _, err := compression.Zstd.Decode(buf, payload); err != nil { // it verifies the declared length
			return fmt.Errorf("batch payload is not zstd of %d bytes: %w: %w", len(buf), storage.ErrInvalid, err)
		}
		return nil
	}
	return fmt.Errorf("batch codec %d: %w", uint8(h.Codec), ErrUnknownCodec)
}

// decompressStored is decompress for a batch that a broker has accepted. An earlier release, which
// can also be the primary during an upgrade, accepts zstd frames that Check refuses.
func (h *Header) decompressStored(buf, payload []byte) error {
	err := h.decompress(buf, payload)
	if err != nil && h.Codec == CodecZstd && !h.IsVerbatim() && compression.DecodeIrregularZstd(buf, payload) {
		return nil
	}
	return err
}

// plainBuffers pools scratch buffers for decompressed payloads.
var plainBuffers = sync.Pool{New: func() any { return new([]byte) }}

// plainPayload returns the uncompressed payload of a verified batch. It aliases b for CodecNone and
// a pooled buffer otherwise. The caller passes release to releasePlain when done.
func plainPayload(h *Header, b []byte) (plain []byte, release *[]byte, err error) {
	payload := b[HeaderSize:h.Size()]
	if h.Codec == CodecNone {
		return payload, nil, nil
	}
	buf := plainBuffers.Get().(*[]byte)
	if cap(*buf) < int(h.PlainBytes) {
		*buf = make([]byte, h.PlainBytes)
	}
	plain = (*buf)[:h.PlainBytes]
	if err := h.decompress(plain, payload); err != nil {
		plainBuffers.Put(buf)
		return nil, nil, err
	}
	return plain, buf, nil
}

func releasePlain(buf *[]byte) {
	if buf != nil {
		plainBuffers.Put(buf)
	}
}
