package retrydedup

import (
	"errors"
	"maps"
	"testing"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/producers"
)

func buildBatch(t *testing.T, values string) []byte {
	var b batch.Builder
	for _, v := range []byte(values) {
		if err := b.Add(&batch.Record{Value: []byte{v}, Time: 1}, 0); err != nil {
			t.Fatal(err)
		}
	}
	data, err := b.Build(nil, batch.Options{Codec: batch.CodecNone})
	if err != nil {
		t.Fatal(err)
	}
	return data
}

func TestMatchCountsEachStoredRecordOnce(t *testing.T) {
	parts := []Part{{Partition: 0, Data: buildBatch(t, "ab")}, {Partition: 2, Data: buildBatch(t, "ca")}}
	for _, c := range []struct {
		values  string
		named   map[int32]*int32
		want    map[int32]int
		differs bool
	}{
		{values: "abcad", want: map[int32]int{0: 0, 1: 0, 2: 1, 3: 1}},
		{values: "c", want: map[int32]int{0: 1}},
		{values: "aaa", want: map[int32]int{0: 0, 1: 1}, differs: true},
		{values: "aa", named: map[int32]*int32{1: new(int32(0))}, want: map[int32]int{0: 1, 1: 0}},
		{values: "b", named: map[int32]*int32{0: new(int32(1))}, differs: true},
	} {
		got, differs, err := Match(buildBatch(t, c.values), parts, func(i int32) *int32 { return c.named[i] })
		if err != nil || !maps.Equal(got, c.want) || differs != c.differs {
			t.Errorf("%s: got %v, %t, %v; want %v, %t", c.values, got, differs, err, c.want, c.differs)
		}
	}
}

func TestFindRefusesASequenceThatAnyPartitionHasPassed(t *testing.T) {
	pinnedID := func(partition int32, n int) storage.ProducerID {
		return storage.ProducerID{2, byte(partition), byte(n)}
	}
	table, marks := producers.NewTable(), NewMarks(3)
	for id, sequence := range map[storage.ProducerID]uint64{pinnedID(0, 0): 4, pinnedID(2, 0): 5, pinnedID(2, 1): 5} {
		h := batch.Header{Kind: batch.KindData, Producer: id, Sequence: sequence, Records: 1}
		table.Record(storage.RangeID{}, &h)
	}
	marks.Add(table, 0)
	marks.Add(table, 0)
	find := func(sequence uint64) ([]Part, error) {
		return marks.Find(&batch.Header{Producer: storage.ProducerID{1}, Sequence: sequence}, pinnedID)
	}
	if _, err := find(3); !errors.Is(err, storage.ErrStaleSequence) {
		t.Errorf("an earlier sequence: %v", err)
	}
	for sequence, want := range map[uint64]int{5: 2, 6: 0} {
		if parts, err := find(sequence); err != nil || len(parts) != want {
			t.Errorf("sequence %d: %v, %v; want %d parts", sequence, parts, err, want)
		}
	}
}

func TestAddDropsExpiredMarks(t *testing.T) {
	table, marks := producers.NewTable(), NewMarks(1)
	for i := range byte(10) {
		table.Record(storage.RangeID{}, &batch.Header{
			Kind: batch.KindData, Producer: storage.ProducerID{1, i}, Records: 1, AppendTime: storage.Time(i),
		})
	}
	marks.Add(table, 7)
	if len(marks.byProducer) != 3 {
		t.Errorf("%d producers are kept, want 3", len(marks.byProducer))
	}
}

func TestFindDerivesTheIDsOfAProducerOnce(t *testing.T) {
	const partitions = 100
	derived := 0
	pinnedID := func(partition int32, n int) storage.ProducerID {
		derived++
		return storage.ProducerID{2, byte(partition), byte(n)}
	}
	table, marks := producers.NewTable(), NewMarks(partitions)
	table.Record(storage.RangeID{}, &batch.Header{Kind: batch.KindData, Producer: storage.ProducerID{2, 7}, Records: 1})
	marks.Add(table, 0)
	for sequence := range uint64(10) {
		h := batch.Header{Producer: storage.ProducerID{1}, Sequence: 1 + sequence}
		if parts, err := marks.Find(&h, pinnedID); err != nil || len(parts) > 0 {
			t.Fatalf("a new batch: %v, %v", parts, err)
		}
	}
	if derived > partitions {
		t.Errorf("%d IDs were derived for %d partitions", derived, partitions)
	}
}
