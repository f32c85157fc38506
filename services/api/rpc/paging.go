package rpc

import (
	"encoding/base64"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
)

const (
	defaultPage = 100
	maxPage     = 1000
)

// Page reads a page request; kind keeps tokens of one list from being used in another.
func Page(p *v1.PageRequest, kind string) (size int, after string, err error) {
	size = int(p.GetPageSize())
	switch {
	case size == 0:
		size = defaultPage
	case size < 0 || size > maxPage:
		return 0, "", Fail(v1.Reason_INVALID_ARGUMENT, map[string]string{"limit": "page_size"},
			"page_size %d: want 1 to %d, or 0 for %d", size, maxPage, defaultPage)
	}
	if p.GetPageToken() == "" {
		return size, "", nil
	}
	b, err := base64.RawURLEncoding.DecodeString(p.GetPageToken())
	if err != nil || len(b) < len(kind) || string(b[:len(kind)]) != kind {
		return 0, "", Fail(v1.Reason_INVALID_ARGUMENT, nil, "page_token is not valid for this list")
	}
	return size, string(b[len(kind):]), nil
}

// PageToken returns the token for the page that starts after the given entry.
func PageToken(kind, after string) string {
	return base64.RawURLEncoding.EncodeToString([]byte(kind + after))
}
