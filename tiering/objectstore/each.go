package objectstore

import (
	"context"
	"errors"
)

// errPaginationStuck means that a truncated listing offers no way to get the next page.
var errPaginationStuck = errors.New("the listing is truncated but does not advance")

// Each calls fn for every object with the prefix, in key order, until fn fails. Like List, it may
// be stale.
func Each(ctx context.Context, b Bucket, prefix string, fn func(Info) error) error {
	return EachAfter(ctx, b, prefix, "", fn)
}

// EachAfter is Each for keys that are greater than after.
func EachAfter(ctx context.Context, b Bucket, prefix, after string, fn func(Info) error) error {
	for {
		page, err := b.List(ctx, prefix, after, 0)
		if err != nil {
			return err
		}
		from := after
		for _, o := range page.Objects {
			if err := fn(o); err != nil {
				return err
			}
			after = o.Key
		}
		if !page.More {
			return nil
		}
		if after <= from {
			return Fail("list", prefix, ErrUnavailable, errPaginationStuck)
		}
	}
}

// EachUpload calls fn for every unfinished upload whose key begins with prefix, as Each does for
// objects.
func EachUpload(ctx context.Context, b Bucket, prefix string, fn func(UploadInfo) error) error {
	for after := ""; ; {
		page, err := b.ListUploads(ctx, prefix, after, 0)
		if err != nil {
			return err
		}
		from := after
		for _, u := range page.Uploads {
			if err := fn(u); err != nil {
				return err
			}
			after = u.Key
		}
		if !page.More {
			return nil
		}
		if after <= from {
			return Fail("list uploads", prefix, ErrUnavailable, errPaginationStuck)
		}
	}
}
