package tiertest

import (
	"bytes"
	"context"
	"errors"
	"io"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/objectstore/retry"
)

// ListKeys returns the keys under a prefix.
func ListKeys(t testing.TB, b objectstore.Bucket, prefix string) (out []string) {
	t.Helper()
	if err := objectstore.Each(t.Context(), b, prefix, func(o objectstore.Info) error {
		out = append(out, o.Key)
		return nil
	}); err != nil {
		t.Fatal(err)
	}
	return out
}

// LeaveBucket has all topics go to another bucket from now on.
func (w *World) LeaveBucket(url string) *memstore.Store {
	other := memstore.New(memstore.Config{})
	w.Do(func() {
		w.Others = map[string]*memstore.Store{url: other}
		w.Policy.Bucket, w.Root.PolicyVersion = url, w.Root.PolicyVersion+1
	})
	return other
}

// ListUnexplained are the objects of segments in a store whose range no manifest names there.
func ListUnexplained(t *testing.T, s *memstore.Store) (out []string) {
	t.Helper()
	err := objectstore.Each(t.Context(), s, tiering.SegmentPrefix(ClusterID), func(o objectstore.Info) error {
		n, err := tiering.ParseKey(ClusterID, o.Key)
		if err != nil {
			return err
		}
		// The store may have spoilt one that was not counted.
		m, _, err := manifest.NewestReadable(t.Context(), s, ClusterID, n.Segment.Range.Topic)
		if errors.Is(err, objectstore.ErrNotFound) || errors.Is(err, storage.ErrCorrupt) ||
			(err == nil && m.Range(n.Segment.Range) == nil) {
			out = append(out, o.Key)
			err = nil
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// EmptyBucket takes everything from the store, as if an older disk had been put in its place.
func (w *World) EmptyBucket() {
	w.T.Helper()
	if err := errors.Join(w.Store.Delete(w.T.Context(), ListKeys(w.T, w.Store, ""))...); err != nil {
		w.T.Fatal(err)
	}
}

// CopyOf is another store with the same objects, but for those whose names hold one of these.
func CopyOf(t *testing.T, from *memstore.Store, except ...string) *memstore.Store {
	t.Helper()
	to := memstore.New(memstore.Config{})
	err := objectstore.Each(t.Context(), from, "", func(o objectstore.Info) error {
		if !slices.ContainsFunc(except, func(s string) bool { return strings.Contains(o.Key, s) }) {
			CopyObject(t, from, to, o.Key)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return to
}

// CopyObject copies one object between stores.
func CopyObject(t *testing.T, from, to *memstore.Store, key string) {
	t.Helper()
	body, _, err := from.Get(t.Context(), key, objectstore.Whole)
	if err != nil {
		t.Fatal(err)
	}
	raw, err := io.ReadAll(body)
	if err = errors.Join(err, body.Close()); err != nil {
		t.Fatal(err)
	}
	if _, err := to.Put(t.Context(), key, objectstore.ContentOf(raw), objectstore.PutOptions{}); err != nil {
		t.Fatal(err)
	}
}

// KeysWith returns the keys that hold a string.
func KeysWith(t testing.TB, s *memstore.Store, part string) (keys []string) {
	t.Helper()
	err := objectstore.Each(t.Context(), s, "", func(o objectstore.Info) error {
		if strings.Contains(o.Key, part) {
			keys = append(keys, o.Key)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return keys
}

// DeleteKeysWith deletes the objects whose keys contain a string.
func DeleteKeysWith(t testing.TB, s *memstore.Store, part string) {
	t.Helper()
	if err := errors.Join(s.Delete(t.Context(), KeysWith(t, s, part))...); err != nil {
		t.Fatal(err)
	}
}

// KeyOf returns the key of an uploaded segment's object.
func (w *World) KeyOf(seg *metadata.Segment) string {
	return tiering.Name{Segment: seg.ID, Base: seg.Base, Attempt: seg.Object.Attempt}.Key(ClusterID)
}

type opened struct {
	*retry.Bucket
	moved func() bool
	hang  func(op string)
}

func (o opened) Moved() bool { o.hang("moved"); return o.moved() }

func (o opened) Put(
	ctx context.Context, key string, c objectstore.Content, opts objectstore.PutOptions,
) (objectstore.Info, error) {
	o.hang("put")
	return o.Bucket.Put(ctx, key, c, opts)
}

func (o opened) List(ctx context.Context, prefix, after string, limit int) (objectstore.Page, error) {
	o.hang("list")
	return o.Bucket.List(ctx, prefix, after, limit)
}

// CheckBucket compares the bucket with the record: every recorded object is there, whole, and once
// all have had their grace nothing else of segments is.
func (w *World) CheckBucket(alone bool) {
	w.T.Helper()
	w.Store.Reveal()
	recorded := map[string]bool{}
	for _, t := range w.CachedTopics(0) {
		for _, r := range t.Ranges() {
			for _, seg := range r.Sealed {
				if seg.Object == nil {
					continue
				}
				key := tiering.Name{Segment: seg.ID, Base: seg.Base, Attempt: seg.Object.Attempt}.Key(ClusterID)
				recorded[key] = true
				if got := w.Object(key); !bytes.Equal(got, w.Made[seg.ID].File) {
					w.T.Errorf("object %s has %d bytes that are not those of its segment (%d)",
						key, len(got), len(w.Made[seg.ID].File))
				}
			}
		}
	}
	page, err := w.Store.List(w.T.Context(), tiering.SegmentPrefix(ClusterID), "", 0)
	if err != nil || page.More {
		w.T.Fatal(err, page.More)
	}
	for _, o := range page.Objects {
		if alone && !recorded[o.Key] {
			w.T.Errorf("object %s is of nothing", o.Key)
		}
	}
}

// Object returns the content of an object, or nil.
func (w *World) Object(key string) []byte {
	body, _, err := w.Store.Get(w.T.Context(), key, objectstore.Whole)
	if err != nil {
		return nil
	}
	out, err := io.ReadAll(body)
	if err := errors.Join(err, body.Close()); err != nil {
		w.T.Fatal(err)
	}
	return out
}
