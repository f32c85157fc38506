package ingest

import (
	"errors"
	"runtime"
	"strconv"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

func wrapField(t tag, value []byte) []byte {
	return protowire.AppendBytes(protowire.AppendVarint(nil, uint64(t)), value)
}

// nestMaps returns an AnyValue of nested maps. Each has the next map first, and then further keys.
func nestMaps(levels, keys int) (value []byte) {
	var others []byte
	for i := range keys {
		others = append(others, wrapField(listItem, wrapField(pairKey, []byte(strconv.Itoa(i))))...)
	}
	for range levels {
		value = wrapField(valueMap, append(wrapField(listItem, wrapField(pairValue, value)), others...))
	}
	return value
}

func TestNestedMapsShareOneMemoryBound(t *testing.T) {
	c := logConverter{limit: &recordLimit{known: batch.DefaultLimit}}
	allocated := func(levels int) uint64 {
		value := nestMaps(levels, 100_000)
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		c.out, c.rejection = nil, nil
		c.writeValue(value, 0)
		runtime.ReadMemStats(&after)
		if !errors.Is(c.rejection, storage.ErrTooLarge) {
			t.Errorf("%d levels: %v", levels, c.rejection)
		}
		return after.TotalAlloc - before.TotalAlloc
	}
	if shallow, deep := allocated(2), allocated(12); deep > 2*shallow {
		t.Errorf("2 levels allocate %d bytes, and 12 levels %d", shallow, deep)
	}
	// The keys of a rejected record do not count against the next, which nearly reaches the limit.
	c.out, c.rejection = nil, nil
	c.writeValue(nestMaps(2, 40_000), 0)
	if c.rejection != nil || len(c.out) < storage.MaxRecordBytes*9/10 {
		t.Errorf("wrote %d bytes: %v", len(c.out), c.rejection)
	}
}
