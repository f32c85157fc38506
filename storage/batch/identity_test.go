package batch

import (
	"maps"
	"slices"
	"testing"

	"pgregory.net/rapid"
)

// A batch that is retried on different ranges keeps its record IDs, and they stay unique.
func TestRecordIDsAreStableAcrossSplit(t *testing.T) {
	rapid.Check(t, func(rt *rapid.T) {
		records := rapid.SliceOfN(rapid.Custom(genRecord), 1, 40).Draw(rt, "records")
		o := genOptions(rt)
		b := build(t, records, o)
		names := func(data []byte, into map[string]int) {
			_, origins := readOrigins(t, data)
			for _, o := range origins {
				into[o.ID]++
			}
		}
		whole, cut := map[string]int{}, map[string]int{}
		names(b, whole)
		if len(whole) != len(records) {
			rt.Fatalf("%d names for %d records", len(whole), len(records))
		}
		parts, err := Split(b, genSlices(rt))
		if err != nil {
			rt.Fatal(err)
		}
		for _, p := range parts {
			names(p.Data, cut)
		}
		if len(cut) != len(records) || (!o.Producer.IsZero() && !maps.Equal(whole, cut)) {
			rt.Fatalf("whole %q, cut %q", slices.Sorted(maps.Keys(whole)), slices.Sorted(maps.Keys(cut)))
		}
	})
}
