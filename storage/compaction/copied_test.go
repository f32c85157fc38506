package compaction

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// A mirror grows from one partition to three, is promoted, and becomes elastic.
func TestCopiedRecordsSupersedeOnlyWithinTheirPartition(t *testing.T) {
	inv.Covers(t, "INV-B5", "INV-K3")
	lower, upper := storage.Slice{Depth: 1}, storage.Slice{Prefix: 1, Depth: 1}
	first, second := storage.Slice{Depth: 2}, storage.Slice{Prefix: 1, Depth: 2}
	ranges := []struct {
		branch     Branch
		supersedes []int // the ranges whose earlier records it supersedes
	}{
		0: {Branch{Copied: true}, []int{0}},
		1: {Branch{Slice: lower, Copied: true}, []int{0, 1}},
		2: {Branch{Slice: upper, Copied: true}, []int{2}},
		3: {Branch{Slice: first, Copied: true}, []int{0, 1, 3}},
		4: {Branch{Slice: second, Copied: true}, []int{4}},
		5: {Branch{Slice: first}, []int{0, 1, 3, 5}},
		6: {Branch{Slice: upper}, []int{0, 2, 6}},
		7: {Branch{Slice: second}, []int{0, 1, 4, 7}},
		8: {Branch{Conversions: 1}, []int{0, 1, 2, 3, 4, 5, 6, 7, 8}},
	}
	type record struct {
		key string
		in  int
		at  Survivor
	}
	for seed := range uint64(500) {
		rng, p := rand.New(rand.NewPCG(seed, 0)), newPass(100)
		var records []record
		for i, described := range ranges {
			r := p.AddRange(described.branch, 0, 0)
			for o := range storage.Offset(rng.IntN(4)) {
				key := fmt.Sprint(rng.IntN(4))
				r.Scan([]byte(key), o, 1)
				records = append(records, record{key, i, Survivor{Range: r, Offset: o}})
			}
		}
		survives := map[Survivor]bool{}
		for s := range p.Survivors {
			survives[Survivor{Range: s.Range, Offset: s.Offset}] = true
		}
		for i, r := range records {
			want := !slices.ContainsFunc(records[i+1:], func(later record) bool {
				return later.key == r.key && slices.Contains(ranges[later.in].supersedes, r.in)
			})
			isKept := r.at.Range.Classify(data, &batch.Record{Key: []byte(r.key)}, r.at.Offset) == Keep
			if isKept != want || survives[r.at] != want {
				t.Fatalf("seed %d: offset %d of range %d: kept %t, survivor %t, want %t",
					seed, r.at.Offset, r.in, isKept, survives[r.at], want)
			}
		}
	}
}
