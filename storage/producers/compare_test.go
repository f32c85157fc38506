package producers

import (
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage/batch"
)

func TestContainsComparesContentAndOrder(t *testing.T) {
	inv.Covers(t, "INV-P13")
	build := func(codec batch.Codec, records ...batch.Record) []byte {
		var b batch.Builder
		for _, r := range records {
			if err := b.Add(&r, 0); err != nil {
				t.Fatal(err)
			}
		}
		data, err := b.Build(nil, batch.Options{Codec: codec})
		if err != nil {
			t.Fatal(err)
		}
		return data
	}
	k, v := []byte("k"), make([]byte, 100)
	keyed, keyless := batch.Record{Key: k, Value: v}, batch.Record{Value: v}
	headed := batch.Record{Key: v, Headers: []batch.RecordHeader{{Key: k, Value: v}}}
	stored := build(batch.CodecS2, keyed, keyless, headed)
	for name, c := range map[string]struct {
		resent []batch.Record
		want   bool
	}{
		"the same":       {[]batch.Record{keyed, keyless, headed}, true},
		"a part":         {[]batch.Record{keyed, headed}, true},
		"another time":   {[]batch.Record{{Key: k, Value: v, Time: 7}}, true},
		"another order":  {[]batch.Record{keyless, keyed}, false},
		"one more":       {[]batch.Record{keyed, keyless, headed, headed}, false},
		"another value":  {[]batch.Record{{Key: k, Value: k}}, false},
		"an empty key":   {[]batch.Record{{Key: []byte{}, Value: v}}, false},
		"another header": {[]batch.Record{{Key: v, Headers: []batch.RecordHeader{{Key: k, Value: k}}}}, false},
	} {
		if got, err := Contains(stored, build(batch.CodecNone, c.resent...)); got != c.want || err != nil {
			t.Errorf("%s: got %v, %v; want %v", name, got, err, c.want)
		}
	}
}
