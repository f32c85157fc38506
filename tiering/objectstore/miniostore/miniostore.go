// Package miniostore is the driver for MinIO and compatible stores, built on minio-go. Client
// retries are disabled in favor of package retry. A call makes one request, except that Head sends
// a second to distinguish a missing object from a missing bucket, and puts verify an inconclusive
// response.
//
// Every put and part has its CRC32C in a signed header, so the payload is not hashed again for the
// signature. The package starts no goroutines; the HTTP client keeps connections until Close.
package miniostore

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/cloudconfig"
	"github.com/malachilog/malachi/tiering/objectstore/multipart"
	"github.com/malachilog/malachi/tiering/objectstore/s3code"
)

const crcHeader = "x-amz-checksum-crc32c"

// Config configures a Store.
type Config = cloudconfig.MinIO

// Deps are collaborators; the zero value is fine.
type Deps struct {
	// Credentials; nil takes those of the environment (AWS_ACCESS_KEY_ID…, MINIO_ACCESS_KEY…) or of
	// the shared AWS file.
	Credentials *credentials.Credentials
}

// Store is a bucket.
type Store struct {
	multipart.Uploads
	cfg   Config
	core  minio.Core
	creds *credentials.Credentials
	http  *http.Transport
}

var _ objectstore.Bucket = (*Store)(nil)

// Open creates a client without sending a request, so a wrong bucket or wrong credentials fail on
// first use. Errors: ErrInvalid for a bad configuration, ErrDenied if there are no credentials.
func Open(cfg Config, deps Deps) (*Store, error) {
	if cfg.Region == "" {
		cfg.Region = "us-east-1"
	}
	creds := deps.Credentials
	if creds == nil {
		var err error
		if creds, err = findCredentials(); err != nil {
			return nil, fmt.Errorf("open bucket %s at %s: %w", cfg.Bucket, cfg.Endpoint, err)
		}
	}
	tr := objectstore.NewTransport()
	core, err := minio.NewCore(cfg.Endpoint, &minio.Options{
		Creds:        creds,
		Secure:       !cfg.Plain,
		Transport:    strictTransport{tr},
		Region:       cfg.Region,
		BucketLookup: minio.BucketLookupPath,
		MaxRetries:   1,
	})
	if err != nil {
		return nil, fmt.Errorf("open bucket %s at %s: %w: %w", cfg.Bucket, cfg.Endpoint, objectstore.ErrInvalid, err)
	}
	s := &Store{cfg: cfg, core: *core, creds: creds, http: tr}
	s.Uploads = multipart.Uploads{Client: uploads{s}}
	return s, nil
}

// Close closes idle connections. Running calls continue.
func (s *Store) Close() error {
	s.http.CloseIdleConnections()
	return nil
}

// strictTransport fails a 404 that has no S3 error body, so that minio-go does not mistake a
// proxy's response for a missing object. It also limits buffered responses.
type strictTransport struct{ http.RoundTripper }

func (d strictTransport) RoundTrip(req *http.Request) (*http.Response, error) {
	resp, err := s3code.Send(req, d.RoundTripper.RoundTrip)
	if err != nil {
		return nil, err
	}
	if req.Method != http.MethodGet || req.URL.RawQuery != "" || resp.StatusCode >= 300 { // all but an object's bytes
		s3code.LimitBody(resp)
	}
	if resp.StatusCode != http.StatusNotFound || req.Method == http.MethodHead {
		return resp, nil
	}
	body, err := io.ReadAll(resp.Body)
	if err = errors.Join(err, resp.Body.Close()); err != nil {
		return nil, err
	}
	if !bytes.Contains(body, []byte("<Code>")) {
		return nil, fmt.Errorf("404 without an S3 error code: check that %s is an object store", req.URL.Host)
	}
	resp.Body = io.NopCloser(bytes.NewReader(body))
	return resp, nil
}

// mapError converts a minio-go error to an *objectstore.Error.
func (s *Store) mapError(ctx context.Context, op, key string, err error) error {
	err = s3code.Fail(ctx, op, key, err, parseResponse)
	if s3code.RefusesCredentials(err) {
		s.creds.Expire()
	}
	return err
}

// parseResponse extracts the store's response from err, if there is one.
func parseResponse(err error) (a s3code.Response) {
	if resp, ok := errors.AsType[minio.ErrorResponse](err); ok {
		a = s3code.Response{Status: resp.StatusCode, Code: resp.Code, Message: resp.Message, RequestID: resp.RequestID}
		if strings.Contains(a.Code, " ") { // just the HTTP status text
			a.Code = ""
		}
	}
	return a
}

// parseChecksum parses the checksum headers of a response.
func parseChecksum(crc, mode string) objectstore.Checksum {
	c := objectstore.ParseChecksum(crc)
	if mode == "COMPOSITE" && c.Kind == objectstore.Full {
		c.Kind = objectstore.Composite
	}
	return c
}

func (s *Store) putOptions(opts objectstore.PutOptions, headers map[string]string) minio.PutObjectOptions {
	o := minio.PutObjectOptions{
		ContentType:          "application/octet-stream",
		DisableContentSha256: true,
		UserMetadata:         headers,
		StorageClass:         opts.ChooseClass(s.cfg.StorageClass),
	}
	if opts.IfAbsent {
		o.SetMatchETagExcept("*")
	}
	return o
}
