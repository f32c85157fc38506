package router

import (
	"errors"
	"slices"
	"testing"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/coldread"
)

func TestReadIsCorruptOnlyIfNoSourceCanStillHaveTheData(t *testing.T) {
	for _, c := range []struct {
		sources []error
		final   bool
	}{
		{[]error{storage.ErrUnknownSegment, storage.ErrCorrupt}, true},
		{[]error{storage.ErrUnknownSegment, storage.ErrUnavailable, storage.ErrCorrupt}, false},
		{[]error{storage.ErrUnknownSegment, coldread.ErrGone}, false},
		{[]error{storage.ErrUnknownSegment}, false},
	} {
		err := joinReadErrors(slices.Clone(c.sources))
		if errors.Is(err, storage.ErrUnavailable) == c.final || (c.final && errors.Is(err, storage.ErrUnknownSegment)) {
			t.Errorf("%v: got %v, want a final error: %t", c.sources, err, c.final)
		}
	}
}
