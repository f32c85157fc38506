// Package s3store is the driver for Amazon S3 and compatible stores, built on aws-sdk-go-v2. SDK
// retries are disabled in favor of package retry. A call makes one request, except that Head sends
// a second to distinguish a missing object from a missing bucket, and puts verify an inconclusive
// response.
//
// Bodies stream from the caller's io.ReaderAt, with their CRC32C in a signed header, so the payload
// is not hashed again for the signature. No goroutines outlive a call; the HTTP client closes
// idle connections after a minute.
package s3store

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	awshttp "github.com/aws/aws-sdk-go-v2/aws/transport/http"
	"github.com/aws/aws-sdk-go-v2/config"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"
	"github.com/aws/smithy-go"
	"github.com/aws/smithy-go/middleware"

	"github.com/malachilog/malachi/internal/secretfile"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/cloudconfig"
	"github.com/malachilog/malachi/tiering/objectstore/multipart"
	"github.com/malachilog/malachi/tiering/objectstore/s3code"
)

// Config configures a Store.
type Config = cloudconfig.S3

// Deps are collaborators; the zero value is fine.
type Deps struct {
	// Credentials; nil is the files of secretfile.AWSKeys, or else the SDK's chain: environment,
	// shared files, web identity, container, instance.
	Credentials aws.CredentialsProvider
}

// Store is a bucket.
type Store struct {
	multipart.Uploads
	cfg      Config
	client   *s3.Client
	creds    *reloadingProvider
	unsigned []func(*s3.Options)
}

var _ objectstore.Bucket = (*Store)(nil)

// Open creates a client from cfg, the environment and shared files. It sends no request, so a wrong
// bucket or wrong credentials fail on first use. A bad configuration is ErrInvalid.
func Open(ctx context.Context, cfg Config, deps Deps) (*Store, error) {
	if err := cfg.Validate(); err != nil {
		return nil, fmt.Errorf("open s3 bucket: %w", err)
	}
	if cfg.Checksums == "" {
		cfg.Checksums = cloudconfig.CRC32C
	}
	opts := []func(*config.LoadOptions) error{
		config.WithHTTPClient(newHTTPClient()), config.WithRetryer(func() aws.Retryer { return aws.NopRetryer{} }),
	}
	if cfg.Region != "" {
		opts = append(opts, config.WithRegion(cfg.Region))
	}
	if deps.Credentials == nil {
		keys, err := secretfile.AWSKeys()
		if err != nil {
			return nil, fmt.Errorf("open s3 bucket: %w: %w", objectstore.ErrInvalid, err)
		}
		if keys.HasFile() {
			deps.Credentials = fileProvider{keys}
		}
	}
	if deps.Credentials != nil {
		opts = append(opts, config.WithCredentialsProvider(deps.Credentials))
	}
	ac, err := config.LoadDefaultConfig(ctx, opts...)
	if err != nil {
		return nil, fmt.Errorf("open s3 bucket: %w: %w", objectstore.ErrInvalid, err)
	}
	if ac.Region == "" && cfg.Endpoint != "" {
		ac.Region = "us-east-1"
	}
	if ac.Region == "" {
		return nil, fmt.Errorf("open s3 bucket %s: %w: no region: name one, or set AWS_REGION",
			cfg.Bucket, objectstore.ErrInvalid)
	}
	s := &Store{cfg: cfg, creds: newReloadingProvider(ac.Credentials, opts)}
	s.client = s3.NewFromConfig(ac, func(o *s3.Options) {
		o.UsePathStyle = cfg.PathStyle
		o.HTTPClient = limitingClient{o.HTTPClient}
		o.APIOptions = append(o.APIOptions, unsignAcceptEncoding)
		o.Credentials = s.creds
		o.HTTPSignerV4 = uncachedSigner{}
		if cfg.Endpoint != "" {
			o.BaseEndpoint = aws.String(cfg.Endpoint)
		}
		// Checksums are set explicitly, because some stores reject the SDK's defaults.
		o.RequestChecksumCalculation = aws.RequestChecksumCalculationWhenRequired
		o.ResponseChecksumValidation = aws.ResponseChecksumValidationWhenRequired
		o.DisableLogOutputChecksumValidationSkipped = true
	})
	s.Uploads = multipart.Uploads{Client: uploads{s}}
	if cfg.Checksums == cloudconfig.CRC32C {
		// The signed header vouches for the payload, so the signature need not hash it.
		s.unsigned = []func(*s3.Options){unsignedPayload}
	}
	return s, nil
}

// newHTTPClient is an HTTP client for few hosts and large bodies. Connecting has deadlines of its
// own; the rest is the caller's context.
func newHTTPClient() *awshttp.BuildableClient {
	return awshttp.NewBuildableClient().WithTransportOptions(func(tr *http.Transport) {
		tr.MaxIdleConns, tr.MaxIdleConnsPerHost = 256, 256
		tr.IdleConnTimeout = 60 * time.Second
		tr.TLSHandshakeTimeout = 10 * time.Second
		tr.DisableCompression = true // objects must not be transformed
		tr.ReadBufferSize, tr.WriteBufferSize = 128<<10, 128<<10
	})
}

// unsignAcceptEncoding keeps Accept-Encoding out of the signature, because proxies and Google Cloud
// Storage rewrite it. limitingClient sets it after signing.
func unsignAcceptEncoding(stack *middleware.Stack) error {
	_, _ = stack.Finalize.Remove("DisableAcceptEncodingGzip") // fails only if it is absent
	return nil
}

// limitingClient limits the size of buffered responses, and asks for uncompressed ones.
type limitingClient struct{ s3.HTTPClient }

func (b limitingClient) Do(req *http.Request) (*http.Response, error) {
	req.Header.Set("Accept-Encoding", "identity")
	resp, err := s3code.Send(req, b.HTTPClient.Do)
	if (err == nil && req.URL.Query().Get("x-id") != "GetObject") || (err == nil && resp.StatusCode >= 300) {
		s3code.LimitBody(resp)
	}
	return resp, err
}

// mapError converts an SDK error to an *objectstore.Error.
func (s *Store) mapError(ctx context.Context, op, key string, err error) error {
	err = s3code.Fail(ctx, op, key, err, parseResponse)
	if s3code.RefusesCredentials(err) {
		s.creds.source.Invalidate()
	}
	return err
}

// parseResponse extracts the store's response from err, if there is one.
func parseResponse(err error) (a s3code.Response) {
	if _, ok := errors.AsType[credentialsError](err); ok {
		return a
	}
	if re, ok := errors.AsType[*awshttp.ResponseError](err); ok {
		a.Status, a.RequestID = re.HTTPStatusCode(), re.ServiceRequestID()
	}
	if ae, ok := errors.AsType[smithy.APIError](err); ok && ae.ErrorCode() != "UnknownError" {
		a.Code, a.Message = ae.ErrorCode(), ae.ErrorMessage()
	}
	return a
}

// parseChecksum parses the checksum headers of a response.
func parseChecksum(crc *string, kind types.ChecksumType) objectstore.Checksum {
	c := objectstore.ParseChecksum(aws.ToString(crc))
	if kind == types.ChecksumTypeComposite && c.Kind == objectstore.Full {
		c.Kind = objectstore.Composite
	}
	return c
}
