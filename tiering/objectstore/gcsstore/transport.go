package gcsstore

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"strings"
	"time"

	"cloud.google.com/go/auth"
	"cloud.google.com/go/auth/credentials"
	"cloud.google.com/go/compute/metadata"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
	gcs "google.golang.org/api/storage/v1"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/s3code"
)

const credentialsAdvice = "set GOOGLE_APPLICATION_CREDENTIALS to the path of a valid credentials file, " +
	"or give this machine or pod a service account"

// newHTTPClient returns a client for large bodies. It uses HTTP/1.1, so that transfers do not share
// one connection.
func newHTTPClient(anonymous bool) *http.Client {
	return &http.Client{
		// A redirect would take the access token to another host.
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
		Transport: &transport{anonymous: anonymous, Transport: &http.Transport{
			Proxy:               http.ProxyFromEnvironment,
			DialContext:         (&net.Dialer{Timeout: 30 * time.Second}).DialContext,
			TLSHandshakeTimeout: 10 * time.Second,
			MaxIdleConnsPerHost: 256,
			IdleConnTimeout:     time.Minute,
			ReadBufferSize:      128 << 10,
			WriteBufferSize:     128 << 10,
		}},
	}
}

// transport authorizes requests, and limits the size of buffered responses.
type transport struct {
	*http.Transport
	anonymous bool
	creds     objectstore.Reloader[auth.TokenProvider]
}

// RoundTrip implements http.RoundTripper.
func (t *transport) RoundTrip(req *http.Request) (*http.Response, error) {
	req = req.Clone(req.Context())
	req.Header.Set("Accept-Encoding", "identity")
	if !t.anonymous {
		token, err := t.getToken(req.Context())
		if err != nil {
			if req.Body != nil {
				_ = req.Body.Close()
			}
			return nil, err
		}
		req.Header.Set("Authorization", "Bearer "+token)
	}
	resp, err := t.Transport.RoundTrip(req)
	if err != nil {
		return nil, err
	}
	if resp.StatusCode == http.StatusUnauthorized {
		t.creds.Invalidate()
	}
	if req.URL.Query().Get("alt") != "media" {
		s3code.LimitBody(resp)
	}
	return resp, nil
}

// getToken returns an access token, or an *objectstore.Error.
func (t *transport) getToken(ctx context.Context) (string, error) {
	creds, err := t.creds.Get(func() (auth.TokenProvider, error) { return findCredentials(ctx) })
	if err != nil {
		return "", &objectstore.Error{
			Kind: objectstore.ErrDenied, Err: err, Advice: "there are no credentials: " + credentialsAdvice,
		}
	}
	token, err := creds.Token(ctx)
	if err != nil {
		t.creds.Invalidate() // the key file may have been replaced
		return "", &objectstore.Error{
			Kind: classifyTokenError(err), Err: errors.New(oneLine(err.Error())),
			Advice: "no access token was issued: " + credentialsAdvice,
		}
	}
	return token.Value, nil
}

func findCredentials(ctx context.Context) (auth.TokenProvider, error) {
	opts := &credentials.DetectOptions{
		Scopes: []string{gcs.CloudPlatformScope},
		Logger: slog.New(slog.DiscardHandler), // the library's debug log contains tokens
	}
	path := strings.TrimSpace(os.Getenv("GOOGLE_APPLICATION_CREDENTIALS"))
	if path == "" {
		creds, err := credentials.DetectDefault(opts)
		if err == nil || metadata.OnGCE() {
			return creds, err
		}
		// The library probes only once, and GKE's metadata server can refuse a new pod for a while.
		if server := metadata.NewWithOptions(&metadata.Options{Logger: opts.Logger}); server.OnGCEWithContext(ctx) {
			return auth.NewCachedTokenProvider(metadataTokens{server}, nil), nil
		}
		return nil, err
	}
	data, err := os.ReadFile(path)
	if err != nil { // omit the path, which may be a key that was pasted by mistake
		return nil, fmt.Errorf("read the credentials file: %w", errors.Unwrap(err))
	}
	// The library rejects a byte order mark and UTF-16, which Windows tools write.
	data, _, err = transform.Bytes(unicode.BOMOverride(transform.Nop), data)
	var file struct {
		Type credentials.CredType `json:"type"`
	}
	if err != nil || json.Unmarshal(data, &file) != nil || file.Type == "" {
		return nil, errors.New(`the credentials file is not a JSON object with a "type"`)
	}
	return credentials.NewCredentialsFromJSON(file.Type, data, opts)
}

// metadataTokens gets the tokens of the machine's or the pod's service account.
type metadataTokens struct{ server *metadata.Client }

// Token implements auth.TokenProvider.
func (m metadataTokens) Token(ctx context.Context) (*auth.Token, error) {
	text, err := m.server.GetWithContext(ctx, "instance/service-accounts/default/token")
	if err != nil {
		return nil, err
	}
	var issued struct {
		Value   string `json:"access_token"`
		Seconds int    `json:"expires_in"`
	}
	if json.Unmarshal([]byte(text), &issued) != nil || issued.Value == "" {
		return nil, errors.New("the response of the metadata server has no access token")
	}
	return &auth.Token{Value: issued.Value, Expiry: time.Now().Add(time.Duration(issued.Seconds) * time.Second)}, nil
}

// classifyTokenError returns ErrDenied if the issuer refused, and otherwise ErrUnavailable.
func classifyTokenError(err error) error {
	_, noAccount := errors.AsType[metadata.NotDefinedError](err)
	if noAccount {
		return objectstore.ErrDenied
	}
	e, ok := errors.AsType[*auth.Error](err)
	hasResponse := ok && e.Response != nil
	if hasResponse && e.Response.StatusCode < http.StatusInternalServerError && !e.Temporary() {
		return objectstore.ErrDenied
	}
	return objectstore.ErrUnavailable
}
