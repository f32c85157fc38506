// Package gcsstore is the driver for Google Cloud Storage, built on Google's client for the JSON
// API. Its URLs have the form gs://bucket/prefix, with these options:
//
//	storage_class  STANDARD, NEARLINE or COLDLINE; the default is the bucket's
//	endpoint       a regional or private endpoint, or an emulator
//	anonymous      true sends no credentials, for an emulator
//
// It uses Application Default Credentials: the file that GOOGLE_APPLICATION_CREDENTIALS names, then
// gcloud's file, then the metadata server, which provides workload identity on GKE. Whoever
// receives an access token can reuse it, so tokens are sent only to googleapis.com and to loopback.
//
// The driver needs storage.objects.create, get, list and delete on the bucket, which
// roles/storage.objectUser includes. The doctor also needs storage.buckets.get to check lifecycle
// rules, versioning and soft delete.
//
// The store verifies the CRC32C of every upload. A multipart upload is a resumable upload, which
// the store discards after a week if it is abandoned. A call makes one request per object, and
// more only to explain an ambiguous 404. Google's library refreshes tokens in the background.
package gcsstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/url"
	"regexp"
	"strings"

	"google.golang.org/api/option"
	gcs "google.golang.org/api/storage/v1"

	"github.com/malachilog/malachi/tiering/objectstore"
)

// Config configures a Store.
type Config struct {
	Bucket string
	// Endpoint is the scheme and host of the store; "" is https://storage.googleapis.com.
	Endpoint string
	// Anonymous sends no credentials.
	Anonymous bool
	// StorageClass is the default for puts; "" uses the bucket's default.
	StorageClass string
}

var bucketName = regexp.MustCompile(`^[a-z0-9][a-z0-9._-]+[a-z0-9]$`)

// Validate reports all invalid settings as ErrInvalid.
func (c Config) Validate() error {
	var name error
	if !bucketName.MatchString(c.Bucket) || strings.HasSuffix(c.Bucket, ".googleapis.com") {
		name = errors.New("want gs://BUCKET/PREFIX, where BUCKET is a bucket's name, not a server: " +
			"at least 3 lowercase letters, digits or -_. characters")
	}
	if err := errors.Join(name, c.checkEndpoint(), checkClass(c.StorageClass)); err != nil {
		return fmt.Errorf("%w: %w", objectstore.ErrInvalid, err)
	}
	return nil
}

func (c Config) endpoint() string {
	return cmp.Or(strings.TrimSuffix(c.Endpoint, "/"), "https://storage.googleapis.com")
}

func (c Config) checkEndpoint() error {
	u, err := url.Parse(c.endpoint())
	if err != nil || u.Host == "" || (c.endpoint() != "http://"+u.Host && c.endpoint() != "https://"+u.Host) {
		return errors.New("endpoint: want http://host:port or https://host:port, without a path or credentials")
	}
	google := u.Scheme == "https" && strings.HasSuffix(u.Hostname(), ".googleapis.com")
	loopback := u.Hostname() == "localhost" || net.ParseIP(u.Hostname()).IsLoopback()
	if !google && !loopback && !c.Anonymous {
		return errors.New("endpoint: credentials are sent only to https://*.googleapis.com and to loopback: " +
			"add anonymous=true for an emulator")
	}
	return nil
}

func checkClass(class string) error {
	if strings.EqualFold(class, "ARCHIVE") {
		return errors.New("storage class ARCHIVE is not supported, because it bills every object for a year: " +
			"use STANDARD, NEARLINE, COLDLINE or none")
	}
	return nil
}

// Store is a bucket.
type Store struct {
	objectstore.ExpiringUploads
	cfg    Config
	client *http.Client
	api    *gcs.Service
}

var _ objectstore.Bucket = (*Store)(nil)

// Open creates a client. It sends no request, so a wrong bucket or missing credentials fail on
// first use. A bad configuration is ErrInvalid.
func Open(ctx context.Context, cfg Config) (*Store, error) {
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("open gs bucket: %w", err)
	}
	client := newHTTPClient(cfg.Anonymous)
	api, err := gcs.NewService(ctx, option.WithHTTPClient(client), option.WithEndpoint(cfg.endpoint()+"/storage/v1/"),
		option.WithLogger(slog.New(slog.DiscardHandler)))
	if err != nil {
		return nil, fmt.Errorf("open gs bucket: %w: %w", objectstore.ErrInvalid, err)
	}
	return &Store{cfg: cfg, client: client, api: api}, nil
}

// Close closes idle connections.
func (s *Store) Close() error {
	s.client.CloseIdleConnections()
	return nil
}
