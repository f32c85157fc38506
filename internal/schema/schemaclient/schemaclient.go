// Package schemaclient calls Confluent's REST API for schema registries, which the built-in
// registry also speaks. It keeps no state, and leaves credentials, TLS and retries to its Doer.
//
// The CLI and the Terraform provider use the typed methods. A broker that reads from an outside
// registry uses Client.Get with the paths and types of this package, because it must tell a missing
// schema from an outage by its own rules.
package schemaclient

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
)

const (
	contentType      = "application/vnd.schemaregistry.v1+json"
	maxResponseBytes = 64 << 20
)

// Doer sends a request. An *http.Client is one.
type Doer interface {
	Do(*http.Request) (*http.Response, error)
}

// Client is safe for concurrent use. Except for Get, its methods return an *Error if the registry
// refuses a call, and wrap the errors of the Doer.
type Client struct {
	doer Doer
	base string
}

// New returns a client of the registry at a URL. That of a broker ends in /registry.
func New(doer Doer, baseURL string) *Client {
	return &Client{doer, strings.TrimRight(baseURL, "/")}
}

// The values of Error.Code that callers act on.
const (
	SubjectNotFound     = 40401
	VersionNotFound     = 40402
	SchemaNotFound      = 40403
	SubjectDeleted      = 40404 // it is soft-deleted already
	SubjectNotDeleted   = 40405 // a permanent deletion needs a soft one first
	VersionDeleted      = 40406
	VersionNotDeleted   = 40407
	CompatibilityNotSet = 40408
	ModeNotSet          = 40409
	InvalidSchema       = 42201
	NotPermitted        = 42205 // by the mode, or because an ID or a version is taken
	Referenced          = 42206
)

// Error is a refusal. An incompatible schema has the Status 409.
type Error struct {
	// Status is that of HTTP.
	Status int `json:"-"`
	// Code is 0 if the response is not that of a registry.
	Code int `json:"error_code"`
	// Message is untrusted text.
	Message string `json:"message"`
}

// Error returns the message, or the status if there is none.
func (e *Error) Error() string {
	return cmp.Or(e.Message, fmt.Sprintf("HTTP status %d (%s)", e.Status, http.StatusText(e.Status)))
}

// HasCode reports whether err is an *Error with one of the codes.
func HasCode(err error, codes ...int) bool {
	e, ok := errors.AsType[*Error](err)
	return ok && slices.Contains(codes, e.Code)
}

// Response is a response of any status, with the body that was read.
type Response struct {
	StatusCode int
	// Status is the code with the server's text, such as "404 Not Found".
	Status string
	Body   []byte
}

// Get requests a path, and reads at most limit bytes of the body. It is for a caller that has its
// own rules for statuses and sizes, so it returns every response as it is, and wraps no error.
func (c *Client) Get(ctx context.Context, path string, limit int64) (*Response, error) {
	return c.send(ctx, http.MethodGet, path, nil, limit)
}

// send makes one request, with body as JSON unless it is nil. If the response arrives but its body
// cannot be read, it returns both the response and the error.
func (c *Client) send(ctx context.Context, method, path string, body any, limit int64) (*Response, error) {
	var content io.Reader
	if body != nil {
		text, err := json.Marshal(body)
		if err != nil {
			return nil, err
		}
		content = bytes.NewReader(text)
	}
	req, err := http.NewRequestWithContext(ctx, method, c.base+path, content)
	if err != nil {
		return nil, err
	}
	req.Header.Set("Accept", contentType+", application/json")
	if body != nil {
		req.Header.Set("Content-Type", contentType)
	}
	res, err := c.doer.Do(req)
	if err != nil {
		return nil, err
	}
	defer func() { _ = res.Body.Close() }() // it was only read
	text, err := io.ReadAll(io.LimitReader(res.Body, limit))
	return &Response{StatusCode: res.StatusCode, Status: res.Status, Body: text}, err
}

// call sends body as JSON unless it is nil, and returns the decoded response.
func call[T any](ctx context.Context, c *Client, method, path string, body any) (result T, _ error) {
	res, err := c.send(ctx, method, path, body, maxResponseBytes)
	switch {
	case res == nil:
		return result, err
	case err != nil:
		return result, fmt.Errorf("read the response to %s %s: %w", method, path, err)
	case res.StatusCode/100 != 2:
		refusal := &Error{Status: res.StatusCode}
		_ = json.Unmarshal(res.Body, refusal) // a proxy can respond with anything
		return result, refusal
	case res.StatusCode != http.StatusNoContent && json.Unmarshal(res.Body, &result) != nil:
		return result, fmt.Errorf("the response to %s %s is not that of a schema registry: check the URL", method, path)
	}
	return result, nil
}
