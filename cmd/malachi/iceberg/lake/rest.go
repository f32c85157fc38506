package lake

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/catalog"
	"github.com/apache/iceberg-go/catalog/rest"
	"github.com/apache/iceberg-go/table"
	"golang.org/x/oauth2"

	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
)

// catalogTimeout limits one call of a catalog, with the requests for its token.
const catalogTimeout = time.Minute

// RESTConfig describes a catalog server.
type RESTConfig struct {
	URL       string
	Namespace string // with dots between its levels
	Options   []rest.Option
	Transport http.RoundTripper
	// Root, if it has a bucket, holds the files of all tables. Otherwise the catalog chooses their
	// locations, and OpenPlace opens those, with the catalog's configuration for the table.
	Root      Place
	OpenPlace func(ctx context.Context, location string, config iceberg.Properties) (Place, error)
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
func (c *restCatalog) call(ctx context.Context, requests func(context.Context, *rest.Catalog) error) error {
	err := c.callOnce(ctx, requests)
	// A catalog can forget a token before it expires, for example in a restart. The refused request
	// has had no effect, and the next client gets a new token.
	if errors.Is(err, rest.ErrUnauthorized) || errors.Is(err, rest.ErrAuthorizationExpired) {
		return c.callOnce(ctx, requests)
	}
	return err
}

func (c *restCatalog) callOnce(ctx context.Context, requests func(context.Context, *rest.Catalog) error) error {
	limited, cancel := context.WithTimeout(ctx, catalogTimeout)
	defer cancel()
	client, err := c.connect(limited)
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
	case errors.Is(err, table.ErrCommitFailed), errors.Is(err, catalog.ErrTableAlreadyExists),
		errors.Is(err, catalog.ErrNamespaceAlreadyExists):
		return fmt.Errorf("%w: %w", ErrCatalogConflict, err)
	case errors.Is(err, catalog.ErrNoSuchTable):
		return ErrNoTable
	case isTokenRefused, errors.Is(err, rest.ErrOAuthError), errors.Is(err, rest.ErrForbidden),
		errors.Is(err, rest.ErrUnauthorized), errors.Is(err, rest.ErrAuthorizationExpired):
		c.client.Store(nil) // with its token
		return fmt.Errorf("%w: %w", ErrCatalogDenied, err)
	case client == nil:
		return fmt.Errorf("get the catalog's configuration: %w: check --catalog and --warehouse", err)
	}
	return fmt.Errorf("catalog: %w", err)
}

// connect returns the client of an earlier call, or a new one.
func (c *restCatalog) connect(ctx context.Context) (*rest.Catalog, error) {
	if client := c.client.Load(); client != nil {
		return client, nil
	}
	options := append([]rest.Option{
		rest.WithCustomTransport(&catalogTransport{next: c.cfg.Transport}),
		rest.WithHeaders(map[string]string{delegationHeader: ""}), // the writer has credentials of its own
	}, c.cfg.Options...)
	client, err := rest.NewCatalog(ctx, "malachi", c.cfg.URL, options...)
	if err != nil {
		return nil, err
	}
	c.client.Store(client)
	return client, nil
}

func (c *restCatalog) loadTable(ctx context.Context, name string) (t *table.Table, _ error) {
	err := c.call(ctx, func(ctx context.Context, client *rest.Catalog) (err error) {
		t, err = client.LoadTable(ctx, c.identify(name))
		return err
	})
	return t, err
}

func (c *restCatalog) load(ctx context.Context, name string, _ hint) (*version, error) {
	config := iceberg.Properties{}
	t, err := c.loadTable(collectTableConfig(ctx, config), name)
	if err != nil {
		return nil, err
	}
	v := &version{Metadata: t.Metadata(), file: t.MetadataLocation()}
	if t.Properties()[ledger.Property] == "" { // it belongs to someone else, which the caller reports
		return v, nil
	}
	v.place, err = c.findPlace(ctx, t.Location(), config)
	return v, err
}

func (c *restCatalog) findPlace(ctx context.Context, location string, config iceberg.Properties) (Place, error) {
	if c.cfg.Root.Bucket == nil {
		return c.cfg.OpenPlace(ctx, normalizeLocation(location), config)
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
		directory := strings.Join(c.identify(nameDirectory(name)), "/")
		options = append(options, catalog.WithLocation(c.cfg.Root.locate(directory)))
	}
	refusal := c.call(ctx, func(ctx context.Context, client *rest.Catalog) error {
		_, err := client.CreateTable(ctx, c.identify(name), d.schema, options...)
		if !errors.Is(err, catalog.ErrNoSuchNamespace) {
			return err
		}
		namespaceErr := client.CreateNamespace(ctx, c.namespace, nil) // only now, because it needs a permission
		if namespaceErr != nil && !errors.Is(namespaceErr, catalog.ErrNamespaceAlreadyExists) {
			return namespaceErr
		}
		_, err = client.CreateTable(ctx, c.identify(name), d.schema, options...)
		if errors.Is(err, catalog.ErrNoSuchNamespace) {
			return cmp.Or(namespaceErr, err) // a conflict did not mean that the namespace exists
		}
		return err
	})
	if !errors.Is(refusal, ErrCatalogConflict) {
		return refusal
	}
	// A conflict can have other reasons than a faster writer, such as a location that is taken.
	_, err := c.loadTable(ctx, name)
	if errors.Is(err, ErrNoTable) {
		return refusal
	}
	return err
}

func (c *restCatalog) commit(ctx context.Context, name string, base *version, ch change) (*version, error) {
	next := &version{place: base.place}
	refusal := c.call(ctx, func(ctx context.Context, client *rest.Catalog) (err error) {
		next.Metadata, next.file, err = client.CommitTable(ctx, c.identify(name), ch.requirements, ch.updates)
		return err
	})
	if !errors.Is(refusal, ErrCatalogConflict) {
		return next, refusal
	}
	// ErrChanged is retried without a message, so it needs the proof of a new version.
	current, err := c.loadTable(ctx, name)
	switch {
	case err != nil:
		return nil, err
	case current.MetadataLocation() != base.file:
		return nil, ErrChanged
	}
	return nil, refusal
}

// tidy leaves the metadata files to the server, which has written them. A property of the table
// tells it to delete the old ones.
func (*restCatalog) tidy(context.Context, *version) error { return nil }
