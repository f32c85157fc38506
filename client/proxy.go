package client

import (
	"bytes"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"regexp"
	"strings"

	"connectrpc.com/connect/v2"
	"connectrpc.com/connect/v2/connecthttp"

	"github.com/malachilog/malachi/internal/codec"
)

// maxErrorBodyBytes bounds what is read of an error response.
const maxErrorBodyBytes = 1 << 20

var errProxyLimit = errors.New("a proxy refused the request as too large (HTTP status 413): " +
	"raise its limit, such as client_max_body_size in nginx, or send less at once")

// optionalCalls matches the calls of probes and of CheckLevel. The client works without them, so a
// proxy need not route them.
var optionalCalls = regexp.MustCompile(`/(WhoAmI|GetClusterStatus)$`)

// proxyErrors gives the errors of proxies the codes that decide a retry. Connect would report most
// of them as unknown.
type proxyErrors struct{ next connecthttp.HTTPClient }

// Do implements connecthttp.HTTPClient.
func (p proxyErrors) Do(req *http.Request) (*http.Response, error) {
	res, err := p.next.Do(req)
	if err != nil {
		return nil, err
	}
	isTooLarge := res.StatusCode == http.StatusRequestEntityTooLarge
	isOutage := res.StatusCode == http.StatusRequestTimeout || res.StatusCode >= http.StatusInternalServerError
	// A proxy without a backend responds with 404 too, as while its brokers restart.
	isUnrouted := res.StatusCode == http.StatusNotFound && res.Header.Get(codec.ClusterHeader) == "" &&
		!optionalCalls.MatchString(req.URL.Path)
	if !isTooLarge && !isOutage && !isUnrouted {
		return res, nil
	}
	body, _ := io.ReadAll(io.LimitReader(res.Body, maxErrorBodyBytes)) // an incomplete body has no code
	_ = res.Body.Close()
	var fromBroker struct{ Code connect.Code }
	switch {
	case json.Unmarshal(body, &fromBroker) == nil && fromBroker.Code != 0:
		res.Body = io.NopCloser(bytes.NewReader(body))
		return res, nil
	case isTooLarge:
		return nil, connect.NewError(connect.CodeResourceExhausted, errProxyLimit.Error()).WithCause(errProxyLimit)
	}
	return nil, connect.NewError(connect.CodeUnavailable, res.Status)
}

// isTruncated reports whether a response ended within a message, or before the end of its stream. A
// proxy can pass that on as a complete response. Connect has no error type for it.
func isTruncated(e *connect.Error) bool {
	isMalformed := strings.HasPrefix(e.Message(), "unmarshal message:") ||
		strings.HasPrefix(e.Message(), "protocol error:")
	return isMalformed && !isFromServer(e)
}

// foreignPage matches Connect's messages for a response that is not in its protocol: the status
// line of a unary call, that of a stream, or the wrong type.
var foreignPage = regexp.MustCompile(`^([1-5]\d\d( |$)|HTTP status |invalid content-type: )`)

// isForeignPage reports whether an error stands for a page of a proxy, which may have forwarded the
// request. Connect has no error type for it.
func isForeignPage(e *connect.Error) bool {
	return len(e.Details()) == 0 && foreignPage.MatchString(e.Message())
}
