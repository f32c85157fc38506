package records

import (
	"bytes"
	"encoding/binary"
	"errors"
	"hash/crc32"
	"math/bits"
	"slices"
	"testing"

	"github.com/klauspost/compress/snappy/xerial"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/api/rpc/decompress"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/batch/compression"
)

var decoders = decompress.NewPool()

func newImporter(reserved *int) *Importer {
	return &Importer{
		Decoders: decoders, Borrow: func(n int) []byte { return make([]byte, n) },
		Reserve: func(n int) error { *reserved += n; return nil },
	}
}

// encode builds an uncompressed batch with kmsg.
func encode(producer int64, all ...kmsg.Record) []byte {
	b := kmsg.RecordBatch{
		PartitionLeaderEpoch: -1, Magic: 2, LastOffsetDelta: int32(len(all) - 1), NumRecords: int32(len(all)),
		FirstTimestamp: 1000, ProducerID: producer, ProducerEpoch: int16(producer), FirstSequence: int32(producer),
	}
	for i, r := range all {
		r.OffsetDelta, b.MaxTimestamp = int32(i), max(b.MaxTimestamp, 1000+r.TimestampDelta64)
		r.Length = int32(len(r.AppendTo(nil)) - 1)
		b.Records = r.AppendTo(b.Records)
	}
	return seal(b.AppendTo(nil))
}

func seal(b []byte) []byte {
	if len(b) >= HeaderBytes {
		binary.BigEndian.PutUint32(b[8:], uint32(len(b)-12))
		binary.BigEndian.PutUint32(b[17:], crc32.Checksum(b[21:], castagnoli))
	}
	return b
}

func set(b []byte, at int, value byte) []byte {
	b = bytes.Clone(b)
	b[at] = value
	return b
}

// compressAll returns a batch in each codec, and in Java's framing of Snappy.
func compressAll(b []byte) (out [][]byte) {
	add := func(data []byte, codec kgo.CompressionCodecType) {
		out = append(out, seal(append(set(b[:HeaderBytes], 22, byte(codec)), data...)))
	}
	for _, codec := range []kgo.CompressionCodec{kgo.GzipCompression(), kgo.SnappyCompression(), kgo.Lz4Compression(), kgo.ZstdCompression()} {
		c, _ := kgo.DefaultCompressor(codec)
		add(c.Compress(new(bytes.Buffer), b[HeaderBytes:]))
	}
	add(xerial.Encode(nil, b[HeaderBytes:]), kgo.CodecSnappy)
	return out
}

var samples = []kmsg.Record{
	{Key: []byte("k"), Value: []byte("v")},
	{Key: []byte{}, Value: []byte{}, TimestampDelta64: -5},
	{Key: []byte("deleted"), TimestampDelta64: 1 << 40},
	{Headers: []kmsg.Header{{Key: "h"}, {Key: "h", Value: []byte{}}, {Value: []byte("x")}}},
}

// export checks a stored batch, and converts it back.
func export(t *testing.T, stored []byte) []byte {
	t.Helper()
	h, checkErr := batch.Check(stored)
	out, err := new(Exporter).Append(nil, stored, 0, 0, Format{})
	if checkErr != nil || err != nil || len(out) > (Format{}).MaxExportBytes(&h) {
		t.Fatalf("exported %d bytes of %+v: %v, %v", len(out), h, checkErr, err)
	}
	return out
}

func TestRoundTripKeepsEveryByte(t *testing.T) {
	all := append(slices.Clone(samples), kmsg.Record{Value: make([]byte, 200_000)})
	for _, producer := range []int64{-1, 7} {
		plain := encode(producer, all...)
		for i, b := range append(compressAll(plain), plain) {
			stored, err := newImporter(new(int)).Import(b, Target{Pinned: i%2 == 0, Partition: 5})
			if err != nil || !bytes.Equal(export(t, stored), encode(-1, all...)) {
				t.Errorf("producer %d, encoding %d: the batch differs: %v", producer, i, err)
			}
		}
	}
}

func TestTargetsHaveTheirOwnProducersAndPositions(t *testing.T) {
	seen := map[storage.ProducerID]bool{}
	for _, to := range []Target{{}, {Scope: "s"}, {Epoch: 1}, {Pinned: true}, {Pinned: true, Partition: 6}} {
		stored, _ := newImporter(new(int)).Import(encode(7, samples...), to)
		h, err := batch.Check(stored)
		want := uint64(crc32.Checksum([]byte("kvdeleted"), castagnoli))<<32 | 7
		if err != nil || seen[h.Producer] || !h.Kafka || h.Epoch != 7 || h.Sequence != want ||
			(to.Pinned && uint64(h.Lowest) != bits.Reverse64(uint64(to.Partition))) {
			t.Errorf("%+v: got %+v, %v; want a new Kafka producer at epoch 7 and sequence %v", to, h, err, want)
		}
		seen[h.Producer] = true
	}
}

func TestBadBatchesAreRefused(t *testing.T) {
	good := encode(7, samples...)
	for want, batches := range map[error][][]byte{
		ErrChecksum:           {nil, good[:len(good)-1], set(good, 70, 0xee)},
		ErrOldFormat:          {set(good, offMagic, 1)},
		ErrTimestamp:          {encode(7, kmsg.Record{TimestampDelta64: 1 << 50})},
		batch.ErrUnknownCodec: {seal(set(good, 22, 5))},
		storage.ErrInvalid: {
			encode(7), slices.Concat(good, good), seal(set(good, 22, flagControl)),
			seal(set(good, 22, byte(compression.LZ4))),
			seal(set(good, offSequence, 0x80)), seal(slices.Concat(good, []byte{0})),
		},
		storage.ErrTooLarge: {
			encode(7, kmsg.Record{Value: make([]byte, storage.MaxLargeRecordBytes+1)}),
			encode(7, kmsg.Record{Headers: make([]kmsg.Header, storage.MaxLargeHeaders+1)}),
		},
	} {
		for i, b := range batches {
			if _, err := newImporter(new(int)).Import(b, Target{}); !errors.Is(err, want) {
				t.Errorf("batch %d: got %v, want %v", i, err, want)
			}
		}
	}
}

func TestCompressionBombIsNotExpanded(t *testing.T) {
	inv.Covers(t, "INV-O10")
	for i, b := range compressAll(encode(-1, kmsg.Record{Value: make([]byte, 20<<20)})) {
		reserved := 0
		_, err := newImporter(&reserved).Import(b, Target{})
		if !errors.Is(err, storage.ErrTooLarge) || reserved > min(likelyRatio*len(b), storage.MaxBatchBytes) {
			t.Errorf("encoding %d reserved %d bytes: %v", i, reserved, err)
		}
	}
}

func TestClientReadsExportedOffsetsAndSkipsTheMarker(t *testing.T) {
	stored, _ := newImporter(new(int)).Import(encode(7, samples...), Target{})
	batch.Stamp(stored, 10, 1, storage.Slice{})
	var e Exporter
	out, _ := e.Append(nil, stored, 12, 100, Format{})
	out, _ = e.Append(out, stored, 14, 100, Format{})
	out, _ = e.Append(out, batch.Lost(14, 5, 1, 200), 14, 100, Format{})
	got, next := kgo.ProcessFetchPartition(kgo.ProcessFetchPartitionOpts{},
		&kmsg.FetchResponseTopicPartition{RecordBatches: AppendMarker(out, 1<<40, 0)}, kgo.DefaultDecompressor(), nil)
	if got.Err != nil || len(got.Records) != 2 || got.Records[1].Offset != 113 || next != 1<<40+1 {
		t.Errorf("got %+v, next offset %d", got, next)
	}
}

func FuzzImport(f *testing.F) {
	for i, b := range append(compressAll(encode(7, samples...)), encode(7, samples...), encode(-1, samples...)) {
		f.Add(b, i%2 == 0)
	}
	for _, b := range compressAll(encode(7, makeLogRecords(5)...)) {
		f.Add(b, true)
	}
	f.Fuzz(func(t *testing.T, b []byte, pinned bool) {
		stored, err := newImporter(new(int)).Import(seal(bytes.Clone(b)), Target{Pinned: pinned})
		if errors.Is(err, storage.ErrInvalid) || errors.Is(err, storage.ErrTooLarge) {
			return
		}
		first := export(t, stored)
		if again, err := newImporter(
			new(int),
		).Import(first, Target{}); err != nil ||
			!bytes.Equal(export(t, again), first) {
			t.Fatalf("the second round trip differs: %v", err)
		}
	})
}
