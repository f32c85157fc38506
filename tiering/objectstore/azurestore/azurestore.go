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
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"strings"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore/policy"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blob"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/container"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/s3code"
)

// Config configures a Store.
type Config struct {
	Container string
	// Account is the storage account; "" uses AZURE_STORAGE_ACCOUNT.
	Account string
	// Endpoint is the account's URL; "" is https://ACCOUNT.blob.core.windows.net.
	Endpoint string
	// StorageClass is the default access tier for puts; "" uses the account's default.
	StorageClass string
}

// Deps are collaborators; the zero value is fine.
type Deps struct {
	// Identity sends the requests for access tokens; nil uses the library's HTTP client.
	Identity policy.Transporter
}

var (
	containerName = regexp.MustCompile(`^[a-z0-9][a-z0-9-]{1,61}[a-z0-9]$`)
	accountName   = regexp.MustCompile(`^[a-z0-9]{3,24}$`)
	// An emulator has the account's name in the path.
	endpointURL = regexp.MustCompile(`^https?://[][\w.:-]+(/[a-z0-9]{3,24})?/?$`)
)

// Validate reports all invalid settings. It quotes none, because they could hold a secret.
func (c Config) Validate() error {
	var faults []string
	if !containerName.MatchString(c.Container) || strings.Contains(c.Container, "--") {
		faults = append(faults, "want az://CONTAINER/PREFIX?account=ACCOUNT, "+
			"where CONTAINER has 3 to 63 lowercase letters, digits or single hyphens")
	}
	if c.Account != "" && !accountName.MatchString(c.Account) {
		faults = append(faults, "account: want a storage account's name, of 3 to 24 lowercase letters or digits")
	}
	if c.Endpoint != "" {
		u, err := url.Parse(c.Endpoint)
		if err != nil || !endpointURL.MatchString(c.Endpoint) || (isAzure(u) && len(u.Path) > 1) {
			faults = append(faults, "endpoint: want https://host, or http://host:port/ACCOUNT for an emulator, "+
				"without a container or credentials")
		}
	}
	if _, err := parseTier(c.StorageClass); err != nil {
		faults = append(faults, err.Error())
	}
	if len(faults) > 0 {
		return errors.New(strings.Join(faults, "; "))
	}
	return nil
}

// parseTier returns the access tier for a storage class, or nil for the account's default.
func parseTier(class string) (*blob.AccessTier, error) {
	for _, tier := range []blob.AccessTier{blob.AccessTierHot, blob.AccessTierCool, blob.AccessTierCold} {
		if strings.EqualFold(class, string(tier)) {
			return &tier, nil
		}
	}
	switch strings.ToLower(class) {
	case "":
		return nil, nil
	case "archive":
		return nil, errors.New("storage class Archive cannot be read directly: use Hot, Cool, Cold or none")
	}
	return nil, errors.New("the storage class is not an Azure access tier: use Hot, Cool, Cold or none")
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
