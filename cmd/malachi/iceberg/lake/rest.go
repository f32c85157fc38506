package lake

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"github.com/apache/iceberg-go/catalog"
	"github.com/apache/iceberg-go/catalog/rest"
	"github.com/apache/iceberg-go/table"
	"golang.org/x/oauth2"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
)

const (
	// catalogTimeout limits one call of a catalog, with the requests for its token.
	catalogTimeout = time.Minute
	maxConfigBytes = 1 << 20
)

// RESTConfig describes a catalog server.
type RESTConfig struct {
	URL       string
	Namespace string // with dots between its levels
	Options   []rest.Option
	Transport http.RoundTripper
	// Root, if it has a bucket, holds the files of all tables. Otherwise the catalog chooses their
	// locations, and OpenPlace opens those.
	Root      Place
	OpenPlace func(ctx context.Context, location string) (Place, error)
}

type restCatalog struct {
	cfg       RESTConfig
	namespace table.Identifier
	client    atomic.Pointer[rest.Catalog]
}

// NewRESTCatalog returns a catalog that connects at its first use.
func NewRESTCatalog(cfg RESTConfig) Catalog {
	return &restCatalog{cfg: cfg, namespace: strings.Split(cfg.Namespace, ".")}
}

func (c *restCatalog) identify(name string) table.Identifier {
	return append(append(table.Identifier{}, c.namespace...), name)
}

// call makes some requests, and gives their error a kind.
func (c *restCatalog) call(ctx context.Context, requests func(context.Context, *rest.Catalog) error) (err error) {
	limited, cancel := context.WithTimeout(ctx, catalogTimeout)
	defer cancel()
	client := c.client.Load()
	if client == nil {
		options := append([]rest.Option{rest.WithCustomTransport(outageFinder{c.cfg.Transport})}, c.cfg.Options...)
		if client, err = rest.NewCatalog(limited, "malachi", c.cfg.URL, options...); err == nil {
			c.client.Store(client)
		}
	}
	if err == nil {
		err = requests(limited, client)
	}
	_, isTokenRefused := errors.AsType[*oauth2.RetrieveError](err)
	switch {
	case err == nil, errors.Is(err, errCatalogDown):
		return err
	case strings.Contains(err.Error(), errCatalogDown.Error()): // the library keeps only the text of a token's error
		return fmt.Errorf("%w for a token: %w", errCatalogDown, err)
	case limited.Err() != nil, errors.Is(err, io.ErrUnexpectedEOF):
		return fmt.Errorf("%w: %w", errCatalogDown, err)
	case errors.Is(err, table.ErrCommitFailed):
		return ErrChanged
	case errors.Is(err, catalog.ErrNoSuchTable):
		return ErrNoTable
	case isTokenRefused, errors.Is(err, rest.ErrOAuthError), errors.Is(err, rest.ErrForbidden),
		errors.Is(err, rest.ErrUnauthorized), errors.Is(err, rest.ErrAuthorizationExpired):
		c.client.Store(nil) // the catalog may have forgotten a token that has not expired yet
		return fmt.Errorf("%w: %w", ErrCatalogDenied, err)
	case client == nil:
		return fmt.Errorf("get the catalog's configuration: %w: check --catalog and --warehouse", err)
	}
	return fmt.Errorf("catalog: %w", err)
}

// outageFinder marks the failures that are worth a retry. The library hides their status.
type outageFinder struct{ next http.RoundTripper }

func (o outageFinder) RoundTrip(r *http.Request) (*http.Response, error) {
	response, err := o.next.RoundTrip(r)
	if _, isUntrusted := errors.AsType[*tls.CertificateVerificationError](err); isUntrusted {
		return nil, fmt.Errorf("%w: name its CA in SSL_CERT_FILE", err)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %w", errCatalogDown, err)
	}
	status := response.StatusCode
	isServerError := status >= http.StatusInternalServerError && status != http.StatusNotImplemented
	if status == http.StatusOK && strings.HasSuffix(r.URL.Path, "/v1/config") {
		return response, dropLoadingMode(response)
	}
	if !isServerError && status != http.StatusTooManyRequests && status != http.StatusRequestTimeout {
		return response, nil
	}
	defer func() { _ = response.Body.Close() }()              // the status is enough
	text, _ := io.ReadAll(io.LimitReader(response.Body, 300)) // likewise
	return nil, fmt.Errorf("%w: %s: %s", errCatalogDown, response.Status, bytes.TrimSpace(text))
}

// dropLoadingMode hides a setting with which a catalog can make the library load only some
// snapshots. A sweep would delete the files of the others (INV-I3).
func dropLoadingMode(config *http.Response) error {
	text, err := io.ReadAll(io.LimitReader(config.Body, maxConfigBytes))
	if err = errors.Join(err, config.Body.Close()); err != nil {
		return fmt.Errorf("%w: %w", errCatalogDown, err)
	}
	text = bytes.ReplaceAll(text, []byte(`"snapshot-loading-mode"`), []byte(`"ignored-loading-mode"`))
	config.Body, config.ContentLength = io.NopCloser(bytes.NewReader(text)), int64(len(text))
	return nil
}

func (c *restCatalog) load(ctx context.Context, name string, _ hint) (*version, error) {
	var t *table.Table
	if err := c.call(ctx, func(ctx context.Context, client *rest.Catalog) (err error) {
		t, err = client.LoadTable(ctx, c.identify(name))
		return err
	}); err != nil {
		return nil, err
	}
	v := &version{Metadata: t.Metadata(), file: t.MetadataLocation()}
	if t.Properties()[ledger.Property] == "" { // it belongs to someone else, which the caller reports
		return v, nil
	}
	var err error
	v.place, err = c.findPlace(ctx, t.Location())
	return v, err
}

func (c *restCatalog) findPlace(ctx context.Context, location string) (Place, error) {
	if c.cfg.Root.Bucket == nil {
		return c.cfg.OpenPlace(ctx, normalizeLocation(location))
	}
	directory, isInside := c.cfg.Root.findKey(location)
	if !isInside {
		return Place{}, fmt.Errorf("the table is at %s, which is not below %s: pass its bucket in --to: %w",
			location, c.cfg.Root.Location, ledger.ErrUnfit)
	}
	return c.cfg.Root.enter(directory)
}

func (c *restCatalog) create(ctx context.Context, name string, d definition) error {
	options := []catalog.CreateTableOpt{catalog.WithPartitionSpec(d.spec), catalog.WithProperties(d.properties)}
	if c.cfg.Root.Bucket != nil {
		options = append(options, catalog.WithLocation(c.cfg.Root.locate(strings.Join(c.identify(name), "/"))))
	}
	return c.call(ctx, func(ctx context.Context, client *rest.Catalog) error {
		_, err := client.CreateTable(ctx, c.identify(name), d.schema, options...)
		if errors.Is(err, catalog.ErrNoSuchNamespace) { // only now, because it needs a permission of its own
			err = client.CreateNamespace(ctx, c.namespace, nil)
			if err == nil || errors.Is(err, catalog.ErrNamespaceAlreadyExists) {
				_, err = client.CreateTable(ctx, c.identify(name), d.schema, options...)
			}
		}
		if errors.Is(err, catalog.ErrTableAlreadyExists) {
			return nil
		}
		return err
	})
}

func (c *restCatalog) commit(ctx context.Context, name string, base *version, ch change) (*version, error) {
	next := &version{place: base.place}
	return next, c.call(ctx, func(ctx context.Context, client *rest.Catalog) (err error) {
		next.Metadata, next.file, err = client.CommitTable(ctx, c.identify(name), ch.requirements, ch.updates)
		return err
	})
}

// tidy leaves the metadata files to the server, which has written them. A property of the table
// tells it to delete the old ones.
func (*restCatalog) tidy(context.Context, *version) error { return nil }
