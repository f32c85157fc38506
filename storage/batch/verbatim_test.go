package batch

import (
	"bytes"
	"encoding/binary"
	"errors"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/klauspost/compress/s2"
	"pgregory.net/rapid"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch/compression"
	"github.com/malachilog/malachi/storage/batch/compression/compressiontest"
)

// encodeKafka encodes records as a Kafka producer does, with times that count from 0.
func encodeKafka(records []Record) (plain []byte) {
	appendField := func(dst, field []byte, isNull bool) []byte {
		if isNull {
			return binary.AppendVarint(dst, -1)
		}
		return append(binary.AppendVarint(dst, int64(len(field))), field...)
	}
	for i, r := range records {
		b := binary.AppendVarint(binary.AppendVarint([]byte{0}, int64(r.Time/nanosPerMilli)), int64(i))
		b = appendField(appendField(b, r.Key, r.Key == nil), r.Value, r.Tombstone)
		b = binary.AppendVarint(b, int64(len(r.Headers)))
		for _, h := range r.Headers {
			b = appendField(appendField(b, h.Key, false), h.Value, h.Null)
		}
		plain = appendField(plain, b, false)
	}
	return plain
}

func addSnappy(b *VerbatimBuilder, offset, records int, plain []byte) bool {
	return b.Add(Section{
		Offset: uint32(offset), Records: uint32(records), Codec: compression.Snappy, Data: s2.EncodeSnappy(nil, plain),
	}, plain)
}

// buildVerbatim gives each of a fixture's records a section, with the next kind of frame.
func buildVerbatim(t testing.TB, f fixture) []byte {
	var b VerbatimBuilder
	for i := range f.Records {
		plain := encodeKafka(f.Records[i : i+1])
		frame := compressiontest.ListStandard(plain)[i]
		s := Section{Offset: uint32(i), Records: 1, Codec: frame.Codec, Data: frame.Data}
		if f.Sparse != nil {
			s.Offset = uint32(f.Origins[i].Offset - f.Sparse.Base)
		}
		if !b.Add(s, plain) {
			t.Fatalf("record %d is refused as %s", i, frame.Name)
		}
	}
	var data []byte
	var err error
	if f.Sparse != nil {
		data, err = b.BuildCopied(7, f.Sparse.Base, uint32(f.Sparse.End.Next()-f.Sparse.Base))
	} else {
		data, err = b.Build(f.Options, KeylessPosition(f.Options.Producer, f.Options.Sequence))
	}
	if err != nil {
		t.Fatal(err)
	}
	return data
}

// requireSameRecords checks two batches, and compares their records, offsets, times and IDs.
func requireSameRecords(t testing.TB, got, want []byte) {
	t.Helper()
	_, gotErr := Check(got)
	_, wantErr := Check(want)
	gotRecords, gotOrigins := readOrigins(t, got)
	wantRecords, wantOrigins := readOrigins(t, want)
	d := cmp.Diff(wantRecords, gotRecords, cmp.Comparer(isSameField)) + cmp.Diff(wantOrigins, gotOrigins)
	if err := errors.Join(gotErr, wantErr); err != nil || d != "" {
		t.Fatalf("%v (-want +got):\n%s", err, d)
	}
}

func isSameField(a, b []byte) bool { return bytes.Equal(a, b) && (a == nil) == (b == nil) }

func requireUnwraps(t testing.TB, data []byte) {
	t.Helper()
	unwrapped, err := Unwrap(data)
	before, _ := ParseHeader(data)
	after, _ := ParseHeader(unwrapped)
	if err != nil || after.IsVerbatim() || after.MaxRebuiltSize() > before.MaxRebuiltSize() {
		t.Fatalf("%+v becomes %+v: %v", before, after, err)
	}
	requireSameRecords(t, unwrapped, data)
}

func TestVerbatimBatchReadsLikeARebuiltOne(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		o := Options{Producer: storage.ProducerID{1}, Kafka: true, Pinned: rapid.Bool().Draw(rt, "pinned")}
		var b VerbatimBuilder
		var all []Record
		for range rapid.IntRange(1, 3).Draw(rt, "sections") {
			records := rapid.SliceOfN(rapid.Custom(genRecord), 0, 9).Draw(rt, "records")
			headers := rapid.SampledFrom([]int{0, 1, storage.MaxHeaders + 1}).Draw(rt, "null headers")
			records = append(records, Record{Value: make([]byte, 900)},
				Record{Tombstone: true, Headers: slices.Repeat([]RecordHeader{{Null: true}}, headers)})
			for i, r := range records {
				records[i].Time = max(r.Time, 0) / nanosPerMilli * nanosPerMilli
			}
			if !addSnappy(&b, len(all), len(records), encodeKafka(records)) {
				rt.Fatal("a standard section is refused")
			}
			all = append(all, records...)
		}
		data, err := b.Build(o, KeylessPosition(o.Producer, o.Sequence))
		if err != nil {
			rt.Fatal(err)
		}
		requireSameRecords(t, data, build(t, all, o))
		requireUnwraps(t, data)
	})
}

func TestOnlyStandardRecordsAreStoredVerbatim(t *testing.T) {
	inv.Covers(t, "INV-W15")
	// Each has a length, attributes, a time, an offset, a key, a value and headers.
	for name, second := range map[string]string{
		"standard":          "\x0c\x00\x00\x02\x01\x01\x00",
		"attributes":        "\x0c\x02\x00\x02\x01\x01\x00",
		"no time":           "\x0c\x00\x01\x02\x01\x01\x00",
		"repeated offset":   "\x0c\x00\x00\x00\x01\x01\x00",
		"skipped offset":    "\x0c\x00\x00\x04\x01\x01\x00",
		"length -2":         "\x0c\x00\x00\x02\x03\x01\x00",
		"negative headers":  "\x0c\x00\x00\x02\x01\x01\x01",
		"padded number":     "\x0e\x00\x80\x00\x02\x01\x01\x00",
		"null header key":   "\x10\x00\x00\x02\x01\x01\x02\x01\x01",
		"binary header key": "\x12\x00\x00\x02\x01\x01\x02\x02\xff\x01",
		"long record":       "\x0e\x00\x00\x02\x01\x01\x00\x00",
		"trailing byte":     "\x0c\x00\x00\x02\x01\x01\x00\x00",
		"missing":           "",
	} {
		got := addSnappy(new(VerbatimBuilder), 0, 2, append(compressiontest.MakeRecords(1), second...))
		if want := name == "standard"; got != want {
			t.Errorf("%s: Add returns %t, want %t", name, got, want)
		}
	}
}

func TestLargestVerbatimBatchCanBeRebuilt(t *testing.T) {
	var b VerbatimBuilder
	records := slices.Repeat([]Record{{Value: make([]byte, 100)}}, 1000)
	for addSnappy(&b, b.Records(), len(records), encodeKafka(records)) {
	}
	data, err := b.BuildCopied(0, 0, MaxSpan)
	if err == nil {
		_, err = Unwrap(data)
	}
	if err != nil {
		t.Fatal(err)
	}
}

// A copier builds its own batches, so the broker repeats all checks of VerbatimBuilder.
func TestClientsCannotForgeVerbatimBatches(t *testing.T) {
	inv.Covers(t, "INV-W15")
	plain := compressiontest.MakeRecords(30)
	checkForged := func(f compressiontest.Frame, edit func(*Section)) error {
		s := Section{Records: 30, Codec: f.Codec, Data: f.Data}
		edit(&s)
		data := append(s.appendHeader(make([]byte, HeaderSize+copiedIDBytes)), s.Data...)
		h := Header{
			Version: verbatimVersion, Kind: KindSparse, Codec: CodecS2, Records: 31, Kept: 30,
			PlainBytes: uint32(copiedIDBytes + sectionHeaderSize + len(plain)), Highest: ^storage.Position(0),
		}
		h.complete(data)
		_, err := CheckCopied(data, 0)
		return err
	}
	standard, keep := compressiontest.ListStandard(plain)[0], func(*Section) {}
	if err := checkForged(standard, keep); err != nil {
		t.Fatal(err)
	}
	errs := map[string]error{
		"beyond the span": checkForged(standard, func(s *Section) { s.Offset = 2 }),
		"more records":    checkForged(standard, func(s *Section) { s.Records++ }),
		"fewer records":   checkForged(standard, func(s *Section) { s.Records-- }),
		"later time":      checkForged(standard, func(s *Section) { s.MaxMillis++ }),
		"unknown codec":   checkForged(standard, func(s *Section) { s.Codec = 0x21 }),
	}
	for _, f := range append(compressiontest.ListNonstandard(plain), compressiontest.ListIrregular(plain)...) {
		errs[f.Name] = checkForged(f, keep)
	}
	_, errs["another partition"] = CheckCopied(encodeFixture(t, fixtures()["verbatim-copied"]), 6)
	_, errs["native producer"] = CheckNative(encodeFixture(t, fixtures()["verbatim"]))
	for name, err := range errs {
		if !errors.Is(err, storage.ErrInvalid) {
			t.Errorf("%s: got %v, want %v", name, err, storage.ErrInvalid)
		}
	}
}

// FuzzSection: what the builder takes passes Check, and can be rebuilt.
func FuzzSection(f *testing.F) {
	records := fixtures()["verbatim"].Records
	f.Add(encodeKafka(records), uint8(len(records)))
	f.Fuzz(func(t *testing.T, plain []byte, records uint8) {
		var b VerbatimBuilder
		if !addSnappy(&b, 0, int(records), plain) {
			return
		}
		data, err := b.Build(Options{}, 5)
		if err != nil {
			t.Fatal(err)
		}
		requireUnwraps(t, data)
	})
}
