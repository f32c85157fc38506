package batch

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"errors"
	"flag"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/malachilog/malachi/storage"
)

// freeze writes fixtures that do not exist yet. One that exists is never written again: it is what
// some disk holds.
var freeze = flag.Bool("freeze", false, "write missing fixtures")

type fixture struct {
	Options    Options
	Stamp      *stamp `json:",omitempty"`
	Records    []Record
	Sparse     *SparseOptions `json:",omitempty"`
	IsVerbatim bool           `json:",omitempty"`
	Origins    []origin       `json:",omitempty"`
}

type stamp struct {
	Base       storage.Offset
	AppendTime storage.Time
	Slice      storage.Slice
}

func fixtures() map[string]fixture {
	id := storage.ProducerID{0xde, 0xad, 0xbe, 0xef, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15}
	mixed := []Record{
		{Key: []byte("user-1"), Value: []byte("first"), Time: 1_700_000_000_123_456_789},
		{Key: []byte{}, Value: []byte("empty key"), Time: 1_700_000_000_000_000_000},
		{Value: []byte("no key"), Time: 1_700_000_001_000_000_000},
		{Key: []byte("user-1"), Value: []byte{}, Headers: []RecordHeader{
			{[]byte("trace"), []byte{0, 1, 0xff}, false}, {[]byte("trace"), []byte{}, false},
			{[]byte("größe"), []byte("300"), false},
		}, Time: -5},
		{
			Key: bytes.Repeat([]byte("k"), 200), Value: bytes.Repeat([]byte("value "), 60),
			Time: 1_700_000_000_123_456_790,
		},
	}
	plain := Options{Kind: KindData, Codec: CodecNone, Producer: id, Sequence: 7}
	kafka, pinned := plain, plain
	kafka.Kafka, kafka.Sequence = true, 0xfeed<<32|7
	pinned.Pinned, pinned.Slice = true, storage.Slice{Prefix: 5, Depth: 3}
	none := []byte{}
	tombstone := Record{Key: []byte("user-1"), Value: none, Tombstone: true, Headers: mixed[3].Headers}
	marker := Record{Key: []byte("user-1"), Value: none, Tombstone: true, Erase: true}
	null := Record{Value: none, Headers: append([]RecordHeader{{[]byte("null"), none, true}}, mixed[3].Headers...)}
	sparse := Options{Kind: KindSparse, Codec: CodecNone}
	span := &SparseOptions{Base: 100, End: 100 + MaxSpan, AppendTime: 900, Slice: pinned.Slice}
	verbatim := plain
	verbatim.Codec = CodecZstd
	long := Record{Key: []byte{}, Value: bytes.Repeat([]byte("value "), 60), Time: 1_700_000_000_123_000_000}
	return map[string]fixture{
		"verbatim": {IsVerbatim: true, Options: verbatim, Records: []Record{long, tombstone, null, long, long, long}},
		"verbatim-copied": {
			IsVerbatim: true, Options: Options{Kind: KindSparse, Codec: CodecZstd}, Records: []Record{long, null},
			Sparse:  &SparseOptions{Base: 100, End: 200},
			Origins: []origin{{103, 0, CopiedID(7, 103)}, {150, 0, CopiedID(7, 150)}},
		},
		"tombstone":    {Options: plain, Records: []Record{mixed[0], tombstone, {Value: none, Tombstone: true}}},
		"erase-marker": {Options: plain, Records: []Record{marker}},
		"null-header":  {Options: plain, Records: []Record{null}},
		"kafka":        {Options: kafka, Records: mixed[:3]},
		"pinned":       {Options: pinned, Records: mixed[:3]},
		"sparse-empty": {Options: sparse, Sparse: span},
		"sparse": {
			Options: sparse, Sparse: span, Records: []Record{mixed[0], marker, null},
			Origins: []origin{{103, 500, "AAAA"}, {104, 500, "BBBB"}, {99 + MaxSpan, 800, "CCCCCCCC"}},
		},
		"none": {
			Options: Options{Kind: KindData, Codec: CodecNone, Producer: id, Epoch: 3, Sequence: 1 << 40},
			Records: mixed,
		},
		"s2":          {Options: Options{Kind: KindData, Codec: CodecS2, Producer: id, Sequence: 1}, Records: mixed},
		"zstd":        {Options: Options{Kind: KindData, Codec: CodecZstd, Producer: id, Sequence: 2}, Records: mixed},
		"no-producer": {Options: Options{Kind: KindData, Codec: CodecNone}, Records: mixed[:3]},
		"control": {
			Options: Options{Kind: KindControl, Codec: CodecNone, Slice: storage.Slice{Prefix: 5, Depth: 3}},
			Records: []Record{{Value: []byte("epoch"), Time: 1}},
		},
		"stamped": {Options: Options{Kind: KindData, Codec: CodecNone, Producer: id, Sequence: 9}, Records: mixed[:1],
			Stamp: &stamp{
				Base: 1 << 33, AppendTime: 1_800_000_000_000_000_000,
				Slice: storage.Slice{Prefix: uint32(storage.PositionOfKey([]byte("user-1")) >> 61), Depth: 3},
			}},
	}
}

func TestFrozenBatches(t *testing.T) {
	if *freeze {
		for name, f := range fixtures() {
			writeFixture(t, name, f)
		}
	}
	files, err := filepath.Glob("testdata/*.hex")
	if err != nil || len(files) < 15 {
		t.Fatalf("%d fixtures, %v", len(files), err)
	}
	for _, file := range files {
		name := strings.TrimSuffix(file, ".hex")
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		frozen, err := hex.DecodeString(strings.Join(strings.Fields(string(text)), ""))
		if err != nil {
			t.Fatalf("%s: got %v, want no error", file, err)
		}
		text, err = os.ReadFile(name + ".json")
		if err != nil {
			t.Fatal(err)
		}
		var want fixture
		if err := json.Unmarshal(text, &want); err != nil {
			t.Fatalf("%s: got %v, want no error", file, err)
		}
		h, got := decode(t, frozen)
		if d := cmp.Diff(want.Records, got); d != "" {
			t.Errorf("%s: records (-frozen +decoded):\n%s", file, d)
		}
		if h.Codec != want.Options.Codec || h.Kind != want.Options.Kind || h.Producer != want.Options.Producer ||
			h.Epoch != want.Options.Epoch || h.Sequence != want.Options.Sequence {
			t.Errorf("%s: header %+v", file, h)
		}
		if _, origins := readOrigins(t, frozen); (want.Sparse != nil && !cmp.Equal(origins, want.Origins)) ||
			h.Kafka != want.Options.Kafka || h.Pinned != want.Options.Pinned {
			t.Errorf("%s: header %+v, origins %v", file, h, origins)
		}
		if _, err := Check(frozen); err != nil {
			t.Errorf("%s: got %v, want no error", file, err)
		}
		if h.Codec == CodecNone { // compressors may change how they say it, the plain form may not
			if again := encodeFixture(t, want); !bytes.Equal(again, frozen) {
				t.Errorf("%s: encodes to other bytes:\n%s", file, cmp.Diff(hex.Dump(frozen), hex.Dump(again)))
			}
		}
	}
}

func encodeFixture(t testing.TB, f fixture) []byte {
	if f.IsVerbatim {
		return buildVerbatim(t, f)
	}
	if f.Sparse != nil {
		return buildSparse(t, f.Records, f.Origins, *f.Sparse)
	}
	var b Builder
	keyless := KeylessPosition(f.Options.Producer, f.Options.Sequence)
	if f.Options.Producer.IsZero() {
		keyless = f.Options.Slice.First()
	}
	for i := range f.Records {
		if err := b.Add(&f.Records[i], keyless); err != nil {
			t.Fatal(err)
		}
	}
	out, err := b.Build(nil, f.Options)
	if err != nil {
		t.Fatal(err)
	}
	if f.Stamp != nil {
		Stamp(out, f.Stamp.Base, f.Stamp.AppendTime, f.Stamp.Slice)
	}
	return out
}

func writeFixture(t *testing.T, name string, f fixture) {
	path := filepath.Join("testdata", name)
	if _, err := os.Stat(path + ".hex"); !errors.Is(err, fs.ErrNotExist) {
		return
	}
	dump := hex.EncodeToString(encodeFixture(t, f))
	var lines strings.Builder
	for len(dump) > 0 {
		n := min(64, len(dump))
		lines.WriteString(dump[:n] + "\n")
		dump = dump[n:]
	}
	text, err := json.MarshalIndent(f, "", "  ")
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(os.WriteFile(path+".json", append(text, '\n'), 0o644),
		os.WriteFile(path+".hex", []byte(lines.String()), 0o644)); err != nil {
		t.Fatal(err)
	}
}

// A lost batch is deterministic, occupies the lost offsets, and is rejected from producers.
func TestLostBatchEncodingIsStable(t *testing.T) {
	checkFrozenLost(t, "testdata/lost.txt", 40_000)
	checkFrozenLost(t, "testdata/lost-long.txt", MaxSpan)
}

func checkFrozenLost(t *testing.T, file string, span uint32) {
	b := Lost(1<<33, span, 1_800_000_000_000_000_000, HeaderSize+3)
	text, err := os.ReadFile(file)
	if *freeze && errors.Is(err, fs.ErrNotExist) {
		text, err = []byte(hex.EncodeToString(b)+"\n"), nil
		if err := os.WriteFile(file, text, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if err != nil || hex.EncodeToString(b) != strings.TrimSpace(string(text)) {
		t.Fatalf("%x, frozen is %s, %v", b, text, err)
	}
	h, err := Verify(b)
	if err != nil || h.Kind != KindLost || h.Base != 1<<33 || h.Records != span || h.Size() != len(b) {
		t.Errorf("got %+v, %v; want a placeholder for %v offsets from 2^33", h, err, span)
	}
	if _, err := Check(b); !errors.Is(err, storage.ErrInvalid) {
		t.Errorf("a producer may send it: %v", err)
	}
}
