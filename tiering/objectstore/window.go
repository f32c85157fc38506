package objectstore

import (
	"context"
	"sort"
)

// Window lists intervals of a bucket's keys and holds only the last page of the listing. Ascending
// intervals share requests, so comparing sorted keys with a bucket of any size takes one request
// per page and constant memory. Like List, it may be stale. It is not safe for concurrent use.
type Window struct {
	Bucket Bucket

	loaded        bool
	prefix, after string // the request for page
	page          Page
}

// Each calls fn, in key order and until it fails, for the objects with the prefix whose keys are
// greater than after and at most last. An empty last means no limit. fn must not use the Window.
func (w *Window) Each(ctx context.Context, prefix, after, last string, fn func(Info) error) error {
	for last == "" || after < last {
		if err := w.moveTo(ctx, prefix, after); err != nil {
			return err
		}
		all := w.page.Objects
		for _, o := range all[sort.Search(len(all), func(i int) bool { return all[i].Key > after }):] {
			if last != "" && o.Key > last {
				return nil
			}
			if err := fn(o); err != nil {
				return err
			}
			after = o.Key
		}
		if !w.page.More {
			break
		}
	}
	return nil
}

// Size returns the listed size of an object with the prefix, or -1 if it is not listed.
func (w *Window) Size(ctx context.Context, prefix, key string) (size int64, err error) {
	size = -1
	err = w.Each(ctx, prefix, key[:len(key)-1], key, func(o Info) error {
		if o.Key == key {
			size = o.Size
		}
		return nil
	})
	return size, err
}

// moveTo makes sure that the page has the first key after the given one, if there is any.
func (w *Window) moveTo(ctx context.Context, prefix, after string) (err error) {
	continues := func() bool {
		n := len(w.page.Objects)
		return !w.page.More || (n > 0 && w.page.Objects[n-1].Key > after)
	}
	if w.loaded && w.prefix == prefix && w.after <= after && continues() {
		return nil
	}
	w.prefix, w.after = prefix, after
	if w.page, err = w.Bucket.List(ctx, prefix, after, 0); err == nil && !continues() {
		err = Fail("list", prefix, ErrUnavailable, errPaginationStuck)
	}
	w.loaded = err == nil
	return err
}
