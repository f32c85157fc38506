package miniostore

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/minio/minio-go/v7"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/s3code"
)

// Put implements objectstore.Bucket.
func (s *Store) Put(
	ctx context.Context, key string, c objectstore.Content, opts objectstore.PutOptions,
) (objectstore.Info, error) {
	if err := objectstore.CheckPut(key, c); err != nil {
		return objectstore.Info{}, err
	}
	body := objectstore.NewSender(c)
	out, err := s.core.PutObject(ctx, s.cfg.Bucket, key, body, c.Size,
		"", "", s.putOptions(opts, map[string]string{crcHeader: objectstore.FullSum(c.CRC32C).String()}))
	if err != nil {
		return objectstore.Info{}, body.AttributeError("put", key, s.mapError(ctx, "put", key, err))
	}
	info := objectstore.Info{
		Key: key, Size: c.Size, ETag: out.ETag, Sum: parseChecksum(out.ChecksumCRC32C, out.ChecksumMode),
	}
	return objectstore.Confirm(ctx, s, "put", objectstore.WantContent(c), info)
}

// Get implements objectstore.Bucket.
func (s *Store) Get(ctx context.Context, key string, r objectstore.Range) (io.ReadCloser, objectstore.Info, error) {
	if err := objectstore.CheckRange(key, r); err != nil {
		return nil, objectstore.Info{}, err
	}
	opts := minio.GetObjectOptions{}
	switch {
	case r == objectstore.Whole: // without a range, as an empty object has none at all
		opts.Set("x-amz-checksum-mode", "ENABLED")
	case r.Length < 0:
		opts.Set("Range", fmt.Sprintf("bytes=%d-", r.Offset))
	default:
		opts.Set("Range", fmt.Sprintf("bytes=%d-%d", r.Offset, r.Offset+r.Length-1))
	}
	body, o, header, err := s.core.GetObject(ctx, s.cfg.Bucket, key, opts)
	if err != nil {
		return nil, objectstore.Info{}, s3code.ResolveDenial(ctx, s, key, s.mapError(ctx, "get", key, err))
	}
	info := objectstore.Info{Key: key, Size: o.Size, ETag: o.ETag, Modified: o.LastModified}
	n := o.Size
	if r == objectstore.Whole {
		info.Sum = parseChecksum(o.ChecksumCRC32C, o.ChecksumMode)
		if n < 0 {
			err = objectstore.Fail("get", key, objectstore.ErrUnavailable,
				errors.New("the response has no content length"))
		}
	} else {
		info.Size, n, err = s3code.ContentRange(key, r, header.Get("Content-Range"))
	}
	if err != nil {
		return nil, objectstore.Info{}, errors.Join(err, body.Close())
	}
	return objectstore.NewBody(ctx, body, r, n, info), info, nil
}

// Head implements objectstore.Bucket.
func (s *Store) Head(ctx context.Context, key string) (objectstore.Info, error) {
	if err := objectstore.CheckKey("head", key); err != nil {
		return objectstore.Info{}, err
	}
	o, err := s.core.StatObject(ctx, s.cfg.Bucket, key, minio.StatObjectOptions{Checksum: true})
	if err != nil {
		return objectstore.Info{}, s3code.ExplainHeadError(key, s.mapError(ctx, "head", key, err),
			func() (io.Closer, error) {
				opts := minio.GetObjectOptions{}
				opts.Set("Range", "bytes=0-0")
				body, _, _, err := s.core.GetObject(ctx, s.cfg.Bucket, key, opts)
				return body, s3code.ResolveDenial(ctx, s, key, s.mapError(ctx, "head", key, err))
			})
	}
	if o.Size < 0 {
		return objectstore.Info{}, objectstore.Fail("head", key, objectstore.ErrUnavailable,
			errors.New("the response has no content length"))
	}
	return objectstore.Info{
		Key:      key,
		Size:     o.Size,
		ETag:     o.ETag,
		Sum:      parseChecksum(o.ChecksumCRC32C, o.ChecksumMode),
		Modified: o.LastModified,
	}, nil
}

// List implements objectstore.Bucket. It reads one extra object to determine More.
func (s *Store) List(ctx context.Context, prefix, after string, limit int) (objectstore.Page, error) {
	limit, err := objectstore.CheckList("list", prefix, after, limit)
	if err != nil {
		return objectstore.Page{}, err
	}
	var page objectstore.Page
	for o := range s.core.ListObjectsIter(ctx, s.cfg.Bucket, minio.ListObjectsOptions{
		Prefix: prefix, Recursive: true, StartAfter: after, MaxKeys: min(limit+1, objectstore.MaxList),
	}) {
		if o.Err != nil {
			return objectstore.Page{}, s.mapError(ctx, "list", prefix, o.Err)
		}
		if len(page.Objects) == limit {
			page.More = true
			break
		}
		page.Objects = append(page.Objects, objectstore.Info{Key: o.Key, Size: o.Size, Modified: o.LastModified})
	}
	if ctx.Err() != nil { // the iterator just ends
		return objectstore.Page{}, s.mapError(ctx, "list", prefix, context.Cause(ctx))
	}
	return page, nil
}

// Delete implements objectstore.Bucket. A key that the response omits has an unknown outcome.
func (s *Store) Delete(ctx context.Context, keys []string) []error {
	errs, ok := objectstore.CheckDelete(keys)
	if !ok || len(keys) == 0 {
		return errs
	}
	errsByKey := map[string]error{}
	all := func(err error) []error {
		for i, key := range keys {
			errs[i] = s.mapError(ctx, "delete", key, err)
		}
		return errs
	}
	results, err := s.core.RemoveObjectsWithIter(ctx, s.cfg.Bucket, func(yield func(minio.ObjectInfo) bool) {
		for _, key := range keys {
			if !yield(minio.ObjectInfo{Key: key}) {
				return
			}
		}
	}, minio.RemoveObjectsOptions{})
	if err != nil {
		return all(err)
	}
	for r := range results {
		if r.ObjectName == "" && r.Err != nil {
			return all(r.Err)
		}
		if err := s.mapError(ctx, "delete", r.ObjectName, r.Err); !errors.Is(err, objectstore.ErrNotFound) {
			errsByKey[r.ObjectName] = err
		} else {
			errsByKey[r.ObjectName] = nil
		}
	}
	for i, key := range keys {
		if answer, ok := errsByKey[key]; ok {
			errs[i] = answer
		} else if errs[i] = s.mapError(ctx, "delete", key, context.Cause(ctx)); errs[i] == nil {
			errs[i] = objectstore.Fail("delete", key, objectstore.ErrUnavailable,
				errors.New("the response omits the key"))
		}
	}
	return errs
}
