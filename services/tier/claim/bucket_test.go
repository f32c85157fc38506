package claim

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// record is an unshared Register.
type record struct{ last tiering.Claim }

func (r *record) Last() tiering.Claim                            { return r.last }
func (r *record) Read(context.Context) (tiering.Claim, error)    { return r.last, nil }
func (r *record) Recognise(context.Context, Store) (bool, error) { return false, nil }
func (r *record) Record(_ context.Context, _, next tiering.Claim) error {
	r.last = next
	return nil
}

// Mutations fail before the claim is acquired and after it is lost. Reads always work.
func TestWritesRequireClaim(t *testing.T) {
	inv.Covers(t, "INV-D9")
	synctest.Test(t, func(t *testing.T) {
		store, cluster := memstore.New(memstore.Config{}), storage.ClusterID{1}
		b := Hold(store, cluster, &record{}, wait, time.Now)
		there := objectstore.ContentOf([]byte("there"))
		if _, err := store.Put(t.Context(), "old", there, objectstore.PutOptions{}); err != nil {
			t.Fatal(err)
		}
		refused := func(kind error) {
			t.Helper()
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			_, put := b.Put(ctx, "new", there, objectstore.PutOptions{})
			_, begun := b.StartUpload(ctx, "new", objectstore.PutOptions{})
			for what, err := range map[string]error{
				"put": put, "upload": begun, "delete": b.Delete(ctx, []string{"other", "old"})[1],
			} {
				if !errors.Is(err, kind) {
					t.Errorf("%s: %v, want %v", what, err, kind)
				}
			}
			if _, err := b.Head(t.Context(), "old"); err != nil {
				t.Error(err)
			}
		}
		refused(objectstore.ErrUnavailable)
		b.Renew(t.Context())
		if _, err := b.Put(t.Context(), "new", there, objectstore.PutOptions{}); err != nil {
			t.Error(err)
		}
		b.Relinquish()
		refused(objectstore.ErrDenied)
	})
}

// Compaction, the key index and the sweep wait without a deadline, each in a loop for all topics.
func TestWaitEndsIfTheClaimIsNotRenewed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := Hold(memstore.New(memstore.Config{}), storage.ClusterID{1}, &record{}, wait, time.Now)
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		if err := b.Wait(ctx); !errors.Is(err, storage.ErrUnavailable) || ctx.Err() != nil {
			t.Errorf("got %v, want an earlier error", err)
		}
	})
}

func TestStoreThatRefusesEveryClaimCostsOneEpochPerRenewal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store, register := memstore.New(memstore.Config{}), &record{}
		store.Inject(memstore.Fault{Kind: memstore.Precondition412, Op: memstore.Put, Times: 100})
		b := Hold(store, storage.ClusterID{1}, register, wait, time.Now)
		b.Renew(t.Context())
		if register.last.Epoch != 2 || b.Fault() == nil {
			t.Errorf("the renewal has reached epoch %d, with the error %v", register.last.Epoch, b.Fault())
		}
	})
}
