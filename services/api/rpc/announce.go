package rpc

import (
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/sizes"
)

const (
	// minAnnouncedPage is the size from which the transfer of a page is worth overlapping.
	minAnnouncedPage = 128 << 10
	// maxAnnouncedCursor keeps the response headers below nginx's default limit of 4 KiB.
	maxAnnouncedCursor = 3 << 10
)

// findNextCursor returns the value of codec.NextCursorHeader for a response, or "".
func findNextCursor(response any) string {
	page, _ := response.(*v1.FetchResponse)
	size := 0
	if poll, ok := response.(*v1.PollResponse); ok {
		page = poll.GetPage()
		for _, r := range page.GetRecords() { // the Go SDK's concurrent members read DATA
			size += len(r.GetValue().GetData())
		}
	}
	for _, b := range page.GetBatches() {
		size += len(b.GetData())
	}
	if size == 0 || size < sizes.Get("wire.announce-bytes", minAnnouncedPage) ||
		len(page.GetCursor()) > maxAnnouncedCursor {
		return ""
	}
	return page.GetCursor()
}
