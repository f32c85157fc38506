package producers

import (
	"encoding/hex"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// kafkaBatch has one record for each of its keys.
type kafkaBatch struct {
	epoch    uint32
	number   int // in its epoch
	sequence uint64
	keys     []storage.Position
}

type kafkaRecord struct {
	batch *kafkaBatch
	key   storage.Position
}

type kafkaRange struct {
	id    storage.RangeID
	slice storage.Slice
	table *Table
	next  storage.Offset
}

// kafkaWorld is one Kafka producer whose batches are lost, reordered and repeated at any later
// time, while ranges fail over, split and merge.
type kafkaWorld struct {
	t        *testing.T
	random   *rand.Rand
	pinned   bool
	ranges   []*kafkaRange
	now      storage.Time
	sent     []*kafkaBatch
	inFlight []*kafkaBatch // from the oldest one that is not acknowledged
	acked    map[*kafkaBatch]bool
	stored   map[kafkaRecord]Location
	last     map[storage.Position]*kafkaBatch
	seen     map[Verdict]int
}

func (w *kafkaWorld) newRange(s storage.Slice, tables ...*Table) *kafkaRange {
	w.now++
	return &kafkaRange{id: storage.RangeID{Seq: uint32(w.now)}, slice: s, table: Join(s, tables...)}
}

func (w *kafkaWorld) send(newEpoch bool) {
	b := &kafkaBatch{sequence: kafkaSequenceMask - 30} // it soon wraps
	if n := len(w.sent); n > 0 {
		p := w.sent[n-1]
		b.epoch, b.number, b.sequence = p.epoch, p.number+1, (p.sequence+uint64(len(p.keys)))&kafkaSequenceMask
	}
	if newEpoch {
		b, w.inFlight = &kafkaBatch{epoch: b.epoch + 1}, nil
	}
	b.sequence |= uint64(w.random.Uint32()) << 32
	for _, k := range w.random.Perm(8)[:1+w.random.IntN(4)] {
		b.keys = append(b.keys, keyAt(k))
	}
	w.sent, w.inFlight = append(w.sent, b), append(w.inFlight, b)
}

// deliver sends the part of a batch in a slice to its range, and reports an acknowledgement.
func (w *kafkaWorld) deliver(r *kafkaRange, s storage.Slice, b *kafkaBatch) bool {
	keys := slices.DeleteFunc(slices.Clone(b.keys), func(k storage.Position) bool { return !w.pinned && !s.Holds(k) })
	if len(keys) == 0 {
		return true
	}
	w.now++
	h := header(1, b.epoch, b.sequence, r.next)
	h.Kafka, h.Pinned, h.Slice, h.Records, h.AppendTime = true, w.pinned, s, uint32(len(keys)), w.now
	h.Highest = 0
	if !w.pinned {
		h.Lowest, h.Highest = slices.Min(keys), slices.Max(keys)
	}
	verdict, at := r.table.Classify(h)
	w.seen[verdict]++
	switch verdict {
	case PartialDuplicate:
		low, high := Halves(h)
		return w.deliver(r, low, b) && w.deliver(r, high, b)
	case New:
		r.table.Record(r.id, h)
		r.next = h.End().Next()
		at = Location{r.id, r.next - 1, w.now}
		w.store(b, keys, at)
	case Duplicate:
	default:
		if i := slices.Index(w.inFlight, b); i == 0 || (i > 0 && !w.pinned) {
			w.t.Fatalf("%+v is in flight, and got verdict %d", b, verdict)
		}
		return false
	}
	for _, k := range keys {
		if stored := w.stored[kafkaRecord{b, k}]; stored != at {
			w.t.Fatalf("%+v is acknowledged at %v, but stored at %v", b, at, stored)
		}
	}
	return true
}

func (w *kafkaWorld) store(b *kafkaBatch, keys []storage.Position, at Location) {
	if p := w.last[0]; w.pinned && b.number > 0 && (p.epoch != b.epoch || p.number+1 != b.number) {
		w.t.Fatalf("%+v is stored after %+v", b, p)
	}
	w.last[0] = b
	for _, k := range keys {
		if _, twice := w.stored[kafkaRecord{b, k}]; twice || (w.last[k] != nil && w.last[k].epoch > b.epoch) {
			w.t.Fatalf("%+v is stored twice, or after a later epoch", b)
		}
		w.stored[kafkaRecord{b, k}], w.last[k] = at, b
	}
}

func (w *kafkaWorld) attempt(from []*kafkaBatch) {
	b, acked := from[w.random.IntN(len(from))], w.random.IntN(3) > 0
	for i, r := range w.ranges {
		if i == 0 || !w.pinned {
			acked = w.random.IntN(8) > 0 && w.deliver(r, r.slice, b) && acked
		}
	}
	w.acked[b] = w.acked[b] || acked
	for len(w.inFlight) > 0 && w.acked[w.inFlight[0]] {
		w.inFlight = w.inFlight[1:]
	}
}

func (w *kafkaWorld) step() {
	i := w.random.IntN(len(w.ranges))
	switch r, n := w.ranges[i], w.random.IntN(200); {
	case n == 0, n < 60 && len(w.inFlight) < 5, len(w.inFlight) == 0:
		w.send(n == 0)
	case n < 145:
		w.attempt(w.inFlight)
	case n < 175:
		w.attempt(w.sent[max(0, len(w.sent)-20):])
	case n < 180:
		r.table = Join(r.slice, decoded(w.t, r.table, r.slice))
	case n < 185 && r.slice.Depth < 3:
		low, high := r.slice.Halves()
		w.ranges = slices.Replace(w.ranges, i, i+1, w.newRange(low, r.table), w.newRange(high, r.table))
	case i > 0 && !w.pinned:
		if whole, ok := r.slice.MergeWith(w.ranges[i-1].slice); ok {
			w.ranges = slices.Replace(w.ranges, i-1, i+1, w.newRange(whole, w.ranges[i-1].table, r.table))
		}
	}
}

func TestKafkaBatchesAreStoredOnce(t *testing.T) {
	inv.Covers(t, "INV-W2")
	seen, seed := map[Verdict]int{}, uint64(0)
	defer func() { t.Logf("last seed %d, verdicts %v", seed, seen) }()
	for ; seed < 1000; seed++ {
		w := &kafkaWorld{
			t: t, random: rand.New(rand.NewPCG(seed, 0)), pinned: seed%4 == 0, seen: seen,
			acked: map[*kafkaBatch]bool{}, stored: map[kafkaRecord]Location{}, last: map[storage.Position]*kafkaBatch{},
		}
		w.ranges = []*kafkaRange{w.newRange(storage.Slice{})}
		w.send(false)
		w.deliver(w.ranges[0], storage.Slice{}, w.sent[0]) // an unknown producer can start anywhere
		for range 500 {
			w.step()
		}
	}
	for _, v := range []Verdict{New, Duplicate, PartialDuplicate, Fenced, OutOfOrder} {
		if seen[v] == 0 {
			t.Errorf("verdict %d never occurred", v)
		}
	}
}

func kafkaTable(producers uint64) *Table {
	table := NewTable()
	table.Record(storage.RangeID{}, header(1<<32, 0, 1, 0))
	for i := range 7 * producers {
		h := header(1+i/7, 3, 0xabc<<32|i%7<<16, storage.Offset(i<<16))
		h.Kafka, h.Records = true, 1<<16
		table.Record(storage.RangeID{Timeline: 5, Seq: 6}, h)
	}
	return table
}

func TestFullKafkaTableFitsOneRecord(t *testing.T) {
	table := kafkaTable(Max / 4)
	if table.Len() != Max/5*5 || !slices.Equal(decoded(t, table, storage.Slice{}).all(), table.all()) {
		t.Errorf("a table of %d marks does not round-trip", table.Len())
	}
}

func TestFrozenKafkaTable(t *testing.T) {
	const file = "testdata/table-v2.hex"
	table, read := kafkaTable(1), NewTable()
	if _, err := os.Stat(file); *freeze && err != nil {
		raw, _ := table.Encode(storage.Slice{})
		os.WriteFile(file, fmt.Appendf(nil, "%x\n", raw), 0o644)
	}
	text, _ := os.ReadFile(file)
	frozen, _ := hex.DecodeString(strings.TrimSpace(string(text)))
	_, err := read.Read(storage.RangeID{}, &batch.Header{Kind: batch.KindControl}, frozen)
	if err != nil || read.Len() != 6 || !slices.Equal(read.all(), table.all()) {
		t.Errorf("read %+v, %v", read.all(), err)
	}
	if v := kafkaTable(0).chooseVersion(); v != 1 {
		t.Errorf("a table without Kafka marks has version %d", v)
	}
}
