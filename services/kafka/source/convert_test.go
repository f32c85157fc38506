package source

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/s2"
	"github.com/klauspost/compress/snappy/xerial"
	"github.com/klauspost/compress/zstd"
	"github.com/pierrec/lz4/v4"
	"github.com/twmb/franz-go/pkg/kbin"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"pgregory.net/rapid"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/services/kafka/records"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/batch/compression"
	"github.com/malachilog/malachi/storage/batch/compression/compressiontest"
)

// encodeRecords returns n records with the same value, and without keys.
func encodeRecords(n int32, value []byte) (out []byte) {
	for delta := range n {
		body := kbin.AppendVarint(kbin.AppendVarint([]byte{0, 0}, delta), -1)
		out = kbin.AppendVarintBytes(out, append(kbin.AppendVarintBytes(body, value), 0))
	}
	return out
}

// newPage returns a page with a batch of n records at offset 0.
func newPage(codec compression.Codec, n int32, records []byte) *Page {
	b := (&kmsg.RecordBatch{
		Magic: 2, Attributes: int16(codec), LastOffsetDelta: n - 1, NumRecords: n, Records: records,
	}).AppendTo(nil)
	binary.BigEndian.PutUint32(b[offLength:], uint32(len(b)-lengthEnd))
	binary.BigEndian.PutUint32(b[offMagic+1:], crc32.Checksum(b[offAttributes:], castagnoli))
	return &Page{batches: b}
}

func compressStream(t *testing.T, codec compression.Codec, plain []byte) []byte {
	var out bytes.Buffer
	var w io.WriteCloser
	switch codec {
	case compression.Gzip:
		w = gzip.NewWriter(&out)
	case compression.LZ4:
		w = lz4.NewWriter(&out)
	default:
		w, _ = zstd.NewWriter(&out, zstd.WithEncoderConcurrency(1)) // the option is valid
	}
	if _, err := w.Write(plain); err != nil {
		t.Fatal(err)
	}
	if err := w.Close(); err != nil {
		t.Fatal(err)
	}
	return out.Bytes()
}

// frameWide returns an uncompressed zstd frame that declares a window of 128 MiB, as level 22 does.
func frameWide(plain []byte) []byte {
	out := []byte("\x28\xb5\x2f\xfd\x00\x88")
	for block := range slices.Chunk(plain, 64<<10) {
		header := binary.LittleEndian.AppendUint32(nil, uint32(len(block))<<3)[:3]
		out = append(append(out, header...), block...)
	}
	return append(out, 1, 0, 0) // an empty last block
}

// convertAll converts a page as often as a copier would fetch it, and checks its n records.
func convertAll(t *testing.T, page *Page, n int32, value []byte) {
	pool, next := NewConverters(), int64(0)
	for next < int64(n) {
		c := pool.Convert(page, 0, copier.Step{From: next, Check: copier.NoMark}, 0)
		if c.Refusal != nil || c.Fetched.End <= next {
			t.Fatalf("the conversion stays at offset %d: %v", next, c.Refusal)
		}
		memory := 0
		for _, b := range c.Batches {
			memory += cap(b.Data)
			var d batch.Decoder
			if _, err := d.Open(b.Data); err != nil {
				t.Fatal(err)
			}
			for r := new(batch.Record); d.Next(r); next++ {
				if int64(d.Offset()) != next || !bytes.Equal(r.Value, value) {
					t.Fatalf("the record at offset %d is not the source's at %d", d.Offset(), next)
				}
			}
		}
		if next != c.Fetched.End || c.Fetched.Last.Offset != next-1 {
			t.Fatalf("the records end at %d, but the result is %+v", next, c.Fetched)
		}
		if limit := maxGrowth*page.Bytes() + 3*targetBytes; memory > limit {
			t.Fatalf("a page of %d bytes needs %d", page.Bytes(), memory)
		}
	}
}

func TestEveryCodecIsConverted(t *testing.T) {
	value := bytes.Repeat([]byte("value "), 1000)
	for _, n := range []int32{3, 1000} { // the second exceeds a converter's own buffer
		plain := encodeRecords(n, value)
		for name, page := range map[string]*Page{
			"none":      newPage(compression.None, n, plain),
			"gzip":      newPage(compression.Gzip, n, compressStream(t, compression.Gzip, plain)),
			"snappy":    newPage(compression.Snappy, n, s2.EncodeSnappy(nil, plain)),
			"xerial":    newPage(compression.Snappy, n, xerial.Encode(nil, plain)),
			"lz4":       newPage(compression.LZ4, n, compressStream(t, compression.LZ4, plain)),
			"zstd":      newPage(compression.Zstd, n, compressStream(t, compression.Zstd, plain)),
			"wide zstd": newPage(compression.Zstd, n, frameWide(plain)),
		} {
			t.Run(name, func(t *testing.T) { convertAll(t, page, n, value) })
		}
	}
}

func TestBatchThatCompressesWorseHereIsConvertedInParts(t *testing.T) {
	// The source stores the value once, whereas each sparse batch has room for only one.
	value := make([]byte, 300<<10)
	_, _ = rand.NewChaCha8([32]byte{}).Read(value) // it cannot fail
	frame := compressStream(t, compression.Zstd, encodeRecords(30, value))
	convertAll(t, newPage(compression.Zstd, 30, frame), 30, value)
}

func TestUnreadableBatchesAreRefusedAtTheirStart(t *testing.T) {
	// An old compressed message has the offset of its last record.
	old := append(kbin.AppendInt32(kbin.AppendInt64(nil, 9), 6), 0, 0, 0, 0, 1, byte(compression.Gzip))
	bomb := compressStream(t, compression.Zstd, make([]byte, maxPlainBytes+1))
	for want, page := range map[string]*Page{
		"is malformed":           {batches: old},
		"exceeds 64 MiB":         newPage(compression.Zstd, 1, bomb),
		"after decompression":    newPage(compression.Snappy, 1, binary.AppendUvarint(nil, 1<<30)),
		"cannot be decompressed": newPage(compression.Gzip, 1, []byte("this is not gzip")),
	} {
		c := NewConverters().Convert(page, 0, copier.Step{Check: copier.NoMark}, 0)
		if c.Refusal == nil || !strings.Contains(c.Refusal.Error(), want) || c.Fetched.End != 0 {
			t.Errorf("%s: the conversion ends at %d: %v", want, c.Fetched.End, c.Refusal)
		}
	}
}

func TestTruncatedBatchIsLeftForTheNextFetch(t *testing.T) {
	whole := appendBatch(appendBatch(nil, 0, 0, 1), 1, 0, 1)
	for size := len(whole) / 2; size < len(whole); size++ {
		c := NewConverters().Convert(&Page{batches: whole[:size]}, 0, copier.Step{Check: copier.NoMark}, 0)
		if c.Refusal != nil || c.Records != 1 || c.Fetched.End != 1 {
			t.Errorf("%d bytes: %d records up to %d: %v", size, c.Records, c.Fetched.End, c.Refusal)
		}
	}
}

func TestListContinuesWithinABatch(t *testing.T) {
	const n = maxEntries + 5
	pool, page := NewConverters(), newPage(compression.None, n, encodeRecords(n, nil))
	for from, want := range map[int64]int64{0: maxEntries, maxEntries: n} {
		entries, next, err := pool.List(page, from)
		if err != nil || next != want || int64(len(entries)) != want-from {
			t.Errorf("from %d: %d entries up to %d: %v", from, len(entries), next, err)
		}
	}
}

func appendMessage(dst []byte, offset int64, magic byte, codec compression.Codec, value []byte) []byte {
	body := []byte{magic, byte(codec)}
	if magic == 1 {
		body = kbin.AppendInt64(body, 1234)
	}
	body = kbin.AppendNullableBytes(kbin.AppendNullableBytes(body, nil), value)
	body = append(kbin.AppendUint32(nil, crc32.ChecksumIEEE(body)), body...)
	return kbin.AppendBytes(kbin.AppendInt64(dst, offset), body)
}

func TestOldFormatsAreReadAsFranzGoReadsThem(t *testing.T) {
	value := []byte("value")
	for magic, first := range []int64{1, 0} { // compressed offsets are absolute, and then relative
		inner := appendMessage(nil, first, byte(magic), compression.None, value)
		inner = appendMessage(inner, first+1, byte(magic), compression.None, value)
		page := &Page{batches: appendMessage(nil, 0, byte(magic), compression.None, value)}
		page.batches = appendMessage(page.batches, 2, byte(magic), compression.Gzip,
			compressStream(t, compression.Gzip, inner))
		convertAll(t, page, 3, value)

		want, _ := kgo.ProcessFetchPartition(kgo.ProcessFetchPartitionOpts{Offset: 2},
			&kmsg.FetchResponseTopicPartition{RecordBatches: page.batches}, kgo.DefaultDecompressor(), nil)
		got, _, err := NewConverters().List(page, 2)
		if err != nil || len(got) != 1 || len(want.Records) != 1 || got[0].Offset != want.Records[0].Offset {
			t.Fatalf("magic %d: got %v, %v, want %+v", magic, got, err, want)
		}
		if millis := []int64{copier.NoTimestamp, 1234}[magic]; got[0].Millis != millis {
			t.Errorf("magic %d: the timestamp is %d", magic, got[0].Millis)
		}
		page.batches[len(page.batches)-1]++
		c := NewConverters().Convert(page, 0, copier.Step{Check: copier.NoMark}, 0)
		if !errors.Is(c.Refusal, errChecksum) || c.Fetched.End != 1 {
			t.Errorf("magic %d: a corrupt message ends the conversion at %d: %v", magic, c.Fetched.End, c.Refusal)
		}
	}
}

func TestOnlyAMarkerOrAnAbortedRecordContradictsAMissingRecord(t *testing.T) {
	inv.Covers(t, "INV-B5")
	aborted := []kmsg.FetchResponseTopicPartitionAbortedTransaction{{ProducerID: 7}}
	for name, c := range map[string]struct {
		page        Page
		contradicts bool
	}{
		"marker":    {Page{batches: appendBatch(nil, 4, flagTransactional|flagControl, 1)}, true},
		"aborted":   {Page{batches: appendBatch(nil, 4, flagTransactional, 1), aborted: aborted}, true},
		"compacted": {Page{batches: appendBatch(nil, 5, flagTransactional|flagControl, 1)}, false},
		"erased":    {Page{batches: records.AppendMarker(nil, 4, 0)}, false},
	} {
		last := copier.Mark{Offset: 4, Digest: 9}
		found := NewConverters().Convert(&c.page, 0, copier.Step{From: 5, Check: last}, 0).Fetched.Found
		if got := found != copier.NoMark && !found.Matches(last); got != c.contradicts {
			t.Errorf("%s: found %+v", name, found)
		}
	}
}

// describeCopies checks that the batches of partition 3 cover a span. It lists their records, and
// counts those in verbatim batches.
func describeCopies(t *testing.T, c Converted, from int64) (all []string, verbatim uint32) {
	for _, b := range c.Batches {
		h, err := batch.CheckCopied(b.Data, 3)
		if err != nil || int64(h.Base) != from {
			t.Fatalf("got a batch at offset %d, want %d: %v", h.Base, from, err)
		}
		from = int64(h.End())
		if h.IsVerbatim() {
			verbatim += h.Kept
		}
		var d batch.Decoder
		d.Open(b.Data)
		for r := new(batch.Record); d.Next(r); {
			all = append(all, fmt.Sprintf("%d %s %d %q", d.Offset(), d.ID(r), r.Time, r.Value))
		}
	}
	if from != c.Fetched.End {
		t.Fatalf("the batches end at offset %d, want %d", from, c.Fetched.End)
	}
	return all, verbatim
}

func TestVerbatimCopiesHaveTheSameRecordsAndOffsets(t *testing.T) {
	inv.Covers(t, "INV-B5")
	const n = 10
	plain := compressiontest.MakeRecords(n)
	standard := compressiontest.ListStandard(plain)
	frames := slices.Concat(standard, compressiontest.ListNonstandard(plain), []compressiontest.Frame{{Data: plain}})
	converters := NewConverters()
	rapid.Check(t, func(rt *rapid.T) {
		step := copier.Step{From: rapid.Int64Range(0, 1).Draw(rt, "from"), Check: copier.NoMark}
		page, uncompressed, offset, wantVerbatim := new(Page), new(Page), int64(0), uint32(0)
		for _, i := range rapid.SliceOfN(rapid.IntRange(0, len(frames)-1), 1, 6).Draw(rt, "frames") {
			offset += rapid.SampledFrom([]int64{0, 1, batch.MaxSpan - 5, 3 * batch.MaxSpan}).Draw(rt, "gap")
			page.batches = append(kbin.AppendInt64(page.batches, offset),
				newPage(frames[i].Codec, n, frames[i].Data).batches[offLength:]...)
			uncompressed.batches = append(kbin.AppendInt64(uncompressed.batches, offset),
				newPage(0, n, plain).batches[offLength:]...)
			if i < len(standard) && offset >= step.From {
				wantVerbatim += n
			}
			offset += n
		}
		kept, rebuilt := converters.Convert(page, 3, step, 0), converters.Convert(uncompressed, 3, step, 0)
		got, verbatim := describeCopies(t, kept, step.From)
		want, _ := describeCopies(t, rebuilt, step.From)
		if !slices.Equal(got, want) || kept.Fetched != rebuilt.Fetched {
			rt.Fatalf("got %q and %+v, want %q and %+v", got, kept.Fetched, want, rebuilt.Fetched)
		}
		if verbatim < wantVerbatim {
			rt.Fatalf("%d records are verbatim, want at least %d", verbatim, wantVerbatim)
		}
	})
}
