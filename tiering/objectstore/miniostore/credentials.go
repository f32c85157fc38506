package miniostore

import (
	"fmt"

	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/malachilog/malachi/internal/secretfile"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// findCredentials returns the credentials that the environment gives or names.
func findCredentials() (*credentials.Credentials, error) {
	keys, err := secretfile.AWSKeys()
	if err != nil {
		return nil, fmt.Errorf("%w: %w", objectstore.ErrInvalid, err)
	}
	if keys.HasFile() {
		return credentials.New(fileProvider{keys}), nil
	}
	creds := credentials.NewChainCredentials([]credentials.Provider{
		&credentials.EnvAWS{}, &credentials.EnvMinio{}, &credentials.FileAWSCredentials{},
	})
	if v, err := creds.GetWithContext(nil); err != nil || v.AccessKeyID == "" {
		return nil, fmt.Errorf("%w: no credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
			objectstore.ErrDenied)
	}
	return creds, nil
}

// fileProvider reads an access key from its files for each request.
type fileProvider struct{ keys secretfile.Pair }

func (fileProvider) IsExpired() bool { return true }

func (p fileProvider) Retrieve() (credentials.Value, error) {
	id, secret, err := p.keys.Read()
	return credentials.Value{AccessKeyID: id, SecretAccessKey: secret, SignerType: credentials.SignatureV4}, err
}

func (p fileProvider) RetrieveWithCredContext(*credentials.CredContext) (credentials.Value, error) {
	return p.Retrieve()
}
