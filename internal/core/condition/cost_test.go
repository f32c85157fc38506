package condition

import (
	"cmp"
	"slices"
	"testing"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

func buildBatch(t *testing.T, base storage.Offset, valueBytes int, keys ...string) (*batch.Header, []byte) {
	t.Helper()
	var builder batch.Builder
	for _, key := range keys {
		if err := builder.Add(&batch.Record{Key: []byte(key), Value: make([]byte, valueBytes)}, 0); err != nil {
			t.Fatal(err)
		}
	}
	b, _ := builder.Build(nil, batch.Options{Producer: storage.ProducerID{1}})
	batch.Stamp(b, base, 1, storage.Slice{})
	h, _ := batch.ParseHeader(b)
	return &h, b
}

func TestRecordComputesOneIDPerKey(t *testing.T) {
	var s Checks
	var checks []*Check
	keys := slices.Repeat([]string{"a", "b"}, 100)
	h, b := buildBatch(t, 0, 0, keys...)
	for _, key := range keys {
		checks = append(checks, s.Begin(Condition{Key: []byte(key)}, Segment{Next: h.End().Next()}))
	}
	if n := testing.AllocsPerRun(5, func() { s.Record(nil, h, b) }); n > 50 {
		t.Errorf("%v allocations for two keys", n)
	}
	for _, c := range checks {
		if err := c.Examine(&batch.Decoder{}, b); err != nil || c.newer != c.last {
			t.Fatalf("recorded %v, but a search finds %v, %v", c.newer, c.last, err)
		}
	}
}

func TestRecordDecodesOnlyBatchesThatMayHoldAWatchedKey(t *testing.T) {
	var s Checks
	p := s.Begin(Condition{Key: []byte("a")}, Segment{}).position
	for _, lowest := range []storage.Position{p + 1, p} {
		s.Record(nil, &batch.Header{Kind: batch.KindData, Lowest: lowest, Highest: p + 2}, []byte("invalid"))
		if decoded := s.byPosition == nil; decoded != (lowest == p) {
			t.Errorf("from position %v: decoded is %v", lowest, decoded)
		}
	}
}

func TestLargeTailIsLeftToTheSearch(t *testing.T) {
	const valueBytes = 256 << 10
	keys := []string{"a", "b", "c"}
	slices.SortFunc(keys, func(a, b string) int {
		return cmp.Compare(storage.PositionOfKey([]byte(a)), storage.PositionOfKey([]byte(b)))
	})
	var seg Segment
	for ; seg.Next <= maxTailBytes/valueBytes; seg.Next += 2 {
		_, b := buildBatch(t, seg.Next, valueBytes, keys[0], keys[2])
		seg.Tail = append(seg.Tail, b)
	}
	c := new(Checks).Begin(Condition{Key: []byte(keys[1])}, seg)
	if err := c.ExamineTail(&batch.Decoder{}); err != nil || c.Next(0) != Search {
		t.Errorf("%+v remains: %v", c.Unread, err)
	}
}
