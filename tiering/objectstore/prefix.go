package objectstore

import (
	"context"
	"io"
	"strings"
)

// WithPrefix returns the part of b whose keys begin with prefix and a slash; callers see keys
// without it. "" is b itself. Prefix must be a valid key (CheckKey), or ErrInvalid.
func WithPrefix(b Bucket, prefix string) (Bucket, error) {
	if prefix == "" {
		return b, nil
	}
	if err := CheckKey("open", prefix); err != nil {
		return nil, err
	}
	return &prefixBucket{b: b, prefix: prefix + "/"}, nil
}

type prefixBucket struct {
	b      Bucket
	prefix string // ends with a slash
}

func (u *prefixBucket) trimInfo(i Info, err error) (Info, error) {
	i.Key = strings.TrimPrefix(i.Key, u.prefix)
	return i, u.trimError(err)
}

// trimError removes the prefix from the key in err.
func (u *prefixBucket) trimError(err error) error {
	if e, ok := err.(*Error); ok && strings.HasPrefix(e.Key, u.prefix) {
		c := *e
		c.Key = strings.TrimPrefix(e.Key, u.prefix)
		return &c
	}
	return err
}

// fullKey makes the store's key. An empty key stays empty, so that it is refused and not taken for
// the prefix.
func (u *prefixBucket) fullKey(key string) string {
	if key == "" {
		return ""
	}
	return u.prefix + key
}

func (u *prefixBucket) Put(ctx context.Context, key string, c Content, opts PutOptions) (Info, error) {
	return u.trimInfo(u.b.Put(ctx, u.fullKey(key), c, opts))
}

func (u *prefixBucket) Get(ctx context.Context, key string, r Range) (io.ReadCloser, Info, error) {
	rc, i, err := u.b.Get(ctx, u.fullKey(key), r)
	i, err = u.trimInfo(i, err)
	return rc, i, err
}

func (u *prefixBucket) Head(ctx context.Context, key string) (Info, error) {
	return u.trimInfo(u.b.Head(ctx, u.fullKey(key)))
}

func (u *prefixBucket) List(ctx context.Context, prefix, after string, limit int) (Page, error) {
	page, err := u.b.List(ctx, u.prefix+prefix, u.fullKey(after), limit)
	for i := range page.Objects {
		page.Objects[i].Key = strings.TrimPrefix(page.Objects[i].Key, u.prefix)
	}
	return page, u.trimError(err)
}

func (u *prefixBucket) Delete(ctx context.Context, keys []string) []error {
	full := make([]string, len(keys))
	for i, key := range keys {
		full[i] = u.fullKey(key)
	}
	errs := u.b.Delete(ctx, full)
	for i := range errs {
		errs[i] = u.trimError(errs[i])
	}
	return errs
}

func (u *prefixBucket) StartUpload(ctx context.Context, key string, opts PutOptions) (Upload, error) {
	up, err := u.b.StartUpload(ctx, u.fullKey(key), opts)
	if err != nil {
		return nil, u.trimError(err)
	}
	return &prefixUpload{Upload: up, u: u}, nil
}

func (u *prefixBucket) ResumeUpload(key, id string) Upload {
	return &prefixUpload{Upload: u.b.ResumeUpload(u.fullKey(key), id), u: u}
}

func (u *prefixBucket) ListUploads(ctx context.Context, prefix, after string, limit int) (UploadPage, error) {
	page, err := u.b.ListUploads(ctx, u.prefix+prefix, u.fullKey(after), limit)
	for i := range page.Uploads {
		page.Uploads[i].Key = strings.TrimPrefix(page.Uploads[i].Key, u.prefix)
	}
	return page, u.trimError(err)
}

type prefixUpload struct {
	Upload
	u *prefixBucket
}

func (p *prefixUpload) Key() string { return strings.TrimPrefix(p.Upload.Key(), p.u.prefix) }

func (p *prefixUpload) PutPart(ctx context.Context, number int, c Content) (Part, error) {
	part, err := p.Upload.PutPart(ctx, number, c)
	return part, p.u.trimError(err)
}

func (p *prefixUpload) Parts(ctx context.Context) ([]Part, error) {
	parts, err := p.Upload.Parts(ctx)
	return parts, p.u.trimError(err)
}

func (p *prefixUpload) Complete(ctx context.Context, parts []Part, opts PutOptions) (Info, error) {
	return p.u.trimInfo(p.Upload.Complete(ctx, parts, opts))
}

func (p *prefixUpload) Abort(ctx context.Context) error { return p.u.trimError(p.Upload.Abort(ctx)) }
