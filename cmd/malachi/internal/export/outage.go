package export

import (
	"context"
	"errors"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// maxOutagePause is the longest pause between two requests to a destination that is down.
const maxOutagePause = 30 * time.Second

// retryingStore repeats each request until the destination's outage ends. A repeated create can
// find its own object, which commitLog.confirmCreate resolves.
type retryingStore struct {
	inner store
	// wait reports a failure and pauses. It fails after an interrupt, which the requests' own
	// context outlives.
	wait func(failure error, pause time.Duration) error
}

func (s retryingStore) repeat(request func() error) error {
	for pauses := (pause.Backoff{First: retryDelay, Max: maxOutagePause}); ; {
		err := request()
		if (!errors.Is(err, objectstore.ErrUnavailable) && !errors.Is(err, objectstore.ErrThrottled)) ||
			errors.Is(err, objectstore.ErrSyncFailed) {
			return err
		}
		if s.wait(err, pauses.Next()) != nil {
			return err
		}
	}
}

func (s retryingStore) create(ctx context.Context, key string, data []byte) error {
	return s.repeat(func() error { return s.inner.create(ctx, key, data) })
}

func (s retryingStore) read(ctx context.Context, key string) (data []byte, err error) {
	err = s.repeat(func() (err error) {
		data, err = s.inner.read(ctx, key)
		return err
	})
	return data, err
}

func (s retryingStore) exists(ctx context.Context, key string) (found bool, err error) {
	err = s.repeat(func() (err error) {
		found, err = s.inner.exists(ctx, key)
		return err
	})
	return found, err
}

func (s retryingStore) list(ctx context.Context, prefix string) (keys []string, err error) {
	err = s.repeat(func() (err error) {
		keys, err = s.inner.list(ctx, prefix)
		return err
	})
	return keys, err
}

func (s retryingStore) remove(ctx context.Context, key string) error {
	return s.repeat(func() error { return s.inner.remove(ctx, key) })
}
