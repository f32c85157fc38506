package logstore

import (
	"bytes"
	"encoding/binary"
	"io"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/cockroachdb/pebble"
	"github.com/cockroachdb/pebble/record"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage/vfs"
)

// writeWAL returns a closed file from Pebble's own writer, and the end of each record. Each record
// is a batch of one write, and the first has the given sequence number.
func writeWAL(t testing.TB, number, sequence uint64, payloads ...[]byte) (data []byte, ends []int64) {
	var file bytes.Buffer
	w := record.NewLogWriter(&file, pebble.FileNum(number))
	for i, payload := range payloads {
		header := binary.LittleEndian.AppendUint32(binary.LittleEndian.AppendUint64(nil, sequence+uint64(i)), 1)
		end, err := w.WriteRecord(append(header, payload...))
		if err != nil {
			t.Fatal(err)
		}
		ends = append(ends, end)
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	return file.Bytes(), ends
}

func payloadsOf(sizes ...int) (payloads [][]byte) {
	for _, size := range sizes {
		payloads = append(payloads, bytes.Repeat([]byte{'x'}, size))
	}
	return payloads
}

// countReplayed returns the number of records that Pebble reads from a file.
func countReplayed(number uint64, data []byte) (count int) {
	records := record.NewReader(bytes.NewReader(data), pebble.FileNum(number))
	for {
		r, err := records.Next()
		if err == nil {
			_, err = io.Copy(io.Discard, r)
		}
		if err != nil {
			return count
		}
		count++
	}
}

func isRefused(data []byte, floors ...Floor) bool {
	_, err := findLoss(7, []walSummary{summarizeWAL(7, data)}, floors)
	return err != nil
}

// The first record ends at each distance from the end of its block, which gives all lengths of
// padding, and batch headers that span two chunks.
func TestLossBelowTheFloorIsRefused(t *testing.T) {
	inv.Covers(t, "INV-N1")
	for left := range 2 * (chunkHeaderBytes + batchHeaderBytes) {
		data, ends := writeWAL(t, 7, 100, payloadsOf(blockBytes-chunkHeaderBytes-batchHeaderBytes-left, 9, 20)...)
		floor := Floor{File: 7, Bytes: ends[2]}
		want := walSummary{number: 7, valid: int64(len(data)), closed: true, first: 100, next: 103}
		if got := summarizeWAL(7, data); got != want || isRefused(data, floor) {
			t.Fatalf("an intact file has the summary %+v, want %+v", got, want)
		}
		for at := blockBytes - left; at < len(data); at++ {
			flipped := slices.Clone(data)
			flipped[at] ^= 1 << (at % 8)
			for _, damaged := range [][]byte{flipped, data[:at]} {
				if countReplayed(7, damaged) < 3 && !isRefused(damaged, floor) {
					t.Fatalf("damage at byte %d of %d loses a record, and is accepted", at, len(damaged))
				}
			}
		}
	}
}

func TestTornTailIsAccepted(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 1))
	reused, _ := writeWAL(t, 3, 1, payloadsOf(slices.Repeat([]int{100}, 1000)...)...)
	forged, _ := writeWAL(t, 7, 1<<40, payloadsOf(slices.Repeat([]int{10}, 100)...)...)
	data, ends := writeWAL(t, 7, 2000, append(payloadsOf(50, 700, 600, 40_000, 30), forged)...)
	floor := Floor{File: 7, Bytes: ends[1]}
	for range 200 {
		torn := slices.Clone(reused)
		copy(torn, data[:floor.Bytes])
		for at := 0; at < len(data); at += vfs.SectorSize {
			if rng.IntN(4) > 0 {
				copy(torn[at:at+vfs.SectorSize], data[at:])
			}
		}
		if isRefused(torn, floor) {
			t.Fatalf("a torn file is refused: %+v", summarizeWAL(7, torn))
		}
	}
}

// A directory has no floor if a version before 0.7.0 used it last.
func TestLossIsRefusedWithoutAFloor(t *testing.T) {
	inv.Covers(t, "INV-N1")
	summarize := func(number, sequence uint64, damage func([]byte) []byte) walSummary {
		data, _ := writeWAL(t, number, sequence, payloadsOf(slices.Repeat([]int{50}, 20)...)...)
		return summarizeWAL(number, damage(data))
	}
	intact := func(b []byte) []byte { return b }
	cut := func(b []byte) []byte { return b[:len(b)/2] }
	flip := func(b []byte) []byte { b[200]++; return b }
	for name, c := range map[string]struct {
		files   []walSummary
		refused bool
	}{
		"no file yet":           {nil, false},
		"a torn last file":      {[]walSummary{summarize(7, 1, intact), summarize(9, 21, cut)}, false},
		"a flipped bit":         {[]walSummary{summarize(7, 1, flip)}, true},
		"a truncated old file":  {[]walSummary{summarize(7, 1, cut), {number: 9}}, true},
		"a missing first file":  {[]walSummary{summarize(9, 21, intact)}, true},
		"a missing middle file": {[]walSummary{summarize(7, 1, intact), summarize(11, 41, intact)}, true},
	} {
		if _, err := findLoss(7, c.files, nil); (err != nil) != c.refused {
			t.Errorf("%s: got %v, want a failure: %t", name, err, c.refused)
		}
	}
}

func TestFloorOfAnotherFile(t *testing.T) {
	for file, refused := range map[uint64]bool{5: false, 9: true} { // flushed, and missing
		if isRefused(nil, Floor{File: file, Bytes: 100}) != refused {
			t.Errorf("with a floor in file %d, want refused = %t", file, refused)
		}
	}
}

func TestFloorHasAChecksum(t *testing.T) {
	want := Floor{Store: 1 << 63, File: 18, Bytes: 4099}
	text := want.String()
	if got, err := ParseFloor(text); got != want || err != nil || len(text) != len(Floor{}.String()) {
		t.Fatalf("%q is parsed as %v, %v", text, got, err)
	}
	for bit := range 8 * len(text) {
		flipped := []byte(text)
		flipped[bit/8] ^= 1 << (bit % 8)
		if _, err := ParseFloor(string(flipped)); err == nil {
			t.Errorf("%q is accepted", flipped)
		}
	}
}

func FuzzDecoders(f *testing.F) {
	data, _ := writeWAL(f, 7, 1, payloadsOf(10, 2000)...)
	f.Add(data)
	f.Fuzz(func(t *testing.T, data []byte) {
		if s := summarizeWAL(7, data); s.valid > int64(len(data)) {
			t.Errorf("%d of %d bytes are valid", s.valid, len(data))
		}
		findFirstUnflushed(data)
		_ = checkSnapshotFile(bytes.NewReader(data), int64(len(data)))
	})
}
