package objectstore_test

import (
	"context"
	"fmt"
	"slices"
	"testing"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
)

// shortPages lists three objects at a time.
type shortPages struct{ *memstore.Store }

func (s shortPages) List(ctx context.Context, prefix, after string, _ int) (objectstore.Page, error) {
	return s.Store.List(ctx, prefix, after, 3)
}

func TestWindowListsAnyInterval(t *testing.T) {
	s := shortPages{memstore.New(memstore.Config{})}
	key := func(i int) string { return fmt.Sprintf("p/%02dx", i) }
	var keys []string
	for i := 0; i < 20; i += 2 {
		keys = append(keys, key(i))
		if _, err := s.Put(
			t.Context(),
			key(i),
			objectstore.ContentOf(make([]byte, i)),
			objectstore.PutOptions{},
		); err != nil {
			t.Fatal(err)
		}
	}
	w := objectstore.Window{Bucket: s}
	for i := range 21 {
		want := int64(-1)
		if slices.Contains(keys, key(i)) {
			want = int64(i)
		}
		if size, err := w.Size(t.Context(), "p/", key(i)); size != want || err != nil {
			t.Errorf("%s has %d bytes: %v", key(i), size, err)
		}
	}
	if n := s.Calls(memstore.List); n != 4 {
		t.Errorf("%d requests for ten keys in order", n)
	}
	for n := range 21 * 21 {
		after, last := key(n%21), key(n/21)
		var got []string
		err := w.Each(t.Context(), "p/", after, last, func(o objectstore.Info) error {
			got = append(got, o.Key)
			return nil
		})
		want := slices.DeleteFunc(slices.Clone(keys), func(k string) bool { return k <= after || k > last })
		if err != nil || !slices.Equal(got, want) {
			t.Fatalf("after %s up to %s: %v, %v", after, last, got, err)
		}
	}
}
