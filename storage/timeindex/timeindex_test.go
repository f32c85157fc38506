package timeindex

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/malachilog/malachi/storage"
)

func TestJoinedMarksSkipNoMatch(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		times := rapid.SliceOfN(rapid.Int64Range(-9, 9), 1, 40).Draw(t, "times")
		limit := rapid.IntRange(2, 50).Draw(t, "limit")
		var marks Marks
		for i, at := range times {
			marks = marks.Extend(Marks{{storage.End(i + 1), storage.Time(at)}}, limit)
		}
		from, least := rapid.IntRange(0, len(times)).Draw(t, "from"), rapid.Int64Range(-9, 9).Draw(t, "least")
		want := from + slices.IndexFunc(append(times[from:], least), func(at int64) bool { return at >= least })
		got := int(FromProto(marks.ToProto()).Skip(Mark{storage.End(from), None}, storage.Time(least)).End)
		if len(marks) > limit || got > want || (len(times) <= limit && got != want) {
			t.Fatalf("%v lead to offset %d, want %d", marks, got, want)
		}
		ends := rapid.SliceOfN(rapid.Uint64Max(45), 2, 2).Draw(t, "ends")
		joined := marks.JoinBetween(0, storage.End(ends[0]), storage.End(ends[1]))
		got = int(joined.Skip(Mark{storage.End(from), None}, storage.Time(least)).End)
		if got > want || joined.Join() != marks.Join() {
			t.Fatalf("%v lead to offset %d, want %d", joined, got, want)
		}
	})
}
