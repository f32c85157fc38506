package records

import (
	"bytes"
	"crypto/rand"
	"fmt"
	"reflect"
	"slices"
	"testing"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/storage/batch"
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

func TestCompressedRecordsLeaveCompressed(t *testing.T) {
	pool, plain := NewCompressors(), encode(-1, makeLogRecords(500)...)
	want, _ := consume(t, plain)
	// By the producer's codec: gzip, snappy, lz4, zstd, and Java's snappy.
	for accepted, codecs := range map[Codecs][]uint8{
		{}:                      {codecGzip, codecGzip, codecGzip, codecGzip, codecGzip},
		{LZ4: true}:             {codecGzip, codecLZ4, codecLZ4, codecGzip, codecLZ4},
		{LZ4: true, Zstd: true}: {codecZstd, codecLZ4, codecLZ4, codecZstd, codecLZ4},
	} {
		for i, sent := range compressAll(plain) {
			stored, h := store(t, sent)
			out := export(t, stored)
			out = out[:pool.Compress(out, h, accepted)]
			got, codec := consume(t, out)
			if !reflect.DeepEqual(got, want) || codec != codecs[i] {
				t.Errorf("encoding %d for %+v: codec %d, or the records differ", i, accepted, codec)
			}
			// Kafka returns the bytes that it was sent.
			ratio := float64(len(out)) / float64(len(sent))
			t.Logf("encoding %d for %+v: %.2f", i, accepted, ratio)
			if ratio > 1.2 {
				t.Errorf("encoding %d for %+v: %d bytes were sent, and %d fetched", i, accepted, len(sent), len(out))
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
		out := export(t, stored)
		if size := Compressors(nil).Compress(out, h, Codecs{}); size != len(out) { // it needs no compressor
			t.Errorf("encoding %d has shrunk from %d to %d bytes", i, len(out), size)
		}
	}
}

// A compacted batch with append times becomes several Kafka batches, and a cut one can be tiny.
func TestEachExportedBatchIsCompressedOnlyIfItShrinks(t *testing.T) {
	large, tiny := encode(-1, makeLogRecords(100)...), encode(-1, samples[0])
	_, h := store(t, compressAll(large)[0])
	pool := NewCompressors()
	compress := func(b []byte) []byte {
		b = bytes.Clone(b)
		return b[:pool.Compress(b, h, Codecs{})]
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
	for name, m := range map[string]method{"gzip-fast": fastGzip, "gzip": denseGzip, "lz4": fastLZ4, "zstd": denseZstd} {
		b.Run(name, func(b *testing.B) {
			var c compressor
			work := make([]byte, len(plain))
			b.SetBytes(int64(len(plain)))
			for b.Loop() {
				copy(work, plain)
				c.compressBatch(work, m)
			}
		})
	}
}
