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
	"context"
	"fmt"
	"log/slog"
	"net/http"

	"google.golang.org/api/option"
	gcs "google.golang.org/api/storage/v1"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/cloudconfig"
)

// Config configures a Store.
type Config = cloudconfig.GCS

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
	api, err := gcs.NewService(ctx, option.WithHTTPClient(client), option.WithEndpoint(cfg.BaseURL()+"/storage/v1/"),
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
