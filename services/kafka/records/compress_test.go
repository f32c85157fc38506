package records

import (
	"bytes"
	"crypto/rand"
	"encoding/binary"
	"fmt"
	"slices"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/batch/compression"
	"github.com/malachilog/malachi/storage/batch/compression/compressiontest"
)

func makeLogRecords(n int) (all []kmsg.Record) {
	for i := range n {
		all = append(all, kmsg.Record{Value: fmt.Appendf(nil,
			`{"time":"2026-03-01T10:%02d:%02d.%03dZ","level":"info","service":"checkout","order":%d,`+
				`"path":"/api/v1/orders/%d","status":%d,"message":"request completed"}`,
			i/600%60, i/10%60, i*37%1000, i*7919%100_000, i*31%5000, 200+i%3*100)})
	}
	return all
}

// store imports a batch, and returns it with its header.
func store(t testing.TB, sent []byte) ([]byte, *batch.Header) {
	stored, err := newImporter(new(int)).Import(sent, Target{Pinned: true})
	if err != nil {
		t.Fatal(err)
	}
	h, err := batch.Check(stored)
	if err != nil {
		t.Fatal(err)
	}
	return stored, &h
}

// consume decodes batches as franz-go does, and returns their values and the codec of the first.
func consume(t *testing.T, batches []byte) (values []string, codec uint8) {
	got, _ := kgo.ProcessFetchPartition(kgo.ProcessFetchPartitionOpts{},
		&kmsg.FetchResponseTopicPartition{RecordBatches: batches}, kgo.DefaultDecompressor(), nil)
	if got.Err != nil || len(got.Records) == 0 {
		t.Fatalf("%d records: %v", len(got.Records), got.Err)
	}
	for _, r := range got.Records {
		values = append(values, fmt.Sprintf("%d %d %q %q", r.Offset, r.Timestamp.UnixMilli(), r.Key, r.Value))
	}
	return values, got.Records[0].Attrs.CompressionType()
}

func TestCopyIsTheBatchThatWasSent(t *testing.T) {
	plain := encode(-1, append(makeLogRecords(500), samples...)...)
	for i, sent := range compressAll(plain) {
		stored, h := store(t, seal(set(sent, offMaxTime, 1))) // the broker corrects this field
		c := PlanCopy(h, stored, 0, len(sent), AllCodecs)
		got, err := c.Append(nil, stored, 0, Format{})
		if err != nil || !bytes.Equal(got, sent) || c.Bytes != len(got) {
			t.Errorf("encoding %d: got %d other bytes, want the %d that were sent: %v", i, len(got), len(sent), err)
		}
		for name, c := range map[string]Copy{
			"from its second record": PlanCopy(h, stored, 1, len(sent), AllCodecs),
			"beyond the size limit":  PlanCopy(h, stored, 0, len(sent)-1, AllCodecs),
			"without its codec":      PlanCopy(h, stored, 0, len(sent), 0),
		} {
			if c.Bytes > 0 {
				t.Errorf("encoding %d is copied %s", i, name)
			}
		}
		stored[len(stored)-1]++
		if _, err := c.Append(nil, stored, 0, Format{}); err == nil {
			t.Errorf("encoding %d is copied although it is damaged", i)
		}
	}
}

func TestEachSectionIsCopiedAtItsOwnOffset(t *testing.T) {
	const count, base = 500, 7000
	sent := compressAll(encode(-1, makeLogRecords(count)...))[0]
	one, _ := store(t, sent)
	var joined batch.VerbatimBuilder
	for range 2 {
		if !joined.AddBatch(one) {
			t.Fatal("the builder refused a verbatim batch")
		}
	}
	stored, err := joined.Build(batch.Options{Pinned: true}, 0)
	if err != nil {
		t.Fatal(err)
	}
	h, _ := batch.ParseHeader(stored)
	got, err := PlanCopy(&h, stored, 0, 2*len(sent), AllCodecs).Append(nil, stored, base, Format{})
	if err != nil || len(got) != 2*len(sent) {
		t.Fatalf("got %d bytes and %v, want two batches of %d bytes", len(got), err, len(sent))
	}
	for i, want := range []uint64{base, base + count} {
		if first := binary.BigEndian.Uint64(got[i*len(sent):]); first != want {
			t.Errorf("batch %d starts at offset %d, want %d", i, first, want)
		}
	}
}

func TestOnlyStandardFramesAreKept(t *testing.T) {
	inv.Covers(t, "INV-W15", "INV-O8")
	plain := compressiontest.MakeRecords(30)
	header := encode(-1, make([]kmsg.Record, 30)...)[:HeaderBytes]
	standard := compressiontest.ListStandard(plain)
	im := newImporter(new(int))
	for i, f := range append(standard, compressiontest.ListNonstandard(plain)...) {
		stored, err := im.Import(seal(append(set(header, offAttributes+1, byte(f.Codec)), f.Data...)), Target{})
		h, _ := batch.ParseHeader(stored)
		if want := i < len(standard); err != nil || h.IsVerbatim() != want {
			t.Errorf("%s is verbatim: %t, want %t: %v", f.Name, h.IsVerbatim(), want, err)
		} else if got := export(t, stored)[HeaderBytes:]; !bytes.Equal(got, plain) {
			t.Errorf("%s has the records %x, want %x", f.Name, got, plain)
		}
	}
}

func TestConvertedRecordsGetTheCodecOfTheProducerOrTheTopic(t *testing.T) {
	pool, plain := NewCompressors(), encode(-1, makeLogRecords(500)...)
	want, _ := consume(t, plain)
	for i, sent := range compressAll(plain) {
		stored, h := store(t, sent)
		for codecs, wantCodec := range map[Codecs]compression.Codec{
			{}:                          compression.None,
			{Declared: compression.LZ4}: compression.LZ4,
			{OfProducer: AllCodecs}:     compression.Codec(sent[offAttributes+1]),
		} {
			out := export(t, stored)
			got, codec := consume(t, out[:pool.Compress(out, codecs.Choose(h, stored))])
			if !slices.Equal(got, want) || codec != uint8(wantCodec) {
				t.Errorf("encoding %d for %+v: got the codec %d or other records, want %s", i, codecs, codec, wantCodec)
			}
		}
	}
}

func TestRecordsThatHardlyShrinkLeaveUncompressed(t *testing.T) {
	var random []kmsg.Record
	for range 500 {
		value := make([]byte, 200)
		rand.Read(value)
		random = append(random, kmsg.Record{Key: []byte("same key"), Value: value})
	}
	for i, sent := range append(compressAll(encode(-1, random...)), encode(-1, makeLogRecords(500)...)) {
		stored, h := store(t, sent)
		if got := (Codecs{AllCodecs, compression.LZ4}).Choose(h, stored); got != compression.None {
			t.Errorf("encoding %d gets %s, want no codec", i, got)
		}
	}
}

// A compacted batch with append times becomes several Kafka batches, and a cut one can be tiny.
func TestEachExportedBatchIsCompressedOnlyIfItShrinks(t *testing.T) {
	large, tiny := encode(-1, makeLogRecords(100)...), encode(-1, samples[0])
	pool := NewCompressors()
	compress := func(b []byte) []byte {
		b = bytes.Clone(b)
		return b[:pool.Compress(b, compression.Gzip)]
	}
	if !bytes.Equal(compress(tiny), tiny) || len(compress(large)) >= len(large) {
		t.Error("the tiny batch has changed, or the large one has not shrunk")
	}
	if !bytes.Equal(
		compress(slices.Concat(large, tiny, large)),
		slices.Concat(compress(large), tiny, compress(large)),
	) {
		t.Error("consecutive batches differ from single ones")
	}
}

func BenchmarkCompress(b *testing.B) {
	plain := encode(-1, makeLogRecords(500)...)
	for codec := compression.Gzip; codec <= compression.Zstd; codec++ {
		b.Run(codec.String(), func(b *testing.B) {
			var c compressor
			work := make([]byte, len(plain))
			b.SetBytes(int64(len(plain)))
			for b.Loop() {
				copy(work, plain)
				c.compressBatch(work, codec)
			}
		})
	}
}
