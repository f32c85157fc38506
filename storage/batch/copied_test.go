package batch

import (
	"errors"
	"testing"

	"github.com/malachilog/malachi/storage"
)

func TestCopiedBatchKeepsItsIDsInAnyRange(t *testing.T) {
	var b SparseBuilder
	if err := b.AddCopied(&Record{Value: []byte("v"), Time: 9}, 3, 5002); err != nil {
		t.Fatal(err)
	}
	data, err := b.Build(nil, SparseOptions{Base: 5000, End: 5010})
	if err != nil {
		t.Fatal(err)
	}
	h, err := CheckCopied(data, 3)
	if err != nil {
		t.Fatal(err)
	}
	slice := storage.Slice{Prefix: 3, Depth: 2}
	Relocate(data, &h, 1000, slice)
	Stamp(data, 1000, 77, slice)
	if _, err := Check(data); err != nil {
		t.Fatal(err)
	}
	var d Decoder
	var r Record
	if _, err := d.Open(data); err != nil || !d.Next(&r) {
		t.Fatal(err, d.Err())
	}
	if d.Offset() != 1002 || d.AppendTime() != 77 || d.ID(&r) != CopiedID(3, 5002) || h.CountUnused() != 9 {
		t.Errorf("the record is at %d, from %d, with the ID %s", d.Offset(), d.AppendTime(), d.ID(&r))
	}
}

func TestMirrorRefusesOtherBatches(t *testing.T) {
	buildSparse := func(r *Record, appended storage.Time, id string) ([]byte, error) {
		var b SparseBuilder
		if err := b.Add(r, 1, appended, id); err != nil {
			return nil, err
		}
		return b.Build(nil, SparseOptions{End: 2, AppendTime: 5})
	}
	for name, build := range map[string]func() ([]byte, error){
		"the ID of another offset":    func() ([]byte, error) { return buildSparse(&Record{}, 5, CopiedID(0, 0)) },
		"the ID of another partition": func() ([]byte, error) { return buildSparse(&Record{}, 5, CopiedID(1, 1)) },
		"its own append time":         func() ([]byte, error) { return buildSparse(&Record{}, 4, CopiedID(0, 1)) },
		"an erase marker": func() ([]byte, error) {
			return buildSparse(&Record{Key: []byte("k"), Tombstone: true, Erase: true}, 5, CopiedID(0, 1))
		},
		"a data batch": func() ([]byte, error) {
			var b Builder
			if err := b.Add(&Record{}, 0); err != nil {
				return nil, err
			}
			return b.Build(nil, Options{})
		},
	} {
		data, err := build()
		if err != nil {
			t.Fatal(name, err)
		}
		if _, err := CheckCopied(data, 0); !errors.Is(err, storage.ErrInvalid) {
			t.Errorf("%s gives %v", name, err)
		}
	}
}
