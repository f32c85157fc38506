package compression_test

import (
	"bytes"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage/batch/compression"
	"github.com/malachilog/malachi/storage/batch/compression/compressiontest"
)

func decodeStandard(codec compression.Codec, frame []byte, room int) ([]byte, error) {
	plain := make([]byte, room)
	n, err := codec.Decode(plain, frame)
	if err != nil {
		return nil, err
	}
	return plain[:n], codec.Check(frame, plain[:n])
}

func TestStandardFramesFillABufferExactly(t *testing.T) {
	for _, records := range []int{1, 2, 3, 30, 300, 30_000} {
		plain := compressiontest.MakeRecords(records)
		for _, f := range compressiontest.ListStandard(plain) {
			if got, err := decodeStandard(f.Codec, f.Data, len(plain)); err != nil || !bytes.Equal(got, plain) {
				t.Errorf("%s: got %d bytes and %v, want the %d that were compressed", f.Name, len(got), err, len(plain))
			}
			if _, err := decodeStandard(f.Codec, f.Data, len(plain)-1); err == nil {
				t.Errorf("%s: %d bytes fit a shorter buffer", f.Name, len(plain))
			}
		}
	}
}

func TestNonstandardFramesAreRefused(t *testing.T) {
	inv.Covers(t, "INV-W15")
	plain := compressiontest.MakeRecords(30)
	for _, f := range compressiontest.ListNonstandard(plain) {
		if _, err := decodeStandard(f.Codec, f.Data, len(plain)); err == nil {
			t.Errorf("%s counts as standard", f.Name)
		}
	}
	if _, err := decodeStandard(compression.Zstd, compressiontest.MakeZstdWithTable(plain, 8), len(plain)); err != nil {
		t.Errorf("the largest table that zstd allows gives %v", err)
	}
	for _, f := range compressiontest.ListStandard(plain) {
		padded := append(f.Data, make([]byte, 8)...)
		for size := range len(padded) + 1 {
			got, err := decodeStandard(f.Codec, padded[:size], len(plain))
			if err == nil && len(got) > 0 && size != len(f.Data) {
				t.Errorf("%s counts as standard with %d bytes instead of %d", f.Name, size, len(f.Data))
			}
		}
	}
}

// FuzzDecode: a frame that a write accepts gives a read the same bytes, in a buffer without spare
// room and with other content.
func FuzzDecode(f *testing.F) {
	plain := compressiontest.MakeRecords(30)
	for _, seed := range append(compressiontest.ListStandard(plain), compressiontest.ListNonstandard(plain)...) {
		f.Add(uint8(seed.Codec), seed.Data)
	}
	f.Fuzz(func(t *testing.T, codec uint8, frame []byte) {
		want, err := decodeStandard(compression.Codec(codec), frame, 16<<10)
		if err != nil {
			return
		}
		got := bytes.Repeat([]byte{0xaa}, len(want))
		if n, err := compression.Codec(codec).Decode(got, frame); err != nil || !bytes.Equal(got[:n], want) {
			t.Fatalf("got %x and %v, want %x", got, err, want)
		}
	})
}
