package export

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/malachilog/malachi/tiering/objectstore"
)

// bucketStore implements store.
type bucketStore struct{ bucket objectstore.Bucket }

func (s bucketStore) create(ctx context.Context, key string, data []byte) error {
	_, err := s.bucket.Put(ctx, key, objectstore.ContentOf(data), objectstore.PutOptions{IfAbsent: true})
	return err
}

func (s bucketStore) read(ctx context.Context, key string) (data []byte, err error) {
	body, info, err := s.bucket.Get(ctx, key, objectstore.Whole)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, body.Close()) }()
	if info.Size > objectstore.MaxPut {
		return nil, fmt.Errorf("%s is larger than any file of an export: %w", key, objectstore.ErrCorrupt)
	}
	return io.ReadAll(body)
}

func (s bucketStore) exists(ctx context.Context, key string) (bool, error) {
	_, err := s.bucket.Head(ctx, key)
	if errors.Is(err, objectstore.ErrNotFound) {
		return false, nil
	}
	return err == nil, err
}

func (s bucketStore) list(ctx context.Context, prefix string) (keys []string, err error) {
	page, err := s.bucket.List(ctx, prefix, "", 0)
	for _, o := range page.Objects {
		keys = append(keys, o.Key)
	}
	return keys, err
}

func (s bucketStore) remove(ctx context.Context, key string) error {
	return s.bucket.Delete(ctx, []string{key})[0]
}
