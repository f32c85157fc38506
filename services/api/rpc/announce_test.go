package rpc

import (
	"strings"
	"testing"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

func TestOnlyAShortCursorOfALargePageIsAnnounced(t *testing.T) {
	for _, c := range []struct{ page, cursor, want int }{
		{minAnnouncedPage, maxAnnouncedCursor, maxAnnouncedCursor},
		{minAnnouncedPage, maxAnnouncedCursor + 1, 0},
		{minAnnouncedPage - 1, 1, 0},
	} {
		page := &v1.FetchResponse{
			Cursor: strings.Repeat("c", c.cursor), Batches: []*v1.RawBatch{{Data: make([]byte, c.page)}},
		}
		for _, response := range []any{page, &v1.PollResponse{Page: page}} {
			if got := len(findNextCursor(response)); got != c.want {
				t.Errorf("%T with %+v: announced %d bytes", response, c, got)
			}
		}
	}
}
