package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"

	"github.com/apache/iceberg-go"
	"github.com/apache/iceberg-go/catalog/rest"
	"github.com/spf13/cobra"

	"github.com/malachilog/malachi/client"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/lake"
	"github.com/malachilog/malachi/cmd/malachi/iceberg/ledger"
	"github.com/malachilog/malachi/cmd/malachi/internal/exit"
	"github.com/malachilog/malachi/cmd/malachi/internal/flags"
	"github.com/malachilog/malachi/cmd/malachi/internal/session"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/doctor"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
	"github.com/malachilog/malachi/tiering/objectstore/drivers"
)

// These variables hold the secrets of a catalog.
const (
	credentialVariable = "MALACHI_CATALOG_CREDENTIAL"
	tokenVariable      = "MALACHI_CATALOG_TOKEN"
)

// destination has the flags that say where the tables are.
type destination struct {
	to, catalog, warehouse, namespace string
	oauthURL, oauthScope, sigV4       string
	// mustExist keeps a mistyped directory from being created.
	mustExist bool
	// allowsPlaintext is set by validate.
	allowsPlaintext bool

	mu      sync.Mutex
	buckets map[string]*bucketurl.Bucket // by URL
}

func (d *destination) addFlags(cmd *cobra.Command) {
	fl := cmd.Flags()
	fl.Var(flags.Path(&d.to, ""), "to", "`DESTINATION` of the tables: a directory, or a bucket URL such as "+
		"s3://bucket/prefix; with --catalog, the default is the catalog's choice")
	fl.StringVar(&d.catalog, "catalog", "", "`URL` of an Iceberg REST catalog; $"+credentialVariable+
		" has its OAuth2 CLIENT_ID:SECRET, or $"+tokenVariable+" a token")
	fl.StringVar(&d.warehouse, "warehouse", "", "`NAME` of the catalog's warehouse")
	fl.StringVar(&d.namespace, "namespace", "malachi", "`NAME` of the tables' namespace in the catalog")
	fl.StringVar(&d.oauthURL, "oauth-url", "", "`URL` of the token endpoint (default: the catalog's own)")
	fl.StringVar(&d.oauthScope, "oauth-scope", "catalog", "`SCOPE` of the catalog's tokens")
	fl.StringVar(&d.sigV4, "sigv4", "", "sign the catalog's requests for this AWS `SERVICE`, such as glue or s3tables")
}

func (d *destination) validate(cmd *cobra.Command) error {
	if d.catalog == "" {
		for _, name := range []string{"warehouse", "namespace", "oauth-url", "oauth-scope", "sigv4"} {
			if cmd.Flags().Changed(name) {
				return exit.Usage("--%s needs --catalog", name)
			}
		}
		if d.to == "" {
			return exit.Usage("%s: pass a directory or a bucket URL in --to, or a --catalog", cmd.CommandPath())
		}
		return nil
	}
	if slices.Contains(strings.Split(d.namespace, "."), "") {
		return exit.Usage("--namespace: want a name, or several with dots between them")
	}
	allowed, _ := session.FlagOrEnv(cmd, "allow-plaintext", "MALACHI_ALLOW_PLAINTEXT")
	d.allowsPlaintext = allowed == "true" || allowed == "1"
	needsTLS := os.Getenv(credentialVariable)+os.Getenv(tokenVariable) != "" && !d.allowsPlaintext
	return cmp.Or(checkURL("--catalog", d.catalog, needsTLS),
		checkURL("--oauth-url", cmp.Or(d.oauthURL, d.catalog), needsTLS))
}

// checkURL does not quote the URL, which can hold a secret.
func checkURL(flag, raw string, needsTLS bool) error {
	u, err := url.Parse(raw)
	if err != nil || u.Host == "" || (u.Scheme != "http" && u.Scheme != "https") {
		return exit.Usage("%s: want a URL such as https://catalog.example.com", flag)
	}
	if u.User != nil {
		return exit.Usage("%s: the URL has credentials, and would be logged: set %s instead", flag, credentialVariable)
	}
	if needsTLS && isExposed(raw) {
		return exit.Usage(
			"%s: the catalog's secret would be sent without TLS: use https://, or --allow-plaintext",
			flag,
		)
	}
	return nil
}

// isExposed reports whether requests to a URL leave this machine without TLS.
func isExposed(raw string) bool {
	u, err := url.Parse(raw)
	if err != nil || u.Scheme != "http" {
		return false
	}
	ip, _ := netip.ParseAddr(u.Hostname()) // a name gives an address that is not loopback
	return !ip.IsLoopback() && u.Hostname() != "localhost"
}

// open does not wait for the bucket or the catalog. The caller must call close.
func (d *destination) open(ctx context.Context) (_ lake.Catalog, err error) {
	var root lake.Place
	if d.to != "" {
		if root, err = d.openPlace(ctx, bucketurl.OrDirectory(d.to)); err != nil {
			return nil, explain("", err)
		}
	}
	if d.catalog == "" {
		return lake.NewBucketCatalog(root), nil
	}
	options := []rest.Option{
		rest.WithWarehouseLocation(d.warehouse), rest.WithScope(d.oauthScope),
		rest.WithCredential(strings.TrimSpace(os.Getenv(credentialVariable))),
		rest.WithOAuthToken(strings.TrimSpace(os.Getenv(tokenVariable))),
	}
	if u, err := url.Parse(d.oauthURL); err == nil && d.oauthURL != "" {
		options = append(options, rest.WithAuthURI(u))
	}
	if d.sigV4 != "" {
		options = append(options, rest.WithSigV4RegionSvc(findRegion(d.catalog), d.sigV4))
	}
	return lake.NewRESTCatalog(lake.RESTConfig{
		URL: d.catalog, Namespace: d.namespace, Options: options, Transport: http.DefaultTransport, Root: root,
		OpenPlace: d.openLocation,
	}), nil
}

// findRegion returns the region in the URL of an AWS service, or "" for the one that is configured.
func findRegion(raw string) string {
	if u, err := url.Parse(raw); err == nil {
		if labels := strings.Split(u.Hostname(), "."); len(labels) >= 4 && labels[2] == "amazonaws" {
			return labels[1]
		}
	}
	return ""
}

// openLocation opens a place that a catalog has chosen. The tables of a bucket share its
// connections.
func (d *destination) openLocation(
	ctx context.Context, location string, config iceberg.Properties,
) (lake.Place, error) {
	scheme, rest, _ := strings.Cut(location, "://")
	if scheme != "s3" && scheme != "gs" {
		return lake.Place{}, fmt.Errorf(
			"the catalog has put the table at %s: pass that bucket or directory in --to: %w",
			location,
			ledger.ErrUnfit,
		)
	}
	bucket, prefix, _ := strings.Cut(rest, "/")
	address := url.URL{Scheme: scheme, Host: bucket}
	if scheme == "s3" {
		options, err := d.chooseS3Options(config)
		if err != nil {
			return lake.Place{}, err
		}
		address.RawQuery = options.Encode()
	}
	p, err := d.openPlace(ctx, address.String())
	if err == nil && prefix != "" {
		p.Bucket, err = objectstore.WithPrefix(p.Bucket, prefix)
	}
	if errors.Is(err, objectstore.ErrInvalid) {
		return p, fmt.Errorf("the catalog's location or settings for the table cannot be used: %w: "+
			"correct them, or pass a bucket URL in --to", err)
	}
	p.Location = location
	return p, err
}

// chooseS3Options turns a catalog's configuration for a table into the options of a bucket URL. The
// endpoint gets the writer's own credentials, so the user's choice comes first, and a catalog
// cannot take TLS away.
func (d *destination) chooseS3Options(config iceberg.Properties) (url.Values, error) {
	options := url.Values{}
	isChosen := os.Getenv("AWS_ENDPOINT_URL")+os.Getenv("AWS_ENDPOINT_URL_S3") != ""
	if endpoint := config["s3.endpoint"]; endpoint != "" && !isChosen {
		if isExposed(endpoint) && !isExposed(d.catalog) && !d.allowsPlaintext {
			return nil, exit.Usage("the catalog's s3.endpoint has no TLS, and would get the AWS credentials: " +
				"set AWS_ENDPOINT_URL, or pass a bucket URL in --to, or --allow-plaintext")
		}
		options.Set("endpoint", endpoint)
	}
	if region := cmp.Or(config["s3.region"], config["client.region"]); region != "" {
		options.Set("region", region)
	}
	if strings.EqualFold(config["s3.path-style-access"], "true") {
		options.Set("path_style", "true")
	}
	return options, nil
}

func (d *destination) openPlace(ctx context.Context, raw string) (p lake.Place, _ error) {
	target, err := bucketurl.Parse(raw)
	if err == nil {
		p.Location, err = nameLocation(target)
	}
	if err != nil {
		return p, err
	}
	d.mu.Lock()
	bucket := d.buckets[raw]
	d.mu.Unlock()
	if bucket == nil {
		open := drivers.NewOpener().Open
		if d.mustExist {
			open = drivers.NewOpener().OpenExisting
		}
		if bucket, err = open(context.WithoutCancel(ctx), raw); err != nil {
			return p, err
		}
		bucket = d.keep(raw, bucket)
	}
	p.Bucket = bucket
	return p, nil
}

// keep returns the bucket that was opened first for a URL.
func (d *destination) keep(raw string, opened *bucketurl.Bucket) *bucketurl.Bucket {
	d.mu.Lock()
	defer d.mu.Unlock()
	if first := d.buckets[raw]; first != nil {
		_ = opened.Close() // it was never used
		return first
	}
	if d.buckets == nil {
		d.buckets = map[string]*bucketurl.Bucket{}
	}
	d.buckets[raw] = opened
	return opened
}

func (d *destination) close() {
	for _, b := range d.buckets {
		_ = b.Close() // every put is already durable
	}
}

// nameLocation returns a bucket's name as query engines spell it.
func nameLocation(t bucketurl.Target) (string, error) {
	var location string
	switch {
	case t.Dir != nil:
		return filepath.Abs(t.Dir.Path)
	case t.S3 != nil:
		location = "s3://" + t.S3.Bucket
	case t.Minio != nil:
		location = "s3://" + t.Minio.Bucket
	case t.GCS != nil:
		location = "gs://" + t.GCS.Bucket
	default:
		location = "abfss://" + t.Azure.Container + "@" + t.Azure.Account + ".dfs.core.windows.net"
	}
	return strings.TrimSuffix(location+"/"+t.Prefix, "/"), nil
}

// explain adds advice and an exit code to an error. It returns nil for nil.
func explain(server string, err error) error {
	_, isOfBucket := errors.AsType[*objectstore.Error](err)
	call, _ := errors.AsType[*client.Error](err)
	switch {
	case errors.Is(err, lake.ErrNoTable):
		return fmt.Errorf("%w: check the topic's name and the destination: %w", err, exit.ErrNothingHere)
	case errors.Is(err, lake.ErrCatalogConflict):
		return fmt.Errorf("%w: no one else has created or changed the table, so resolve that in the catalog: %w",
			err, storage.ErrConflict)
	case errors.Is(err, lake.ErrCatalogDenied):
		return fmt.Errorf("%w: check %s, %s or the AWS credentials, and their permissions in the catalog: %w",
			err, credentialVariable, tokenVariable, exit.ErrDenied)
	case errors.Is(err, ledger.ErrUnfit):
		return err
	case errors.Is(err, objectstore.ErrDenied):
		return fmt.Errorf("the bucket: %s: the tables need permissions to get, put, list and delete: %w",
			doctor.Explain(err), exit.ErrDenied)
	case errors.Is(err, objectstore.ErrNoBucket):
		return fmt.Errorf("the bucket: %s: %w", doctor.Explain(err), exit.ErrNothingHere)
	case isOfBucket && lake.IsOutage(err):
		return errors.New("the bucket: " + doctor.Explain(err))
	case call != nil && (call.Reason == v1.Reason_INVALID_CURSOR || call.Reason == v1.Reason_BEYOND_END):
		return fmt.Errorf("the table has the records of another cluster, or of an earlier topic with this name (%s): "+
			"check --server, or drop the table to rebuild it: %w", call.Reason, ledger.ErrUnfit)
	}
	return exit.Explain(server, err)
}
