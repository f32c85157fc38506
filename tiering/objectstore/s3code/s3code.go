// Package s3code interprets S3 responses for the S3 drivers: error codes, content ranges and
// lifecycle rules.
package s3code

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strconv"
	"strings"

	"github.com/malachilog/malachi/tiering/objectstore"
)

var kinds = map[string]error{
	"NoSuchKey":    objectstore.ErrNotFound,
	"NoSuchUpload": objectstore.ErrNoUpload,
	"NoSuchBucket": objectstore.ErrNoBucket,

	"PreconditionFailed": objectstore.ErrExists, // the only condition that drivers set is If-None-Match: *

	"SlowDown":               objectstore.ErrThrottled,
	"SlowDownRead":           objectstore.ErrThrottled,
	"SlowDownWrite":          objectstore.ErrThrottled,
	"Throttling":             objectstore.ErrThrottled,
	"ThrottlingException":    objectstore.ErrThrottled,
	"ThrottledException":     objectstore.ErrThrottled,
	"TooManyRequests":        objectstore.ErrThrottled,
	"RequestLimitExceeded":   objectstore.ErrThrottled,
	"RequestThrottled":       objectstore.ErrThrottled,
	"BandwidthLimitExceeded": objectstore.ErrThrottled,

	"BadDigest":                   objectstore.ErrCorrupt,
	"InvalidDigest":               objectstore.ErrCorrupt,
	"XAmzContentChecksumMismatch": objectstore.ErrCorrupt,
	"XAmzContentSHA256Mismatch":   objectstore.ErrCorrupt,

	"InvalidRange": objectstore.ErrRange,

	// Transient errors, some with a 4xx status.
	"ConditionalRequestConflict": objectstore.ErrUnavailable,
	"OperationAborted":           objectstore.ErrUnavailable,
	"IncompleteBody":             objectstore.ErrUnavailable,
	"RequestTimeout":             objectstore.ErrUnavailable,
	"InternalError":              objectstore.ErrUnavailable,
	"ServiceUnavailable":         objectstore.ErrUnavailable,

	"AccessDenied":           objectstore.ErrDenied,
	"InvalidAccessKeyId":     objectstore.ErrDenied,
	"SignatureDoesNotMatch":  objectstore.ErrDenied,
	"InvalidToken":           objectstore.ErrDenied,
	objectstore.CodeArchived: objectstore.ErrDenied,
	"XAdminUserNotFound":     objectstore.ErrDenied, // versitygw, with status 404

	// S3 returns these with status 400, other stores with 403.
	objectstore.CodeExpiredToken: objectstore.ErrDenied,
	objectstore.CodeClockSkew:    objectstore.ErrDenied,
}

// Kind maps a response to an objectstore error kind. Status 0 and code "" mean unknown. A 404
// without a known code is inconclusive, because proxies and load balancers return it too.
func Kind(status int, code string) error {
	if kind, ok := kinds[code]; ok {
		return kind
	}
	switch {
	case status == 401, status == 403:
		return objectstore.ErrDenied
	case status == 412:
		return objectstore.ErrExists
	case status == 416:
		return objectstore.ErrRange
	case status == 429:
		return objectstore.ErrThrottled
	case status == 404, status == 408, status == 409, status == 301, status == 307:
		return objectstore.ErrUnavailable
	case status >= 400 && status < 500 && code != "":
		return objectstore.ErrInvalid
	case status == 405, status == 501:
		return objectstore.ErrInvalid
	}
	return objectstore.ErrUnavailable
}

// Code maps the names that stores have for expired credentials and skewed clocks to objectstore's,
// and leaves all others.
func Code(code string) string {
	switch code {
	case "ExpiredTokenException", "TokenRefreshRequired", "ExpiredToken":
		return objectstore.CodeExpiredToken
	case "RequestTimeTooSkewed", "RequestExpired":
		return objectstore.CodeClockSkew
	}
	return code
}

// RefusesCredentials reports whether reading the credentials again may help. That includes a lack
// of permissions, because the SDK uses the machine's role while a credentials file is missing.
func RefusesCredentials(err error) bool {
	e, ok := errors.AsType[*objectstore.Error](err)
	return ok && slices.Contains([]string{
		"AccessDenied",
		objectstore.CodeExpiredToken, "InvalidAccessKeyId", "InvalidToken", "SignatureDoesNotMatch",
		"XAdminUserNotFound",
	}, e.Code)
}

// Response describes the response to a failed request. The zero value means that there was none.
type Response struct {
	Status                   int
	Code, Message, RequestID string
}

// Fail converts a client library's error to an *objectstore.Error, using read to extract the
// response.
func Fail(ctx context.Context, op, key string, err error, read func(error) Response) error {
	if err == nil {
		return nil
	}
	if _, ok := errors.AsType[*objectstore.Error](err); ok {
		return err
	}
	if ctx.Err() != nil {
		return objectstore.Fail(op, key, objectstore.ErrUnavailable, context.Cause(ctx))
	}
	a := read(err)
	code := Code(a.Code)
	if a.Status != 0 || code != "" {
		err = MessageError(code, a.Message)
	}
	return &objectstore.Error{
		Op: op, Key: key, Kind: Kind(a.Status, code), Status: a.Status, Code: code, RequestID: a.RequestID, Err: err,
	}
}

// ExplainHeadError determines why a HEAD failed by repeating it as a one-byte GET. HEAD responses
// have no error body, so a 404 could mean the object, the bucket or a proxy, and a 403 the
// credentials or the clock. Codes that a library infers are ignored.
func ExplainHeadError(key string, err error, get func() (io.Closer, error)) error {
	e, ok := errors.AsType[*objectstore.Error](err)
	if ok && e.Status == 503 { // it may be a SlowDown, and a HEAD has no effect either way
		throttled := *e
		throttled.Kind = objectstore.ErrThrottled
		return &throttled
	}
	if !ok || e.Status < 400 || e.Status >= 500 {
		return err
	}
	body, err := get()
	if err == nil {
		err = &objectstore.Error{
			Op: "head", Key: key, Kind: objectstore.ErrUnavailable, Err: errors.New("HEAD is refused and GET is not"),
			Advice: "allow HEAD requests in the store's policy, and in any proxy before it",
		}
		return errors.Join(err, body.Close())
	}
	if errors.Is(err, objectstore.ErrRange) {
		return objectstore.Fail("head", key, objectstore.ErrUnavailable,
			errors.New("HEAD is refused and GET has an empty object"))
	}
	return err
}

// ResolveDenial returns ErrNotFound instead of the AccessDenied of a GET if a listing lacks the
// key. S3 hides a missing key from a caller who may not list the bucket, and does not document
// whether permission to list a prefix is enough. Its listings are consistent.
func ResolveDenial(ctx context.Context, b objectstore.Bucket, key string, err error) error {
	denial, ok := errors.AsType[*objectstore.Error](err)
	if !ok || denial.Code != "AccessDenied" {
		return err
	}
	page, listErr := b.List(ctx, key, "", 1)
	switch {
	case errors.Is(listErr, objectstore.ErrThrottled), errors.Is(listErr, objectstore.ErrUnavailable):
		return listErr
	case listErr != nil, len(page.Objects) > 0 && page.Objects[0].Key == key:
		return err
	}
	return objectstore.Fail(denial.Op, key, objectstore.ErrNotFound, nil)
}

// MessageError returns the store's message as an error, with advice for archived objects, or nil if
// there is none.
func MessageError(code, message string) error {
	switch {
	case code == objectstore.CodeArchived:
		return fmt.Errorf("the object is archived: restore it (S3: RestoreObject), "+
			"copy it over itself with an instant-retrieval storage class, "+
			"and remove the lifecycle rule or storage class that archived it: %s", message)
	case message == "":
		return nil
	}
	return errors.New(message)
}

// CheckClass refuses, with ErrInvalid, the storage classes of Amazon S3 whose objects have to be
// restored for hours before they can be read.
func CheckClass(op, key, class string) error {
	if isArchive(class) {
		return objectstore.Fail(op, key, objectstore.ErrInvalid,
			fmt.Errorf("storage class %s is an archive and cannot be read directly: use GLACIER_IR, "+
				"STANDARD_IA or none", class))
	}
	return nil
}

// ContentRange parses a Content-Range header ("bytes 0-9/100") for request r, and returns the
// object's size and the body's length. Errors: ErrRange if r does not fit, ErrInvalid if the store
// does not support ranges.
func ContentRange(key string, r objectstore.Range, header string) (size, n int64, err error) {
	span, total, ok := strings.Cut(strings.TrimPrefix(header, "bytes "), "/")
	first, last, dash := strings.Cut(span, "-")
	size, err1 := strconv.ParseInt(total, 10, 64)
	from, err2 := strconv.ParseInt(first, 10, 64)
	to, err3 := strconv.ParseInt(last, 10, 64)
	if !ok || !dash || errors.Join(err1, err2, err3) != nil {
		return 0, 0, objectstore.Fail("get", key, objectstore.ErrInvalid,
			fmt.Errorf("the store does not support range requests: it returned content range %q", header))
	}
	if n, err = r.Within(key, size); err != nil {
		return 0, 0, err
	}
	if from != r.Offset || to-from+1 != n {
		return 0, 0, objectstore.Fail("get", key, objectstore.ErrUnavailable,
			fmt.Errorf("requested %d bytes at %d, but the store returned %q", n, r.Offset, header))
	}
	return size, n, nil
}

// maxResponseBytes limits responses other than objects. A page of 1,000 maximum-length keys is
// about 2 MiB.
const maxResponseBytes = 16 << 20

// LimitBody caps the body of a response that the client buffers.
func LimitBody(resp *http.Response) {
	resp.Body = http.MaxBytesReader(nil, resp.Body, maxResponseBytes)
}
