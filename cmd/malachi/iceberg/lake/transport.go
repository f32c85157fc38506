package lake

// This file adapts the requests and responses of the library's REST client, which has no options
// for these things.

import (
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"strings"

	"github.com/apache/iceberg-go"
)

const (
	// delegationHeader asks a catalog for credentials. One that has none refuses the whole request.
	delegationHeader = "X-Iceberg-Access-Delegation"

	maxConfigBytes = 1 << 20
	maxTableBytes  = 1 << 30
	maxErrorBytes  = 64 << 10
	// maxQuotedBytes limits the part of a page that an error repeats.
	maxQuotedBytes = 300
)

// catalogTransport carries the requests of one client.
type catalogTransport struct {
	next http.RoundTripper
	// config applies to all tables. It is set while the client connects, before its concurrent use.
	config iceberg.Properties
}

type tableConfigKey struct{}

// collectTableConfig makes a load store the table's configuration, which the library keeps private.
func collectTableConfig(ctx context.Context, into iceberg.Properties) context.Context {
	return context.WithValue(ctx, tableConfigKey{}, into)
}

func (t *catalogTransport) RoundTrip(r *http.Request) (*http.Response, error) {
	response, err := t.next.RoundTrip(dropDelegationHeader(r))
	if _, isUntrusted := errors.AsType[*tls.CertificateVerificationError](err); isUntrusted {
		return nil, fmt.Errorf("%w: name its CA in SSL_CERT_FILE", err)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", errCatalogDown, err)
	}
	status := response.StatusCode
	isServerError := status >= http.StatusInternalServerError && status != http.StatusNotImplemented
	isForToken := r.Header.Get("Content-Type") == "application/x-www-form-urlencoded"
	tableConfig, isLoad := r.Context().Value(tableConfigKey{}).(iceberg.Properties)
	switch {
	case isServerError, status == http.StatusTooManyRequests, status == http.StatusRequestTimeout:
		body, _ := takeBody(response, maxQuotedBytes) // the status is enough
		err = fmt.Errorf("%w: %s", errCatalogDown, quoteResponse(response, body))
	case isForToken: // OAuth2 has its own format
	case status >= http.StatusBadRequest:
		err = standardizeError(response)
	case status == http.StatusOK && strings.HasSuffix(r.URL.Path, "/v1/config"):
		err = t.readCatalogConfig(response)
	case status == http.StatusOK && isLoad:
		err = t.readTableConfig(response, tableConfig)
	}
	if err != nil {
		return nil, err
	}
	return response, nil
}

// dropDelegationHeader removes the header, which the client can only leave empty. It has to stay if
// an AWS signature covers it.
func dropDelegationHeader(r *http.Request) *http.Request {
	if strings.Contains(r.Header.Get("Authorization"), strings.ToLower(delegationHeader)) {
		return r
	}
	r = r.Clone(r.Context())
	r.Header.Del(delegationHeader)
	return r
}

// takeBody reads and closes the body of a response.
func takeBody(response *http.Response, limit int64) ([]byte, error) {
	body, err := io.ReadAll(io.LimitReader(response.Body, limit))
	if err = errors.Join(err, response.Body.Close()); err != nil {
		return body, fmt.Errorf("%w: %w", errCatalogDown, err)
	}
	return body, nil
}

func setBody(response *http.Response, body []byte) {
	response.Body, response.ContentLength = io.NopCloser(bytes.NewReader(body)), int64(len(body))
}

func quoteResponse(response *http.Response, body []byte) string {
	text := bytes.TrimSpace(body[:min(len(body), maxQuotedBytes)])
	return strings.TrimSuffix(response.Status+": "+string(text), ": ")
}

// standardizeError gives a refusal a format that the library reads. Of any other page, such as a
// gateway's, it would lose the text and the status.
func standardizeError(response *http.Response) error {
	body, err := takeBody(response, maxErrorBytes)
	if err != nil {
		return err
	}
	var refusal struct {
		Error   struct{ Type, Message string }
		Message string // AWS omits the outer object
	}
	_ = json.Unmarshal(body, &refusal) // any other page is quoted
	body, err = json.Marshal(map[string]string{
		"type":    refusal.Error.Type,
		"message": cmp.Or(refusal.Error.Message, refusal.Message, quoteResponse(response, body)),
	})
	setBody(response, body)
	return err
}

// readCatalogConfig also hides a setting with which a catalog can make the library load only some
// snapshots. A sweep would delete the files of the others (INV-I3).
func (t *catalogTransport) readCatalogConfig(response *http.Response) error {
	body, err := takeBody(response, maxConfigBytes)
	if err != nil {
		return err
	}
	var config struct{ Defaults, Overrides iceberg.Properties }
	_ = json.Unmarshal(body, &config) // the library reports a malformed response
	t.config = iceberg.Properties{}
	maps.Copy(t.config, config.Defaults)
	maps.Copy(t.config, config.Overrides)
	setBody(response, bytes.ReplaceAll(body, []byte(`"snapshot-loading-mode"`), []byte(`"ignored-loading-mode"`)))
	return nil
}

// readTableConfig ignores the table's properties, because any engine can set those.
func (t *catalogTransport) readTableConfig(response *http.Response, into iceberg.Properties) error {
	body, err := takeBody(response, maxTableBytes)
	if err != nil {
		return err
	}
	var loaded struct{ Config iceberg.Properties }
	_ = json.Unmarshal(body, &loaded) // the library reports a malformed response
	maps.Copy(into, t.config)
	maps.Copy(into, loaded.Config)
	setBody(response, body)
	return nil
}
