package admin

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"sync"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/locks"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore/bucketurl"
)

// Buckets is an allowlist of bucket and directory URLs, each including everything below it. An
// empty list allows all.
type Buckets []string

// Check validates the URLs.
func (b Buckets) Check() error {
	for _, url := range b {
		if err := validateBucketURL(url); err != nil {
			return err
		}
	}
	return nil
}

// validateBucketURL rejects malformed URLs, and relative paths, which would depend on a broker's
// working directory.
func validateBucketURL(url string) error {
	t, err := bucketurl.Parse(url)
	if err == nil && t.Dir != nil && !filepath.IsAbs(t.Dir.Path) {
		err = fmt.Errorf("dir:%s: use an absolute path, because every broker reads it: %w",
			t.Dir.Path, storage.ErrInvalid)
	}
	return err
}

// Allow rejects a bucket that is not on the list. It ignores malformed URLs, which fail when they
// are opened.
func (b Buckets) Allow(url string) error {
	t, err := bucketurl.Parse(url)
	if err != nil || len(b) == 0 {
		return nil
	}
	for _, known := range b {
		if k, err := bucketurl.Parse(known); err == nil && k.Contains(t) {
			return nil
		}
	}
	return rpc.Fail(v1.Reason_INVALID_ARGUMENT, map[string]string{"config_key": "allowed_buckets"},
		"bucket %s is not allowed: see allowed_buckets in the broker's configuration", url)
}

// allowNewBucket checks a bucket that a call starts to write to. A policy update checks only the
// allowlist, because it may repeat the bucket that the policy already has.
func (s *Service) allowNewBucket(url string) error {
	if err := bucketurl.CheckSupported(url); err != nil {
		return rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "%v", err)
	}
	return s.deps.Buckets.Allow(url)
}

// flattenAllowError moves the wrapping context of an Allow error into its text. Clients see only
// that text, and need to know where the bucket came from.
func flattenAllowError(err error) error {
	own, ok := errors.AsType[*rpc.Error](err)
	if !ok || own.Metadata["config_key"] != "allowed_buckets" {
		return err
	}
	return &rpc.Error{Reason: own.Reason, Text: err.Error(), Metadata: own.Metadata}
}

// sources counts the references to the buckets that restores are reading, and closes each after its
// last use.
type sources struct {
	mu   sync.Mutex
	refs map[string]*sourceRefs
}

type sourceRefs struct {
	calls  int
	closed chan struct{} // created when closing starts, closed when it ends
}

// acquireSource adds a reference to a bucket, after waiting for a close in progress. done releases
// it.
func (s *sources) acquireSource(
	ctx context.Context, url string, closeIt func(context.Context, string) error,
) (done func() error, err error) {
	lock := locks.Acquire(&s.mu)
	defer lock.Release()
	for s.refs[url] != nil && s.refs[url].closed != nil {
		closing := s.refs[url].closed
		lock.Release()
		select {
		case <-closing:
		case <-ctx.Done():
		}
		lock = locks.Acquire(&s.mu)
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
	}
	r := s.refs[url]
	if r == nil {
		r = &sourceRefs{}
		if s.refs == nil {
			s.refs = map[string]*sourceRefs{}
		}
		s.refs[url] = r
	}
	r.calls++
	return func() error { return s.releaseSource(context.WithoutCancel(ctx), url, r, closeIt) }, nil
}

func (s *sources) releaseSource(
	ctx context.Context, url string, r *sourceRefs, closeIt func(context.Context, string) error,
) error {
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
	delete(s.refs, url)
	close(r.closed)
	return err
}

// sourceLeases holds the bucket references of one call.
type sourceLeases struct {
	all     *sources
	closeIt func(context.Context, string) error

	mu   sync.Mutex
	done map[string]func() error // by URL
}

// acquireSource holds a reference to a bucket until releaseAll. It is safe for concurrent use.
func (r *sourceLeases) acquireSource(ctx context.Context, url string) error {
	done, err := r.all.acquireSource(ctx, url, r.closeIt)
	if err != nil {
		return err
	}
	r.mu.Lock()
	earlier := r.done[url]
	r.done[url] = done
	r.mu.Unlock()
	if earlier != nil {
		return earlier() // one reference is enough
	}
	return nil
}

func (r *sourceLeases) releaseAll() error {
	var all []error
	for _, done := range r.done {
		all = append(all, done())
	}
	return errors.Join(all...)
}
