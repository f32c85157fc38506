package s3store

import (
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"

	"github.com/aws/aws-sdk-go-v2/aws"
	v4 "github.com/aws/aws-sdk-go-v2/aws/signer/v4"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/cloudconfig"
	"github.com/malachilog/malachi/tiering/objectstore/s3code"
)

// deleteConcurrency limits parallel single deletes when batch deletes are not used.
const deleteConcurrency = 8

func unsignedPayload(o *s3.Options) {
	o.APIOptions = append(o.APIOptions, v4.SwapComputePayloadSHA256ForUnsignedPayloadMiddleware)
}

// checksumHeaders returns the CRC32C or MD5 header value for c.
func (s *Store) checksumHeaders(ctx context.Context, c objectstore.Content) (crc, sum *string, err error) {
	switch s.cfg.Checksums {
	case cloudconfig.CRC32C:
		return aws.String(objectstore.FullSum(c.CRC32C).String()), nil, nil
	case cloudconfig.MD5:
		digest, err := c.SumMD5(ctx)
		return nil, aws.String(base64.StdEncoding.EncodeToString(digest)), err
	}
	return nil, nil, nil
}

// storageClass returns a put's storage class. It is validated only for AWS, because other stores
// may use the names differently.
func (s *Store) storageClass(op, key string, opts objectstore.PutOptions) (types.StorageClass, error) {
	class := opts.ChooseClass(s.cfg.StorageClass)
	if s.cfg.Endpoint != "" {
		return types.StorageClass(class), nil
	}
	return types.StorageClass(class), s3code.CheckClass(op, key, class)
}

func ifNoneMatch(ifAbsent bool) *string {
	if ifAbsent {
		return aws.String("*")
	}
	return nil
}

func optional(v string) *string {
	if v == "" {
		return nil
	}
	return &v
}

// Put implements objectstore.Bucket.
func (s *Store) Put(
	ctx context.Context, key string, c objectstore.Content, opts objectstore.PutOptions,
) (objectstore.Info, error) {
	if err := objectstore.CheckPut(key, c); err != nil {
		return objectstore.Info{}, err
	}
	in, err := s.newPutInput(ctx, key, c, opts)
	if err != nil {
		return objectstore.Info{}, err
	}
	body := objectstore.NewSender(c)
	in.Body = body
	out, err := s.client.PutObject(ctx, in, s.unsigned...)
	if err != nil {
		return objectstore.Info{}, body.AttributeError("put", key, s.mapError(ctx, "put", key, err))
	}
	info := objectstore.Info{
		Key: key, Size: c.Size, ETag: aws.ToString(out.ETag), Sum: parseChecksum(out.ChecksumCRC32C, out.ChecksumType),
	}
	return s.confirm(ctx, "put", objectstore.WantContent(c), info)
}

// newPutInput returns the request that puts c, without its body.
func (s *Store) newPutInput(
	ctx context.Context, key string, c objectstore.Content, opts objectstore.PutOptions,
) (*s3.PutObjectInput, error) {
	class, err := s.storageClass("put", key, opts)
	if err != nil {
		return nil, err
	}
	crc, md5sum, err := s.checksumHeaders(ctx, c)
	if err != nil {
		return nil, contentError(ctx, "put", key, err)
	}
	return &s3.PutObjectInput{
		Bucket:               &s.cfg.Bucket,
		Key:                  &key,
		ContentLength:        &c.Size,
		ContentType:          aws.String("application/octet-stream"),
		ChecksumCRC32C:       crc,
		ContentMD5:           md5sum,
		IfNoneMatch:          ifNoneMatch(opts.IfAbsent),
		StorageClass:         class,
		ServerSideEncryption: types.ServerSideEncryption(s.cfg.SSE),
		SSEKMSKeyId:          optional(s.cfg.KMSKey),
	}, nil
}

// contentError converts an error from reading the content to an *objectstore.Error.
func contentError(ctx context.Context, op, key string, err error) error {
	kind := objectstore.ErrInvalid
	switch {
	case errors.Is(err, objectstore.ErrCorrupt):
		kind = objectstore.ErrCorrupt
	case ctx.Err() != nil:
		kind = objectstore.ErrUnavailable
	}
	return objectstore.Fail(op, key, kind, err)
}

// confirm verifies that the store has what was sent.
func (s *Store) confirm(
	ctx context.Context, op string, want objectstore.Want, info objectstore.Info,
) (objectstore.Info, error) {
	if s.cfg.Checksums == cloudconfig.MD5 { // a wrong one would have been refused
		return info, nil
	}
	return objectstore.Confirm(ctx, s, op, want, info)
}

// Get implements objectstore.Bucket.
func (s *Store) Get(ctx context.Context, key string, r objectstore.Range) (io.ReadCloser, objectstore.Info, error) {
	if err := objectstore.CheckRange(key, r); err != nil {
		return nil, objectstore.Info{}, err
	}
	in := &s3.GetObjectInput{Bucket: &s.cfg.Bucket, Key: &key}
	switch {
	case r == objectstore.Whole: // without a header, as an empty object has no range at all
		in.ChecksumMode = types.ChecksumModeEnabled
	case r.Length < 0:
		in.Range = aws.String(fmt.Sprintf("bytes=%d-", r.Offset))
	default:
		in.Range = aws.String(fmt.Sprintf("bytes=%d-%d", r.Offset, r.Offset+r.Length-1))
	}
	out, err := s.client.GetObject(ctx, in)
	if err != nil {
		return nil, objectstore.Info{}, s3code.ResolveDenial(ctx, s, key, s.mapError(ctx, "get", key, err))
	}
	info := objectstore.Info{Key: key, ETag: aws.ToString(out.ETag), Modified: aws.ToTime(out.LastModified)}
	var n int64
	if in.Range == nil {
		n = aws.ToInt64(out.ContentLength)
		info.Size, info.Sum = n, parseChecksum(out.ChecksumCRC32C, out.ChecksumType)
		if out.ContentLength == nil {
			err = objectstore.Fail("get", key, objectstore.ErrUnavailable,
				errors.New("the response has no content length"))
		}
	} else {
		info.Size, n, err = s3code.ContentRange(key, r, aws.ToString(out.ContentRange))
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
	out, err := s.client.HeadObject(ctx, &s3.HeadObjectInput{
		Bucket: &s.cfg.Bucket, Key: &key, ChecksumMode: types.ChecksumModeEnabled,
	})
	if err != nil {
		return objectstore.Info{}, s3code.ExplainHeadError(key, s.mapError(ctx, "head", key, err),
			func() (io.Closer, error) {
				out, err := s.client.GetObject(ctx, &s3.GetObjectInput{
					Bucket: &s.cfg.Bucket, Key: &key, Range: aws.String("bytes=0-0"),
				})
				if err != nil {
					return nil, s3code.ResolveDenial(ctx, s, key, s.mapError(ctx, "head", key, err))
				}
				return out.Body, nil
			})
	}
	if out.ContentLength == nil {
		return objectstore.Info{}, objectstore.Fail("head", key, objectstore.ErrUnavailable,
			errors.New("the response has no content length"))
	}
	return objectstore.Info{
		Key:      key,
		Size:     *out.ContentLength,
		ETag:     aws.ToString(out.ETag),
		Sum:      parseChecksum(out.ChecksumCRC32C, out.ChecksumType),
		Modified: aws.ToTime(out.LastModified),
	}, nil
}

// List implements objectstore.Bucket.
func (s *Store) List(ctx context.Context, prefix, after string, limit int) (objectstore.Page, error) {
	limit, err := objectstore.CheckList("list", prefix, after, limit)
	if err != nil {
		return objectstore.Page{}, err
	}
	in := &s3.ListObjectsV2Input{
		Bucket: &s.cfg.Bucket, Prefix: optional(prefix), StartAfter: optional(after), MaxKeys: aws.Int32(int32(limit)),
	}
	for {
		out, err := s.client.ListObjectsV2(ctx, in)
		if err != nil {
			return objectstore.Page{}, s.mapError(ctx, "list", prefix, err)
		}
		page := objectstore.Page{More: aws.ToBool(out.IsTruncated)}
		for _, o := range out.Contents {
			page.Objects = append(page.Objects, objectstore.Info{
				Key: aws.ToString(o.Key), Size: aws.ToInt64(o.Size), Modified: aws.ToTime(o.LastModified),
			})
		}
		if len(page.Objects) > 0 || !page.More {
			return page, nil
		}
		if next := aws.ToString(out.NextContinuationToken); next == "" || next == aws.ToString(in.ContinuationToken) {
			return objectstore.Page{}, objectstore.Fail("list", prefix, objectstore.ErrUnavailable, errPaginationStuck)
		}
		in.ContinuationToken = out.NextContinuationToken
	}
}

// errPaginationStuck means that an empty truncated page has no new continuation token.
var errPaginationStuck = errors.New("the listing is truncated but does not advance")

// Delete implements objectstore.Bucket.
func (s *Store) Delete(ctx context.Context, keys []string) []error {
	errs, ok := objectstore.CheckDelete(keys)
	if !ok || len(keys) == 0 {
		return errs
	}
	if s.cfg.Checksums == cloudconfig.CRC32C {
		s.deleteMany(ctx, keys, errs)
		return errs
	}
	var g each.ErrGroup
	g.SetLimit(deleteConcurrency)
	for i, key := range keys {
		g.Go(func() error {
			_, err := s.client.DeleteObject(ctx, &s3.DeleteObjectInput{Bucket: &s.cfg.Bucket, Key: &key})
			if err = s.mapError(ctx, "delete", key, err); !errors.Is(err, objectstore.ErrNotFound) {
				errs[i] = err
			}
			return nil
		})
	}
	_ = g.Wait() // results are in errs
	return errs
}

// deleteMany fills errs from one batch delete. A key that the response omits has an unknown
// outcome.
func (s *Store) deleteMany(ctx context.Context, keys []string, errs []error) {
	ids := make([]types.ObjectIdentifier, len(keys))
	for i := range keys {
		ids[i].Key = &keys[i]
	}
	out, err := s.client.DeleteObjects(ctx, &s3.DeleteObjectsInput{
		Bucket: &s.cfg.Bucket, Delete: &types.Delete{Objects: ids}, ChecksumAlgorithm: types.ChecksumAlgorithmCrc32c,
	})
	results := map[string]error{}
	if err == nil {
		for _, d := range out.Deleted {
			results[aws.ToString(d.Key)] = nil
		}
		for _, d := range out.Errors {
			key, code := aws.ToString(d.Key), s3code.Code(aws.ToString(d.Code))
			results[key] = nil
			if kind := s3code.Kind(0, code); !errors.Is(kind, objectstore.ErrNotFound) {
				results[key] = &objectstore.Error{
					Op:     "delete",
					Key:    key,
					Kind:   kind,
					Status: 200,
					Code:   code,
					Err:    errors.New(aws.ToString(d.Message)),
				}
			}
		}
	}
	for i, key := range keys {
		answer, ok := results[key]
		switch {
		case err != nil:
			errs[i] = s.mapError(ctx, "delete", key, err)
		case !ok:
			errs[i] = objectstore.Fail("delete", key, objectstore.ErrUnavailable,
				errors.New("the response omits the key"))
		default:
			errs[i] = answer
		}
	}
}
