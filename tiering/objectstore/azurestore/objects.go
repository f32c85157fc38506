package azurestore

import (
	"bytes"
	"context"
	"errors"
	"io"
	"strings"

	"github.com/Azure/azure-sdk-for-go/sdk/azcore"
	"github.com/Azure/azure-sdk-for-go/sdk/azcore/streaming"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blob"
	"github.com/Azure/azure-sdk-for-go/sdk/storage/azblob/blockblob"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/cloudconfig"
	"github.com/malachilog/malachi/tiering/objectstore/s3code"
)

const (
	// checksumName is the metadata entry that holds a blob's CRC32C.
	checksumName = "malachicrc32c"
	// parallelDeletes limits the concurrent requests of one Delete.
	parallelDeletes = 16
)

// Put implements objectstore.Bucket.
func (s *Store) Put(
	ctx context.Context, key string, c objectstore.Content, opts objectstore.PutOptions,
) (objectstore.Info, error) {
	if err := objectstore.CheckPut(key, c); err != nil {
		return objectstore.Info{}, err
	}
	tier, err := s.chooseTier("put", key, opts)
	if err != nil {
		return objectstore.Info{}, err
	}
	info := objectstore.Info{Key: key, Size: c.Size, Sum: objectstore.FullSum(c.CRC32C)}
	err = sendContent(ctx, "put", key, c, func(body io.ReadSeekCloser, digest []byte) ([]byte, error) {
		out, err := s.client.NewBlockBlobClient(key).Upload(ctx, body, &blockblob.UploadOptions{
			TransactionalValidation: blob.TransferValidationTypeMD5(digest),
			Metadata:                formatChecksum(info.Sum),
			Tier:                    tier,
			AccessConditions:        conditionsOf(opts),
		})
		info.ETag = string(deref(out.ETag))
		return out.ContentMD5, err
	})
	if err != nil {
		return objectstore.Info{}, err
	}
	return info, nil
}

// sendContent passes c to send with its MD5. send returns the store's MD5, if any.
func sendContent(
	ctx context.Context, op, key string, c objectstore.Content,
	send func(body io.ReadSeekCloser, digest []byte) ([]byte, error),
) error {
	digest, err := c.SumMD5(ctx)
	switch {
	case ctx.Err() != nil:
		return mapError(ctx, op, key, ctx.Err())
	case errors.Is(err, objectstore.ErrCorrupt):
		return objectstore.Fail(op, key, objectstore.ErrCorrupt, err)
	case err != nil:
		return objectstore.Fail(op, key, objectstore.ErrInvalid, err)
	}
	body := objectstore.NewSender(c)
	stored, err := send(streaming.NopCloser(body), digest)
	if err == nil && len(stored) > 0 && !bytes.Equal(stored, digest) {
		return objectstore.Fail(op, key, objectstore.ErrCorrupt, errors.New("the store reports a different MD5"))
	}
	return body.AttributeError(op, key, mapError(ctx, op, key, err))
}

func (s *Store) chooseTier(op, key string, opts objectstore.PutOptions) (*blob.AccessTier, error) {
	tier, err := cloudconfig.ParseAzureTier(opts.ChooseClass(s.cfg.StorageClass))
	if err != nil {
		return nil, objectstore.Fail(op, key, objectstore.ErrInvalid, err)
	}
	if tier == "" {
		return nil, nil
	}
	return new(blob.AccessTier(tier)), nil
}

func conditionsOf(opts objectstore.PutOptions) *blob.AccessConditions {
	if !opts.IfAbsent {
		return nil
	}
	return &blob.AccessConditions{
		ModifiedAccessConditions: &blob.ModifiedAccessConditions{IfNoneMatch: new(azcore.ETagAny)},
	}
}

func formatChecksum(sum objectstore.Checksum) map[string]*string {
	return map[string]*string{checksumName: new(sum.String())}
}

func parseChecksum(metadata map[string]*string) objectstore.Checksum {
	for name, value := range metadata {
		if strings.EqualFold(name, checksumName) {
			return objectstore.ParseChecksum(deref(value))
		}
	}
	return objectstore.Checksum{}
}

// Get implements objectstore.Bucket.
func (s *Store) Get(ctx context.Context, key string, r objectstore.Range) (io.ReadCloser, objectstore.Info, error) {
	if err := objectstore.CheckRange(key, r); err != nil {
		return nil, objectstore.Info{}, err
	}
	out, err := s.client.NewBlobClient(key).DownloadStream(ctx, &blob.DownloadStreamOptions{
		Range: blob.HTTPRange{Offset: r.Offset, Count: max(r.Length, 0)},
	})
	if err != nil {
		return nil, objectstore.Info{}, mapError(ctx, "get", key, err)
	}
	n := deref(out.ContentLength)
	info := objectstore.Info{
		Key: key, Size: n, ETag: string(deref(out.ETag)), Sum: parseChecksum(out.Metadata),
		Modified: deref(out.LastModified),
	}
	if r != objectstore.Whole {
		info.Size, n, err = s3code.ContentRange(key, r, deref(out.ContentRange))
	} else if out.ContentLength == nil {
		err = badResponse("get", key, "the response has no content length")
	}
	if err != nil {
		return nil, objectstore.Info{}, errors.Join(err, out.Body.Close())
	}
	return objectstore.NewBody(ctx, out.Body, r, n, info), info, nil
}

// Head implements objectstore.Bucket.
func (s *Store) Head(ctx context.Context, key string) (objectstore.Info, error) {
	if err := objectstore.CheckKey("head", key); err != nil {
		return objectstore.Info{}, err
	}
	out, err := s.client.NewBlobClient(key).GetProperties(ctx, nil)
	if err != nil {
		return objectstore.Info{}, mapError(ctx, "head", key, err)
	}
	if out.ContentLength == nil {
		return objectstore.Info{}, badResponse("head", key, "the response has no content length")
	}
	return objectstore.Info{
		Key: key, Size: *out.ContentLength, ETag: string(deref(out.ETag)), Sum: parseChecksum(out.Metadata),
		Modified: deref(out.LastModified),
	}, nil
}

// Delete implements objectstore.Bucket with one request per key. It also deletes a blob's
// snapshots, because Azure otherwise refuses.
func (s *Store) Delete(ctx context.Context, keys []string) []error {
	errs, ok := objectstore.CheckDelete(keys)
	if !ok {
		return errs
	}
	var group each.ErrGroup
	group.SetLimit(parallelDeletes)
	for i, key := range keys {
		group.Go(func() error {
			_, err := s.client.NewBlobClient(key).Delete(ctx, &blob.DeleteOptions{
				DeleteSnapshots: new(blob.DeleteSnapshotsOptionTypeInclude),
			})
			if err = mapError(ctx, "delete", key, err); !errors.Is(err, objectstore.ErrNotFound) {
				errs[i] = err
			}
			return nil
		})
	}
	_ = group.Wait() // the results are in errs
	return errs
}

// deref returns the value of an optional field, or zero.
func deref[T any](p *T) (v T) {
	if p != nil {
		v = *p
	}
	return v
}
