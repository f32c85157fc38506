package s3code_test

import (
	"errors"
	"testing"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/s3code"
)

func TestKind(t *testing.T) {
	for _, c := range []struct {
		status int
		code   string
		want   error
	}{
		{404, "NoSuchKey", objectstore.ErrNotFound},
		{0, "NoSuchKey", objectstore.ErrNotFound}, // inside an answer to many deletions
		{404, "", objectstore.ErrUnavailable},     // of what?
		{404, "NotFound", objectstore.ErrUnavailable},
		{404, "SomethingElse", objectstore.ErrUnavailable},
		{404, "NoSuchUpload", objectstore.ErrNoUpload},
		{404, "NoSuchBucket", objectstore.ErrNoBucket},
		{503, "", objectstore.ErrUnavailable}, // something may have been done
		{503, "SlowDown", objectstore.ErrThrottled},
		{200, "SlowDown", objectstore.ErrThrottled},
		{429, "", objectstore.ErrThrottled},
		{412, "", objectstore.ErrExists},
		{416, "", objectstore.ErrRange},
		{403, "", objectstore.ErrDenied},
		{403, "WhoKnows", objectstore.ErrDenied},
		{401, "", objectstore.ErrDenied},
		{400, "ExpiredToken", objectstore.ErrDenied},
		{400, "BadDigest", objectstore.ErrCorrupt},
		{400, "RequestTimeout", objectstore.ErrUnavailable},
		{400, "EntityTooSmall", objectstore.ErrInvalid},
		{400, "", objectstore.ErrUnavailable},
		{409, "OperationAborted", objectstore.ErrUnavailable},
		{501, "", objectstore.ErrInvalid},
		{500, "InternalError", objectstore.ErrUnavailable},
		{200, "InternalError", objectstore.ErrUnavailable},
		{0, "", objectstore.ErrUnavailable},
		{301, "PermanentRedirect", objectstore.ErrUnavailable},
	} {
		if got := s3code.Kind(c.status, c.code); !errors.Is(got, c.want) {
			t.Errorf("%d %q: got %v, want %v", c.status, c.code, got, c.want)
		}
	}
}

func TestNotFoundRequiresErrorCode(t *testing.T) {
	for status := range 600 {
		for _, code := range []string{"", "NotFound", "NoSuchThing", "404 Not Found", "nosuchkey"} {
			if errors.Is(s3code.Kind(status, code), objectstore.ErrNotFound) {
				t.Errorf("%d %q is taken for a missing object", status, code)
			}
		}
	}
}

func TestContentRange(t *testing.T) {
	r := objectstore.Range{Offset: 10, Length: 20}
	for said, want := range map[string]error{
		"bytes 10-29/100":                    nil,
		"":                                   objectstore.ErrInvalid,
		"bytes 10-29/*":                      objectstore.ErrInvalid,
		"bytes */100":                        objectstore.ErrInvalid,
		"bytes 10-29":                        objectstore.ErrInvalid,
		"bytes 0-19/100":                     objectstore.ErrUnavailable,
		"bytes 10-28/100":                    objectstore.ErrUnavailable,
		"bytes 10-19/20":                     objectstore.ErrRange,
		"bytes 10-29/99999999999999999999":   objectstore.ErrInvalid,
		"bytes 10-29/-5":                     objectstore.ErrRange,
		"bytes -9223372036854775808-29/1000": objectstore.ErrInvalid,
	} {
		size, n, err := s3code.ContentRange("o", r, said)
		if !errors.Is(err, want) || (err == nil && (size != 100 || n != 20)) {
			t.Errorf("%q: %d of %d, %v; want %v", said, n, size, err, want)
		}
	}
}
