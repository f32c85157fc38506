package azurestore

import (
	"context"
	"crypto/md5"
	"errors"
	"strings"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore/streaming"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blob"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blockblob"

	"github.com/malachilog/malachi/tiering/objectstore"
)

var _ objectstore.Prober = (*Store)(nil)

var errAccountSetting = errors.New("access to a container does not include the account's settings")

// Rules implements objectstore.Prober. It always fails, because only Azure Resource Manager has the
// rules.
func (*Store) Rules(context.Context, string) (objectstore.Rules, error) {
	return objectstore.Rules{}, &objectstore.Error{
		Op: "lifecycle", Kind: objectstore.ErrInvalid, Err: errAccountSetting,
		Advice: "run `az storage account management-policy show`",
	}
}

// Versioned implements objectstore.Prober. Like Rules, it always fails.
func (*Store) Versioned(context.Context) (bool, error) {
	return false, &objectstore.Error{
		Op: "versioning", Kind: objectstore.ErrInvalid, Err: errAccountSetting,
		Advice: "look for versioning and soft delete in `az storage account blob-service-properties show`",
	}
}

// PutDamaged implements objectstore.Prober.
func (s *Store) PutDamaged(ctx context.Context, key string) error {
	expected := md5.Sum([]byte("what was meant"))
	_, err := s.client.NewBlockBlobClient(key).Upload(ctx, streaming.NopCloser(strings.NewReader("what is sent")),
		&blockblob.UploadOptions{TransactionalValidation: blob.TransferValidationTypeMD5(expected[:])})
	return mapError(ctx, "put", key, err)
}
