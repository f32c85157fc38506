package s3code

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
)

// Send sends a request, and discards its connection if the store refuses a conditional put. MinIO
// closes that connection without announcing it, so the next request on it would fail with an
// unknown outcome.
func Send(req *http.Request, send func(*http.Request) (*http.Response, error)) (*http.Response, error) {
	if req.Method != http.MethodPut || req.Header.Get("If-None-Match") == "" {
		return send(req)
	}
	ctx, cancel := context.WithCancel(req.Context())
	defer cancel()
	resp, err := send(req.WithContext(ctx))
	if err != nil {
		return resp, err
	}
	if resp.StatusCode == http.StatusPreconditionFailed {
		// Reading or closing the body would return the connection to the pool, whereas the
		// cancellation closes it. The status is all that the caller needs.
		resp.Body, resp.ContentLength = http.NoBody, 0
		return resp, nil
	}
	LimitBody(resp)
	body, err := io.ReadAll(resp.Body) // before the cancellation
	if err := errors.Join(err, resp.Body.Close()); err != nil {
		return nil, err
	}
	resp.Body = io.NopCloser(bytes.NewReader(body))
	return resp, nil
}
