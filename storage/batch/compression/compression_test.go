package compression_test

import (
	"bytes"
	"math/bits"
	"slices"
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
	for _, f := range append(compressiontest.ListNonstandard(plain), compressiontest.ListIrregular(plain)...) {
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

func TestLZ4BlockMustEndAsTheCLibraryExpects(t *testing.T) {
	inv.Covers(t, "INV-W15")
	const header, endMark, minMatch = "\x04\x22\x4d\x18\x60\x40\x82", "\x00\x00\x00\x00", 4
	for _, c := range []struct {
		match, literals int
		isStandard      bool
	}{{7, 5, true}, {6, 5, false}, {8, 4, false}, {18, 4, false}, {4, 8, true}, {4, 7, false}} {
		// The block has one literal, a match at the distance 1, and the last literals.
		block := []byte{0x10 | byte(c.match-minMatch), 0, 1, 0, byte(c.literals << 4)}
		block = append(block, make([]byte, c.literals)...)
		frame := slices.Concat([]byte(header), []byte{byte(len(block)), 0, 0, 0}, block, []byte(endMark))
		if _, err := decodeStandard(compression.LZ4, frame, 1+c.match+c.literals); (err == nil) != c.isStandard {
			t.Errorf("a match of %d bytes before %d literals: got %v, want it accepted: %v",
				c.match, c.literals, err, c.isStandard)
		}
	}
}

func TestZstdDistancesAreFollowedAcrossBlocks(t *testing.T) {
	inv.Covers(t, "INV-W15")
	// A value above 3 is a distance plus 3. The others select among the recent distances, which
	// start as 1, 4 and 8. Without literals, they mean the second, the third, and the first
	// minus 1.
	type sequence struct{ literals, value byte }
	for name, test := range map[string]struct {
		before     []sequence // the last one, which subtracts 1 from the latest distance
		isStandard bool
	}{
		"initial":               {nil, false},
		"new 1":                 {[]sequence{{1, 8}, {1, 4}}, false},
		"new 2":                 {[]sequence{{1, 5}}, true},
		"counted down":          {[]sequence{{1, 5}, {0, 3}}, false},
		"first":                 {[]sequence{{1, 1}}, false},
		"second":                {[]sequence{{1, 2}}, true},
		"second and back":       {[]sequence{{1, 2}, {0, 1}}, false},
		"third":                 {[]sequence{{1, 3}}, true},
		"third after two":       {[]sequence{{1, 8}, {1, 9}, {0, 2}}, false},
		"third after a swap":    {[]sequence{{1, 8}, {1, 9}, {1, 2}, {1, 3}}, false},
		"third after rotations": {[]sequence{{1, 3}, {1, 3}, {1, 3}}, false},
	} {
		frame := []byte("\x28\xb5\x2f\xfd\x00\x50" + "\x40\x00\x00" + "abcdefgh")
		for _, s := range append(test.before, sequence{0, 3}) {
			// Each table has one symbol, so the stream has only the value.
			block := append([]byte{s.literals << 3}, make([]byte, s.literals)...)
			block = append(block, 1, 0b01_01_01_00, s.literals, byte(bits.Len8(s.value)-1), 0, s.value)
			frame = slices.Concat(frame, []byte{byte(len(block)<<3 | 4), 0, 0}, block)
		}
		frame = append(frame, 1, 0, 0) // an empty last block
		if _, err := decodeStandard(compression.Zstd, frame, 100); (err == nil) != test.isStandard {
			t.Errorf("%s: got %v, want standard=%t", name, err, test.isStandard)
		}
	}
}

func TestZstdDistanceZeroIsRefusedButCountsAsOneIfStored(t *testing.T) {
	inv.Covers(t, "INV-W15")
	// Two sequences without literals copy 3 bytes each, from the distances 1 and then 0. The tables
	// of their lengths have one symbol, and the predefined table has their distances.
	const block = "\x00\x02\x44\x00\x00" + "\x2f\x2e"
	for size := 1; size <= 16; size++ {
		frame := append([]byte("\x28\xb5\x2f\xfd\x00\x50"), byte(size<<3), 0, 0)
		frame = append(append(frame, "abcdefghijklmnop"[:size]...), byte(len(block)<<3|5), 0, 0)
		frame = append(frame, block...)
		if _, err := decodeStandard(compression.Zstd, frame, 100); err == nil {
			t.Errorf("after %d bytes, the frame counts as standard", size)
		}
		want := append([]byte("abcdefghijklmnop"[:size]), bytes.Repeat([]byte{byte('a' + size - 1)}, 6)...)
		if got := make([]byte, len(want)); !compression.DecodeIrregularZstd(got, frame) || !bytes.Equal(got, want) {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}

// FuzzIrregularZstd: the decoder of irregular frames agrees with the library, and never panics.
func FuzzIrregularZstd(f *testing.F) {
	seeds := compressiontest.ListIrregular(compressiontest.MakeRecords(30))
	for _, records := range []int{1, 30, 300, 10_000} { // the last has several blocks
		seeds = append(seeds, compressiontest.ListStandard(compressiontest.MakeRecords(records))...)
	}
	for _, seed := range seeds {
		if seed.Codec == compression.Zstd {
			f.Add(seed.Data)
		}
	}
	f.Fuzz(func(t *testing.T, frame []byte) {
		const room = 1 << 20
		want, err := decodeStandard(compression.Zstd, frame, room)
		if err != nil {
			compression.DecodeIrregularZstd(make([]byte, room), frame)
			return
		}
		got := make([]byte, len(want)+1)
		if compression.DecodeIrregularZstd(got, frame) {
			t.Errorf("%d bytes fill a longer buffer", len(want))
		}
		if got = got[:len(want)]; !compression.DecodeIrregularZstd(got, frame) || !bytes.Equal(got, want) {
			t.Errorf("got %x, want %x", got, want)
		}
	})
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
