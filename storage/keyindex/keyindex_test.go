package keyindex

import (
	"bytes"
	"encoding/hex"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

type memRun struct {
	Run
	data []byte
}

func (m memRun) read(at uint64, n int) ([]byte, error) {
	if at > uint64(len(m.data)) || n > len(m.data[at:]) {
		return nil, storage.ErrCorrupt
	}
	return m.data[at:][:n], nil
}

func (m memRun) load(b Block) ([]byte, error) { return b.Read(m.read) }

func writeRun(t testing.TB, write func(io.Writer) (Run, error)) memRun {
	t.Helper()
	var out bytes.Buffer
	run, err := write(&out)
	if err != nil || run.Bytes() != uint64(out.Len()) {
		t.Fatalf("wrote %d bytes for %+v: %v", out.Len(), run, err)
	}
	return memRun{run, out.Bytes()}
}

// tableOf indexes a span of a log in which offset i has the position log[i].
func tableOf(slice storage.Slice, log []storage.Position, span Span) *Table {
	t := NewTable(slice, span.From)
	for o := span.From; o < span.To; o++ {
		t.Add([]Entry{{log[o], o}}, o+1)
	}
	return t
}

// The largest log has several sections, and a key that fills many leaves.
func TestTablesRunsAndMergesAgreeWithAScan(t *testing.T) {
	inv.Covers(t, "INV-K1")
	for _, size := range []storage.Offset{3, 50, 5000, 600_000} {
		random, slice := rand.New(rand.NewPCG(uint64(size), 0)), storage.Slice{Prefix: 5, Depth: 3}
		log := make([]storage.Position, size)
		for i := range log {
			log[i] = slice.First() + storage.Position(random.Uint64()>>3)
			if i%3 == 2 {
				log[i] = log[random.IntN(i)*random.IntN(2)]
			}
		}
		log[size/2] = anyKey
		var sources []Source
		for _, span := range []Span{{0, size / 3}, {size / 3, size - 1}, {size - 1, size}} {
			run := writeRun(t, tableOf(slice, log, span).WriteRun)
			sources = append(sources, Source{run.Run, run.read})
		}
		covered := Span{size / 10, size}
		table := tableOf(slice, log, covered)
		run := writeRun(t, func(out io.Writer) (Run, error) { return Merge(out, sources, covered.From) })
		if !bytes.Equal(run.data, writeRun(t, table.WriteRun).data) {
			t.Fatalf("%d records: the merged run differs from the one of a table", size)
		}
		for i := range 600 {
			a, b := storage.Offset(random.IntN(int(size)+3)), storage.Offset(random.IntN(int(size)+3))
			q := Query{Span{min(a, b), max(a, b)}, log[random.IntN(int(size))] + storage.Position(i%5/4), i%2 == 0, 0}
			want, inTable, inRun := q, q, q
			for want.IsIn(covered) && log[want.Next()] != q.Position && log[want.Next()] != anyKey {
				want.Skip(1)
			}
			table.Narrow(&inTable)
			if err := run.Narrow(&inRun, run.load); err != nil || inTable != want || inRun != want {
				t.Fatalf("%v: table %v, run %v, want %v: %v", q, inTable, inRun, want, err)
			}
		}
	}
}

func sampleLog(n int) (log []storage.Position) {
	for i := range n {
		log = append(log, storage.PositionOfKey(fmt.Append(nil, i%(n-2))))
	}
	return log
}

func TestAbsentKeysRarelyNeedALeaf(t *testing.T) {
	run, leaves := writeRun(t, tableOf(storage.Slice{}, sampleLog(20_000), Span{0, 20_000}).WriteRun), 0
	for i := range 10_000 {
		q := Query{Span: run.Span, Position: storage.PositionOfKey(fmt.Append(nil, "absent", i))}
		if err := run.Narrow(&q, func(b Block) ([]byte, error) {
			if b != run.Root {
				leaves++
			}
			return run.read(b.At, int(b.Bytes))
		}); err != nil || q.Len() > 0 {
			t.Fatal(q, err)
		}
	}
	if leaves > 60 {
		t.Errorf("10,000 lookups read %d leaves", leaves)
	}
}

func TestCorruptionIsAnErrorAndSkipsNothing(t *testing.T) {
	inv.Covers(t, "INV-K1")
	log := sampleLog(20)
	run := writeRun(t, tableOf(storage.Slice{}, log, Span{0, 20}).WriteRun)
	for i := range run.data {
		run.data[i] ^= 0x10
		q := Query{Span: run.Span, Position: log[7]}
		if err := run.Narrow(&q, run.load); !errors.Is(err, storage.ErrCorrupt) || q.Span != run.Span {
			t.Fatalf("byte %d: lookup: %v, %v", i, q, err)
		}
		if _, err := Merge(io.Discard, []Source{{run.Run, run.read}}, 0); !errors.Is(err, storage.ErrCorrupt) {
			t.Fatalf("byte %d: merge: %v", i, err)
		}
		run.data[i] ^= 0x10
	}
}

func TestMergeRefusesAGap(t *testing.T) {
	sources := []Source{{Run: Run{Span: Span{0, 5}}}, {Run: Run{Span: Span{6, 9}}}}
	if _, err := Merge(io.Discard, sources, 0); !errors.Is(err, storage.ErrInvalid) {
		t.Fatal(err)
	}
}

func TestOnlyKeysAndUnreadableBatchesAreIndexed(t *testing.T) {
	var b batch.Builder
	for _, key := range [][]byte{nil, {}, []byte("anna")} {
		if err := b.Add(&batch.Record{Key: key}, 0); err != nil {
			t.Fatal(err)
		}
	}
	data, err := b.Build(nil, batch.Options{})
	if err != nil {
		t.Fatal(err)
	}
	batch.Stamp(data, 10, 1, storage.Slice{})
	unknown := []Entry{{anyKey, 10}, {anyKey, 12}}
	for _, c := range []struct {
		kind batch.Kind
		data []byte
		want []Entry
	}{
		{batch.KindData, data, []Entry{{storage.PositionOfKey(nil), 11}, {storage.PositionOfKey([]byte("anna")), 12}}},
		{batch.KindControl, data, nil},
		{batch.KindLost, data, unknown},
		{batch.KindData, data[:len(data)-1], unknown},
	} {
		h := batch.Header{Kind: c.kind, Base: 10, Records: 3}
		if got := AppendEntries(nil, &batch.Decoder{}, &h, c.data); !slices.Equal(got, c.want) {
			t.Errorf("kind %v: got %v, want %v", c.kind, got, c.want)
		}
	}
}

func TestFormatIsFrozen(t *testing.T) {
	want, err := os.ReadFile("testdata/run.hex")
	got := hex.EncodeToString(writeRun(t, tableOf(storage.Slice{}, sampleLog(8), Span{1, 8}).WriteRun).data)
	if err != nil || got != strings.Join(strings.Fields(string(want)), "") {
		t.Fatalf("got %s: %v", got, err)
	}
}

// The lookup does not verify checksums, so that the fuzzer reaches the decoders.
func FuzzRun(f *testing.F) {
	log := sampleLog(8)
	seed := writeRun(f, tableOf(storage.Slice{}, log, Span{0, 8}).WriteRun)
	f.Add(seed.data, seed.Root.At)
	f.Fuzz(func(t *testing.T, data []byte, at uint64) {
		root := data[min(at, uint64(len(data))):]
		run := memRun{Run{Span{0, 8}, Block{at, uint32(len(root)), crc32.Checksum(root, castagnoli)}}, data}
		q := Query{Span: Span{0, 100}, Position: log[3]}
		err := run.Narrow(&q, func(b Block) ([]byte, error) { return run.read(b.At, int(b.Bytes)) })
		if q.From > run.To || (err != nil && q.From > 0) {
			t.Fatal(q, err)
		}
		_, _ = Merge(io.Discard, []Source{{run.Run, run.read}}, 0)
	})
}

func BenchmarkIndexUniqueKeys(b *testing.B) {
	const n = 1 << 20
	log := sampleLog(n)
	var run memRun
	for b.Loop() {
		run = writeRun(b, tableOf(storage.Slice{}, log, Span{0, n}).WriteRun)
	}
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/n, "ns/record")
	b.ReportMetric(float64(run.Bytes())/n, "bytes/record")
}
