package producers

import (
	"encoding/binary"
	"encoding/hex"
	"errors"
	"flag"
	"io/fs"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// freeze writes the fixture if there is none. One that exists is never written again: it is what
// some disk holds.
var freeze = flag.Bool("freeze", false, "write a missing fixture")

func header(producer uint64, epoch uint32, seq uint64, base storage.Offset) *batch.Header {
	h := &batch.Header{
		Kind: batch.KindData, Epoch: epoch, Sequence: seq, Base: base, Records: 2, AppendTime: storage.Time(base),
		Highest: 1<<64 - 1,
	}
	binary.BigEndian.PutUint64(h.Producer[:], producer)
	return h
}

func (t *Table) all() (out []Mark) {
	for s := t.oldest; s != nil; s = s.newer {
		out = append(out, s.marks...)
	}
	return out
}

// decoded is the table that another primary reads.
func decoded(t *testing.T, from *Table, of storage.Slice) *Table {
	t.Helper()
	raw, err := from.Encode(of)
	if err != nil {
		t.Fatal(err)
	}
	h, err := batch.Check(raw)
	if err != nil || h.Kind != batch.KindControl || h.Records != 1 {
		t.Fatalf("got %+v, %v; want a control batch of one offset", h, err)
	}
	out := NewTable()
	out.Record(storage.RangeID{}, header(99, 0, 1, 0)) // the table stands for all that comes before it
	if whole, err := out.Read(storage.RangeID{}, &h, raw); err != nil || !whole {
		t.Fatal(whole, err)
	}
	return out
}

// A full table also fits in a control batch and round-trips.
func TestFullTableEvictsIdleProducers(t *testing.T) {
	table := NewTable()
	for i := range uint64(Max) {
		table.Record(storage.RangeID{}, header(i+1, 0, 7, storage.Offset(2*i)))
	}
	table.Record(storage.RangeID{}, header(1, 0, 8, 2*Max)) // it is not silent
	table.Record(storage.RangeID{}, header(Max+1, 0, 1, 2*Max+2))
	read := decoded(t, table, storage.Slice{})
	for name, table := range map[string]*Table{"own": table, "read": read, "joined": Join(storage.Slice{}, read)} {
		if v, at := table.Classify(header(1, 0, 8, 0)); v != Duplicate || at.Last != 2*Max+1 {
			t.Errorf("%s: the one that wrote again: %v at %+v", name, v, at)
		}
		if v, _ := table.Classify(header(1, 0, 7, 0)); v != Stale {
			t.Errorf("%s: its batch of before: %v", name, v)
		}
		if v, _ := table.Classify(header(2, 0, 7, 0)); v != New || table.Len() != Max {
			t.Errorf("%s: the silent one: %v of %d", name, v, table.Len())
		}
		if v, _ := table.Classify(header(3, 0, 7, 0)); v != Duplicate {
			t.Errorf("%s: the next silent one: %v", name, v)
		}
	}
	if d := cmp.Diff(table.all(), read.all()); d != "" {
		t.Errorf("-written +read:\n%s", d)
	}
}

// A busy range keeps all producers, and the newest ones survive any clock jump.
func TestJoinExpiresIdleProducers(t *testing.T) {
	for name, c := range map[string]struct {
		between time.Duration // two producers
		ahead   time.Duration // is the clock set before the last one
		want    int
	}{
		"one a minute":        {between: time.Minute, want: minInheritedMarks},
		"many a second":       {between: time.Millisecond, want: 5000},
		"a clock that is set": {between: time.Millisecond, ahead: 24 * time.Hour, want: minInheritedMarks},
	} {
		table := NewTable()
		for i := range uint64(5000) {
			h := header(i+1, 0, 1, storage.Offset(2*i))
			h.AppendTime = storage.Time(i) * storage.Time(c.between)
			if i == 4999 {
				h.AppendTime += storage.Time(c.ahead)
			}
			table.Record(storage.RangeID{}, h)
		}
		next := Join(storage.Slice{}, table)
		if v, _ := next.Classify(header(5001-minInheritedMarks, 0, 1, 0)); v != Duplicate || next.Len() != c.want {
			t.Errorf("%s: %d are known, want %d; the newest: %v", name, next.Len(), c.want, v)
		}
	}
}

// A producer that writes to many slices does not evict others, and keeps its newest marks.
func TestMarksPerProducerAreBounded(t *testing.T) {
	inv.Covers(t, "INV-O7")
	table := NewTable()
	table.Record(storage.RangeID{}, header(2, 0, 1, 0))
	last := header(1, 0, 0, 2)
	for i := range uint32(Max) {
		last.Sequence, last.Slice = uint64(i)+1, storage.Slice{Prefix: i, Depth: 15}
		last.Lowest, last.Highest = last.Slice.First(), last.Slice.Last()
		table.Record(storage.RangeID{}, last)
	}
	read := decoded(t, table, storage.Slice{})
	if v, _ := read.Classify(last); v != Duplicate || read.Len() != maxMarksPerProducer+1 {
		t.Errorf("the last one: %v of %d", v, read.Len())
	}
	if v, _ := read.Classify(header(2, 0, 1, 0)); v != Duplicate {
		t.Errorf("another producer: %v", v)
	}
}

// A released table encoding must stay readable.
func TestFrozenTable(t *testing.T) {
	const file = "testdata/table-v1.hex"
	low, high := storage.Slice{}.Halves()
	table, of := NewTable(), storage.RangeID{Timeline: 5, Seq: 6}
	for i, s := range []storage.Slice{low, high, {}} {
		h := header(uint64(i+1), uint32(i), 1<<40, storage.Offset(10*i))
		h.Slice = s
		table.Record(of, h)
	}
	table = Join(low, table) // of the second one, only the epoch
	raw, err := table.Encode(low)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := os.Stat(file); *freeze && errors.Is(err, fs.ErrNotExist) {
		if err := os.WriteFile(file, []byte(hex.EncodeToString(raw)+"\n"), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	frozen, err := hex.DecodeString(strings.TrimSpace(string(text)))
	if err != nil {
		t.Fatal(err)
	}
	h, err := batch.Verify(frozen)
	read := NewTable()
	if err != nil {
		t.Fatal(err)
	}
	if _, err := read.Read(of, &h, frozen); err != nil {
		t.Fatal(err)
	}
	if d := cmp.Diff(table.all(), read.all()); d != "" || read.Len() != 3 || !read.all()[1].Fence {
		t.Errorf("-written +frozen:\n%s", d)
	}
}

// FuzzRead: no value of a control record ends the process, and what is read can be written.
func FuzzRead(f *testing.F) {
	f.Add([]byte("epoch"))
	f.Add([]byte(magic))
	f.Add(append([]byte(magic+"\x01"), make([]byte, markBytes)...))
	f.Add(append([]byte(magic+"\x01"), []byte(strings.Repeat("\x07", 2*markBytes))...))
	f.Fuzz(func(t *testing.T, value []byte) {
		var b batch.Builder
		if err := b.Add(&batch.Record{Value: value}, 0); err != nil {
			return
		}
		raw, err := b.Build(nil, batch.Options{Kind: batch.KindControl})
		if err != nil {
			t.Fatal(err)
		}
		h, err := batch.Verify(raw)
		if err != nil {
			t.Fatal(err)
		}
		table := NewTable()
		if _, err := table.Read(storage.RangeID{}, &h, raw); err != nil {
			if !errors.Is(err, storage.ErrInvalid) && !errors.Is(err, storage.ErrNewerFormat) {
				t.Error(err)
			}
			return
		}
		if d := cmp.Diff(table.all(), decoded(t, table, storage.Slice{}).all()); d != "" {
			t.Errorf("-read +read again:\n%s", d)
		}
	})
}

// BenchmarkNote is what an append pays.
func BenchmarkNote(b *testing.B) {
	table := NewTable()
	b.ReportAllocs()
	for i := range uint64(b.N) {
		h := header(i%1000, 0, i, storage.Offset(i))
		if v, _ := table.Classify(h); v == New {
			table.Record(storage.RangeID{}, h)
		}
	}
}
