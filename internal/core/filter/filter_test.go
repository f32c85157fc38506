package filter

import (
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"testing"
	"time"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

func TestEmptyConditionsDifferFromAbsentOnes(t *testing.T) {
	empty, header := []byte{}, func(value []byte) []batch.RecordHeader {
		return []batch.RecordHeader{{Key: []byte("h"), Value: value}}
	}
	for i, c := range []struct {
		filter Filter
		record batch.Record
		want   bool
	}{
		{Filter{}, batch.Record{}, true},
		{Filter{Key: empty}, batch.Record{}, false},
		{Filter{Key: empty}, batch.Record{Key: empty}, true},
		{Filter{KeyPrefix: empty}, batch.Record{}, false},
		{Filter{Headers: header(nil)}, batch.Record{Headers: header([]byte("x"))}, true},
		{Filter{Headers: header(empty)}, batch.Record{Headers: header([]byte("x"))}, false},
		{Filter{Headers: header(empty)}, batch.Record{Headers: append(header([]byte("x")), header(nil)...)}, true},
		{Filter{From: Bound(0, 0)}, batch.Record{}, true},
		{Filter{Until: Bound(0, 0)}, batch.Record{}, false},
	} {
		if got := c.filter.Match(&c.record, 0); got != c.want {
			t.Errorf("case %d: got %v", i, got)
		}
	}
}

func TestCheckNamesTheLimit(t *testing.T) {
	for name, f := range map[string]Filter{
		"filter_bytes":   {KeyPrefix: []byte("k"), Contains: make([]byte, storage.LimitFilter.Max)},
		"key_bytes":      {Key: make([]byte, storage.MaxLargeKeyBytes+1)},
		"filter_headers": {Headers: make([]batch.RecordHeader, 17)},
	} {
		if e, ok := errors.AsType[*storage.LimitError](f.Check()); !ok || e.Name != name {
			t.Errorf("%s: got %v, want that limit exceeded", name, f.Check())
		}
	}
}

func TestBoundClamps(t *testing.T) {
	first, last := time.Unix(0, math.MinInt64), time.Unix(0, math.MaxInt64)
	for at, want := range map[time.Time]storage.Time{
		{}: math.MinInt64, first.Add(-1): math.MinInt64, first.Add(1): math.MinInt64 + 1, time.Unix(0, -1): -1,
		last.Add(-1): math.MaxInt64 - 1, last.Add(1): math.MaxInt64, last.AddDate(400, 0, 0): math.MaxInt64,
	} {
		if got := *Bound(at.Unix(), at.Nanosecond()); got != want {
			t.Errorf("%v: got %d, want %d", at, got, want)
		}
	}
}

// The standard library's decoder is the oracle.
func FuzzUnescape(f *testing.F) {
	for _, seed := range []string{
		`M\u00fcller`, `\u6771\u4EAC`, `\ud83d\ude00`, `\ud83d\u0041`, `\\u0041`, `\"a\/b\"\n`, `\u12`, `x\`,
	} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, escaped string) {
		r := &batch.Record{Value: []byte(`"` + string([]rune(escaped)) + `"`)}
		text := "absent"
		err := json.Unmarshal(r.Value, &text)
		filter := Filter{Contains: []byte(`"` + text + `"`), UnescapeJSON: true}
		if !filter.Match(r, 0) && err == nil {
			t.Errorf("%s does not contain %q", r.Value, text)
		}
	})
}

func BenchmarkScan(b *testing.B) {
	for _, codec := range []batch.Codec{batch.CodecNone, batch.CodecS2} {
		var builder batch.Builder
		for i := range uint64(1000) {
			r := &batch.Record{Key: fmt.Append(nil, "svc-", i%50), Value: fmt.Appendf(nil,
				`{"level":"info","request":"req-%016x","path":"/api/orders/%d","status":200,"duration_ms":%d,`+
					`"message":"request completed","region":"eu-west-1","agent":"Mozilla/5.0 (X11; Linux)"}`,
				i*0x9e3779b97f4a7c15, i*7919, i%300)}
			if err := builder.Add(r, storage.PositionOfKey(r.Key)); err != nil {
				b.Fatal(err)
			}
		}
		data, err := builder.Build(nil, batch.Options{Codec: codec})
		if err != nil {
			b.Fatal(err)
		}
		for name, f := range map[string]*Filter{
			"key": {Key: []byte("svc-x")}, "text": {Contains: []byte("req-4711x"), UnescapeJSON: true},
		} {
			b.Run(fmt.Sprint(codec, "/", name), func(b *testing.B) {
				s := NewScanner(f)
				for b.Loop() {
					if found, err := s.Scan(data, 0, 1000); err != nil || len(found) > 0 {
						b.Fatal(found, err)
					}
				}
				b.SetBytes(int64(s.header.PlainBytes))
			})
		}
	}
}
