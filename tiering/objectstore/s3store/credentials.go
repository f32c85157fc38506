package s3store

import (
	"context"
	"net/http"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	"github.com/aws/aws-sdk-go-v2/config"

	"github.com/malachilog/malachi/internal/secretfile"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// reloadingProvider loads the SDK's configuration again after a failure, because the SDK turns a
// credentials file into constants.
type reloadingProvider struct {
	source objectstore.Reloader[aws.CredentialsProvider]
	opts   []func(*config.LoadOptions) error
}

func newReloadingProvider(first aws.CredentialsProvider, opts []func(*config.LoadOptions) error) *reloadingProvider {
	p := &reloadingProvider{opts: opts}
	_, _ = p.source.Get(func() (aws.CredentialsProvider, error) { return first, nil })
	return p
}

// credentialsError keeps a provider's error from being mistaken for a response of the store.
type credentialsError struct{ error }

func (e credentialsError) Unwrap() error { return e.error }

// Retrieve implements aws.CredentialsProvider.
func (p *reloadingProvider) Retrieve(ctx context.Context) (c aws.Credentials, _ error) {
	provider, err := p.source.Get(func() (aws.CredentialsProvider, error) {
		loaded, err := config.LoadDefaultConfig(ctx, p.opts...)
		if cache, ok := loaded.Credentials.(*aws.CredentialsCache); ok {
			cache.Invalidate() // Deps.Credentials is the same provider as before
		}
		return loaded.Credentials, err
	})
	if err == nil {
		c, err = provider.Retrieve(ctx)
	}
	if err == nil {
		return c, nil
	}
	if ctx.Err() == nil {
		p.source.Invalidate()
	}
	return c, credentialsError{err}
}

// fileProvider reads an access key from its files for each request.
type fileProvider struct{ keys secretfile.Pair }

// Retrieve implements aws.CredentialsProvider. The result has expired, so that no cache keeps it.
func (p fileProvider) Retrieve(context.Context) (aws.Credentials, error) {
	id, secret, err := p.keys.Read()
	return aws.Credentials{AccessKeyID: id, SecretAccessKey: secret, CanExpire: true}, err
}

// uncachedSigner derives the signing key for each request. The SDK's signer keeps that key for a
// day by the access key's ID, so it would ignore a new secret under the same ID.
type uncachedSigner struct{}

func (uncachedSigner) SignHTTP(
	ctx context.Context, c aws.Credentials, r *http.Request, payloadHash, service, region string, at time.Time,
	opts ...func(*v4.SignerOptions),
) error {
	signer := v4.NewSigner(func(o *v4.SignerOptions) { o.DisableURIPathEscaping = true }) // as S3 requires
	return signer.SignHTTP(ctx, c, r, payloadHash, service, region, at, opts...)
}
