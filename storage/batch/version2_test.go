package batch

import (
	"bytes"
	"errors"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/malachilog/malachi/storage"
)

type origin struct {
	Offset     storage.Offset
	AppendTime storage.Time
	ID         string
}

func readOrigins(t testing.TB, b []byte) (records []Record, origins []origin) {
	var d Decoder
	d.Open(b)
	for r := (Record{}); d.Next(&r); {
		records, origins = append(records, clone(r)), append(origins, origin{d.Offset(), d.AppendTime(), d.ID(&r)})
	}
	if d.Err() != nil {
		t.Fatal(d.Err())
	}
	return records, origins
}

func buildSparse(t testing.TB, records []Record, origins []origin, o SparseOptions) []byte {
	var b SparseBuilder
	for i, at := range origins {
		if err := b.Add(&records[i], at.Offset, at.AppendTime, at.ID); err != nil {
			t.Fatal(err)
		}
	}
	out, err := b.Build(nil, o)
	if err != nil || len(out) > b.Bytes() {
		t.Fatalf("%d bytes, at most %d expected: %v", len(out), b.Bytes(), err)
	}
	return out
}

// FuzzDowngrade: what passes Check converts to version 1, and loses only the flags.
func FuzzDowngrade(f *testing.F) {
	seeds(f)
	f.Fuzz(func(t *testing.T, b []byte) {
		b = resum(bytes.Clone(b))
		old, err := Downgrade(b)
		if err != nil && !typed(err) {
			t.Fatalf("untyped: %v", err)
		}
		h, err := Check(b)
		if err != nil || !h.HasData() {
			return
		}
		want, wantOrigins := readOrigins(t, b)
		var got []Record
		var origins []origin
		if h.Kind == KindData {
			got, origins = readOrigins(t, old)
		}
		for i, at := range wantOrigins {
			if h.Kind == KindSparse {
				old, _ = DowngradeRecord(&want[i], at.Offset, at.AppendTime, h.Slice)
				r, o := readOrigins(t, old)
				o[0].ID = at.ID
				got, origins = append(got, r...), append(origins, o...)
			}
			want[i].Tombstone, want[i].Erase = false, false
			for k := range want[i].Headers {
				want[i].Headers[k].Null = false
			}
		}
		if old[offVersion] != 1 || !cmp.Equal(got, want) || !slices.Equal(origins, wantOrigins) {
			t.Fatalf("version %d: %v at %v, want %v at %v", old[offVersion], got, origins, want, wantOrigins)
		}
	})
}

func TestFullBatchOfTombstonesCanBeDowngraded(t *testing.T) {
	var b Builder
	r := &Record{Key: make([]byte, 200), Tombstone: true}
	for err := error(nil); err == nil; {
		err = b.Add(r, 0)
	}
	full, _ := b.Build(nil, Options{})
	if _, err := Downgrade(full); err != nil {
		t.Error(err)
	}
	b.tombstones = 0 // as another builder might count
	b.Add(r, 0)
	overfull, _ := b.Build(nil, Options{})
	if _, err := Check(overfull); !errors.Is(err, storage.ErrTooLarge) {
		t.Errorf("one more: %v", err)
	}
}

func TestNativeProducersMayNotWriteWhatOnlyBrokersDo(t *testing.T) {
	for name, f := range fixtures() {
		b := encodeFixture(t, f)
		version := b[offVersion]
		if _, err := CheckNative(
			b,
		); (err == nil) != (version == 1 || name == "tombstone" || name == "null-header" || name == "pinned") {
			t.Errorf("%s: got %v, want success: %t",
				name, err, version == 1 || name == "tombstone" || name == "null-header" || name == "pinned")
		}
		b[offVersion] = 1 // which would pass the check of the feature level
		if _, err := Check(resum(b)); (err == nil) != (version == 1) {
			t.Errorf("%s as version 1: %v", name, err)
		}
	}
}

func TestIDsDoNotDependOnWhichAreAskedFor(t *testing.T) {
	a, b := Record{Key: []byte("a")}, Record{Key: []byte("b")}
	data := build(t, []Record{a, b, {}, a, a, {}, b, a}, Options{Producer: storage.ProducerID{1}})
	_, want := readOrigins(t, data)
	var d Decoder
	for asked := range 1 << len(want) {
		d.Open(data)
		for r := (Record{}); d.Next(&r); {
			for range 2 * (asked >> d.Offset() & 1) {
				if id := d.ID(&r); id != want[d.Offset()].ID {
					t.Fatalf("subset %b: record %d has ID %s", asked, d.Offset(), id)
				}
			}
		}
	}
}

func TestSparseBuilderRefusesOffsetsOutOfPlace(t *testing.T) {
	var b SparseBuilder
	b.Add(&Record{}, 5, 0, "")
	if err := b.Add(&Record{}, 5, 0, ""); !errors.Is(err, storage.ErrInvalid) {
		t.Errorf("a repeated offset: %v", err)
	}
	for _, o := range []SparseOptions{{Base: 6, End: 9}, {End: 5}, {End: MaxSpan + 1}, {Base: 5, End: 1}} {
		if _, err := b.Build(nil, o); !errors.Is(err, storage.ErrInvalid) {
			t.Errorf("%+v: got %v, want ErrInvalid", o, err)
		}
	}
}
