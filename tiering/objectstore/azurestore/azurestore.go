// Package azurestore is the driver for Azure Blob Storage, built on Microsoft's azblob and
// azidentity. Client retries are disabled in favor of package retry.
//
// Azure has no CRC32C. The driver checks the CRC32C and computes an MD5 in one pass over the
// content, and the store verifies that MD5. The request that creates a blob also stores the CRC32C
// in its metadata. A blob without it, such as a copy from another cloud, has no checksum.
//
// No goroutine outlives a call. The HTTP client keeps connections until Close.
package azurestore

import (
	"cmp"
	"fmt"
	"net/http"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore/policy"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/cloudconfig"
	"github.com/malachilog/malachi/tiering/objectstore/s3code"
)

// Config configures a Store.
type Config = cloudconfig.Azure

// Deps are collaborators; the zero value is fine.
type Deps struct {
	// Identity sends the requests for access tokens; nil uses the library's HTTP client.
	Identity policy.Transporter
}

// Store is a container.
type Store struct {
	objectstore.ExpiringUploads
	cfg    Config
	client *container.Client
	http   *http.Transport
}

var _ objectstore.Bucket = (*Store)(nil)

// Open creates a client. It sends no request, so a wrong container or missing credentials fail on
// first use. A bad configuration is ErrInvalid.
func Open(cfg Config, deps Deps) (*Store, error) {
	cfg.Account = cmp.Or(cfg.Account, readVariable(accountVariable))
	if cfg.Account == "" {
		return nil, fmt.Errorf("%w: no storage account: add account=NAME to the URL, or set %s",
			objectstore.ErrInvalid, accountVariable)
	}
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("%w: %w", objectstore.ErrInvalid, err)
	}
	tr := objectstore.NewTransport()
	client, err := newClient(cfg, deps, policy.ClientOptions{
		Transport: transport{tr},
		// A hidden retry of a conditional put would mistake its own blob for another writer's.
		Retry:           policy.RetryOptions{MaxRetries: -1},
		PerCallPolicies: []policy.Policy{startFromPolicy{}},
	})
	if err != nil {
		return nil, fmt.Errorf("%w: %w", objectstore.ErrInvalid, err)
	}
	return &Store{cfg: cfg, client: client, http: tr}, nil
}

// Close closes idle connections. Running calls continue.
func (s *Store) Close() error {
	s.http.CloseIdleConnections()
	return nil
}

// transport follows no redirects, limits buffered responses, and rejects a success that did not
// come from the store.
type transport struct{ http.RoundTripper }

func (t transport) Do(req *http.Request) (*http.Response, error) {
	resp, err := t.RoundTrip(req)
	if err != nil {
		return nil, err
	}
	if resp.StatusCode < 300 && resp.Header.Get(requestIDHeader) == "" {
		_ = resp.Body.Close()
		return nil, fmt.Errorf("the response has no request ID: check that %s is Azure Blob Storage", req.URL.Host)
	}
	if req.Method != http.MethodGet || req.URL.RawQuery != "" || resp.StatusCode >= 300 { // all but an object's bytes
		s3code.LimitBody(resp)
	}
	return resp, nil
}
