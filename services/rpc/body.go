package rpc

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"

	"github.com/klauspost/compress/gzip"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
)

// inflateStepBytes is how much is decompressed before it is charged to the body budget.
const inflateStepBytes = 1 << 20

// ReadBody returns the body of a Route's request, within storage.LimitBody and the body budget. It
// decompresses gzip, also without Content-Encoding. It fails if the caller has lost its rights
// meanwhile. The bytes are valid until release is called.
func ReadBody(r *http.Request) (body []byte, release func(), err error) {
	encoding := strings.ToLower(r.Header.Get("Content-Encoding"))
	if encoding != "" && encoding != "identity" && encoding != "gzip" && encoding != "x-gzip" {
		return nil, nil, Fail(v1.Reason_INVALID_ARGUMENT, nil, "Content-Encoding %.40q: want gzip or none", encoding)
	}
	limit := storage.LimitBody
	if r.ContentLength > int64(limit.Max) && r.Header.Get("Expect") != "" { // the client has not sent it yet
		return nil, nil, tooLarge(limit)
	}
	held, ok := r.Context().Value(bodyReservationKey{}).(*bodyReservation)
	if !ok {
		return nil, nil, errors.New("read a body outside a route")
	}
	held.limit = int64(limit.Max)
	pooled := scratches.Get().(*[]byte)
	buf := bytes.NewBuffer((*pooled)[:0])
	_, err = buf.ReadFrom(io.LimitReader(r.Body, int64(limit.Max)+1))
	if body = buf.Bytes(); cap(body) <= maxScratch {
		*pooled = body
	}
	release = func() { scratches.Put(pooled) }
	switch {
	case errors.Is(err, errBodyBudget):
	case err != nil:
		err = fmt.Errorf("the request body did not arrive completely: %w", storage.ErrUnavailable)
	case len(body) > limit.Max:
		_ = r.Body.Close() // discards the rest, so that the client can read the response
		err = tooLarge(limit)
	case strings.HasSuffix(encoding, "gzip") && len(body) > 0, bytes.HasPrefix(body, []byte("\x1f\x8b\x08")):
		body, err = inflateBody(r.Context(), body)
	}
	if err == nil {
		err = r.Context().Value(authorizeKey{}).(func() error)()
	}
	if err != nil {
		release()
		return nil, nil, err
	}
	return body, release, nil
}

// ReserveDecoded charges n bytes that were decoded from the request to the body budget, until the
// call ends. They do not count against rate limits.
func ReserveDecoded(ctx context.Context, n int) error {
	held, ok := ctx.Value(bodyReservationKey{}).(*bodyReservation)
	if !ok {
		return nil
	}
	if !held.budget.tryAcquire(held.peer, int64(n)) {
		return errBodyBudget
	}
	held.decoded.Add(int64(n))
	return nil
}

func inflateBody(ctx context.Context, compressed []byte) ([]byte, error) {
	var out bytes.Buffer
	from, err := gzip.NewReader(bytes.NewReader(compressed))
	for err == nil {
		_, err = io.CopyN(&out, from, inflateStepBytes)
		if out.Len() > storage.LimitBody.Max {
			return nil, tooLarge(storage.LimitBody)
		}
		if err := chargeDecompressed(ctx, out.Len()); err != nil {
			return nil, err
		}
	}
	if err != io.EOF {
		return nil, Fail(v1.Reason_INVALID_ARGUMENT, nil, "the body is not valid gzip: %v", err)
	}
	return out.Bytes(), nil
}
