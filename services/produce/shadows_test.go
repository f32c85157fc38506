package produce

import (
	"maps"
	"testing"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

func TestStoredPartOfAFailedBatchGetsShadowTombstones(t *testing.T) {
	var b batch.Builder
	for _, key := range []string{"refused", "stored", "resent"} {
		if err := b.Add(&batch.Record{Key: []byte(key), Tombstone: true, Time: 1}, 0); err != nil {
			t.Fatal(err)
		}
	}
	data, err := b.Build(nil, batch.Options{})
	if err != nil {
		t.Fatal(err)
	}
	for _, indexes := range [][]int32{nil, {2, 5, 9}} { // a client's batch, and plain records
		w := &write{data: data, indexes: indexes, mayDelete: true}
		parts, err := divideWrite(w, "partition", func(i int32, _ *batch.Record) []int32 { return []int32{i} })
		if err != nil {
			t.Fatal(err)
		}
		w.adoptParts(parts, 0)
		parts[0].state, parts[0].err = rejected, storage.ErrUnavailable
		parts[1].state, parts[1].appendTime = written, 20
		parts[2].state, parts[2].appendTime = written, 10
		got, _ := listStoredTombstones(&Request{}, []*write{w})
		if want := (map[string]storage.Time{"stored": 20, "resent": 10}); !maps.Equal(got, want) {
			t.Errorf("with indexes %v: got %v, want %v", indexes, got, want)
		}
	}
}
