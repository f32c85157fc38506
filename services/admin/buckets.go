package admin

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"sync"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/services/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

// Buckets are URLs of the buckets and folders that callers may name, each with all that lies below. Empty: any.
type Buckets []string

// Check refuses what is no list of such URLs.
func (b Buckets) Check() error {
	for _, url := range b {
		if err := validateBucketURL(url); err != nil {
			return err
		}
	}
	return nil
}

// validateBucketURL refuses what is no URL of a bucket, and a folder that would be another one for a broker that was started elsewhere.
func validateBucketURL(url string) error {
	t, err := bucketurl.Parse(url)
	if err == nil && t.Dir != nil && !filepath.IsAbs(t.Dir.Path) {
		err = fmt.Errorf("dir:%s: name the whole path: every broker reads it: %w", t.Dir.Path, storage.ErrInvalid)
	}
	return err
}

// Allow refuses a bucket that none of the list holds. What is no URL of a bucket is left to who reads it.
func (b Buckets) Allow(url string) error {
	t, err := bucketurl.Parse(url)
	if err != nil || len(b) == 0 {
		return nil
	}
	for _, known := range b {
		if k, err := bucketurl.Parse(known); err == nil && containsBucket(k, t) {
			return nil
		}
	}
	return rpc.Fail(v1.Reason_INVALID_ARGUMENT, map[string]string{"config_key": "allowed_buckets"},
		"bucket %s is not one that callers may name: see allowed_buckets in the broker's configuration", url)
}

// flattenAllowError puts all that was added to an error of Allow into its text: callers get no other, and would not know where the bucket comes from that they have not named.
func flattenAllowError(err error) error {
	own, ok := errors.AsType[*rpc.Error](err)
	if !ok || own.Metadata["config_key"] != "allowed_buckets" {
		return err
	}
	return &rpc.Error{Reason: own.Reason, Text: err.Error(), Metadata: own.Metadata}
}

// containsBucket reports whether the other bucket is this one, or a part of it. How it is called (region, class, encryption) does not matter, where it is does.
func containsBucket(b, other bucketurl.Target) bool {
	switch {
	case b.Dir != nil && other.Dir != nil:
		return containsPath(filepath.Clean(b.Dir.Path), filepath.Clean(other.Dir.Path), string(filepath.Separator))
	case b.S3 != nil && other.S3 != nil:
		return b.S3.Bucket == other.S3.Bucket && strings.TrimSuffix(b.S3.Endpoint, "/") == strings.TrimSuffix(other.S3.Endpoint, "/") && containsPath(b.Prefix, other.Prefix, "/")
	case b.Minio != nil && other.Minio != nil:
		return b.Minio.Bucket == other.Minio.Bucket && b.Minio.Endpoint == other.Minio.Endpoint && b.Minio.Plain == other.Minio.Plain && containsPath(b.Prefix, other.Prefix, "/")
	}
	return false
}

func containsPath(path, other, separator string) bool {
	return path == "" || path == other || strings.HasPrefix(other, strings.TrimSuffix(path, separator)+separator)
}

// sources are the buckets that restores read now, so that each is closed after its last reader.
type sources struct {
	mu sync.Mutex
	of map[string]*sourceRefs
}

type sourceRefs struct {
	calls  int
	closed chan struct{} // made when the last call has ended, closed when the bucket is
}

// acquireSource notes a reader of a bucket, once nobody closes it. done ends that, and closes the bucket if it was the last.
func (s *sources) acquireSource(ctx context.Context, url string, closeIt func(context.Context, string) error) (done func() error, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for s.of[url] != nil && s.of[url].closed != nil {
		closing := s.of[url].closed
		s.mu.Unlock()
		select {
		case <-closing:
		case <-ctx.Done():
		}
		s.mu.Lock()
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
	}
	r := s.of[url]
	if r == nil {
		r = &sourceRefs{}
		if s.of == nil {
			s.of = map[string]*sourceRefs{}
		}
		s.of[url] = r
	}
	r.calls++
	return func() error { return s.releaseSource(context.WithoutCancel(ctx), url, r, closeIt) }, nil
}

func (s *sources) releaseSource(ctx context.Context, url string, r *sourceRefs, closeIt func(context.Context, string) error) error {
	s.mu.Lock()
	if r.calls--; r.calls > 0 {
		s.mu.Unlock()
		return nil
	}
	r.closed = make(chan struct{})
	s.mu.Unlock()
	err := closeIt(ctx, url)
	s.mu.Lock()
	defer s.mu.Unlock()
	delete(s.of, url)
	close(r.closed)
	return err
}

// sourceLeases are the buckets that one call reads, for one goroutine.
type sourceLeases struct {
	all     *sources
	closeIt func(context.Context, string) error
	done    map[string]func() error // by URL
}

// acquireSource notes that the call reads a bucket, until end.
func (r *sourceLeases) acquireSource(ctx context.Context, url string) error {
	if r.done[url] != nil {
		return nil
	}
	done, err := r.all.acquireSource(ctx, url, r.closeIt)
	if err == nil {
		r.done[url] = done
	}
	return err
}

func (r *sourceLeases) releaseAll() error {
	var all []error
	for _, done := range r.done {
		all = append(all, done())
	}
	return errors.Join(all...)
}
