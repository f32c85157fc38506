package mirror

import (
	"context"
	"errors"
	"slices"
	"testing"

	"github.com/malachilog/malachi/internal/core/mirror/copier"
	_ "github.com/malachilog/malachi/internal/testutil/testenv" // shared test set-up
	"github.com/malachilog/malachi/services/kafka/source"
)

// fakeSides returns one offset per page, and calls change once, after the first page.
type fakeSides struct {
	theirs, ours               []source.Entry
	theirStart, ourStart, high int64
	change                     func(*fakeSides)
}

func (s *fakeSides) listTheirs(_ context.Context, from int64) ([]source.Entry, int64, error) {
	if from > 0 && s.change != nil {
		s.change(s)
		s.change = nil
	}
	if from < s.theirStart {
		return nil, 0, errors.New("out of range")
	}
	page := slices.DeleteFunc(slices.Clone(s.theirs), func(e source.Entry) bool { return e.Offset != from })
	return page, from + 1, nil
}

func (s *fakeSides) scanOurs(_ context.Context, span copier.Span, visit func(source.Entry)) error {
	for _, e := range s.ours {
		if max(span.From, s.ourStart) <= e.Offset && e.Offset < span.To {
			visit(e)
		}
	}
	return nil
}

func (s *fakeSides) readExtent(context.Context) (copier.Span, error) {
	return copier.Span{From: max(s.theirStart, s.ourStart), To: s.high}, nil
}

func TestComparisonReportsOnlyLastingDifferences(t *testing.T) {
	var all []source.Entry
	for offset := range int64(4) {
		all = append(all, source.Entry{Mark: copier.Mark{Offset: offset}, Key: uint64(offset)})
	}
	for name, c := range map[string]struct {
		sides fakeSides
		removals
		want tally
	}{
		"a missing record": {
			sides: fakeSides{theirs: all, ours: all[:3]}, want: tally{equal: 3, different: 1, first: 3},
		},
		"a missing record that nothing replaces": {
			sides: fakeSides{theirs: all, ours: all[:3]}, isCompacted: true,
			want: tally{equal: 3, different: 1, first: 3},
		},
		"an erasure in the mirror": {
			sides: fakeSides{theirs: all, ours: all[:3]}, hasErasures: true, want: tally{equal: 3, unverified: 1},
		},
		"an erasure that has not reached the mirror": {
			sides: fakeSides{theirs: all[:3], ours: all}, hasErasures: true,
			want: tally{equal: 3, different: 1, first: 3},
		},
		"retention in the source": {
			sides: fakeSides{theirs: all, ours: all, change: func(s *fakeSides) { s.theirStart = 3 }},
			want:  tally{equal: 2},
		},
		"retention in the mirror": {
			sides: fakeSides{theirs: all, ours: all, change: func(s *fakeSides) { s.ourStart = 3 }},
			want:  tally{equal: 2},
		},
		"retention in a compacted mirror": {
			sides:       fakeSides{theirs: all, ours: all, change: func(s *fakeSides) { s.ourStart = 3 }},
			isCompacted: true, want: tally{equal: 2, removed: 2},
		},
		"a new record replaces an old one": {
			sides: fakeSides{
				theirs: all, ours: all, change: func(s *fakeSides) { s.theirs, s.high = all[:3], 5 },
			},
			isCompacted: true, want: tally{equal: 3, unverified: 1},
		},
		"the other side compacts a record later": {
			sides:       fakeSides{theirs: all[1:], ours: all, change: func(s *fakeSides) { s.ours = all[1:] }},
			isCompacted: true, want: tally{equal: 3, removed: 1},
		},
	} {
		c.sides.high = 4
		got, err := compare(t.Context(), &c.sides, copier.Span{To: 4}, c.removals)
		if err != nil || got != c.want {
			t.Errorf("%s: got %+v, %v, want %+v", name, got, err, c.want)
		}
	}
}
