package buckets

import (
	"context"
	"errors"
	"log/slog"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/services/tier/topics"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// away is a store that does not answer, and counts how often it was asked.
type away struct {
	Opened
	asked int
}

func (a *away) Head(_ context.Context, key string) (objectstore.Info, error) {
	a.asked++
	return objectstore.Info{}, objectstore.Fail("head", key, objectstore.ErrUnavailable, nil)
}

// plane knows of no bucket.
type plane struct{ topics.ControlPlane }

func (plane) CachedState() *root.State { return &root.State{} }

func TestFailFastBacksOffAfterTimeout(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := &away{}
		b, err := New(storage.ClusterID{1}, Deps{
			Topics: &topics.View{ControlPlane: plane{}},
			Open:   func(context.Context, string, bool) (Opened, error) { return store, nil },
		}).Get(t.Context(), "mem:/")
		if err != nil {
			t.Fatal(err)
		}
		for round := 1; round <= 3; round++ {
			for range 10 {
				if _, err := (FailFast{b}).Head(t.Context(), "o"); !errors.Is(err, objectstore.ErrUnavailable) {
					t.Fatal(err)
				}
				<-time.After(openRetryInterval / 10)
			}
			if store.asked != round {
				t.Fatalf("asked %d times in %v", store.asked, time.Duration(round)*openRetryInterval)
			}
		}
	})
}

// movableBucket is a bucket that can be moved away.
type movableBucket struct {
	Opened
	moved bool
}

func (f *movableBucket) Moved() bool { return f.moved }

func (*movableBucket) Close() error { return nil }

// The error must not reappear when the directory moves later.
func TestOpenErrorIsClearedOnSuccess(t *testing.T) {
	for name, first := range map[string]func() error{
		"refused": func() error { return objectstore.ErrDenied },
		"slow":    func() error { <-time.After(hangTimeout + time.Second); return nil },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				store, again := &movableBucket{}, false
				bs := New(storage.ClusterID{1}, Deps{
					Topics: &topics.View{ControlPlane: plane{}}, Logger: slog.New(slog.DiscardHandler),
					Open: func(context.Context, string, bool) (Opened, error) {
						if again {
							return store, nil
						}
						again = true
						return store, first()
					},
				})
				if _, err := bs.Get(t.Context(), "mem:/"); err == nil || len(bs.Status()) != 1 ||
					bs.Status()[0].Fault == "" {
					t.Fatalf("got %v, %+v; want 1 statu and Fault set", err, bs.Status())
				}
				<-time.After(openRetryInterval + time.Second)
				b, err := bs.Get(t.Context(), "mem:/")
				if err != nil {
					t.Fatal(err)
				}
				store.moved = true
				if left := bs.closeIfMoved(b); !left || len(bs.Status()) != 0 {
					t.Errorf("left: %v, %+v", left, bs.Status())
				}
			})
		})
	}
}
