package objectstore

import (
	"context"
	"io"
	"strings"
)

// Under returns the part of b whose keys begin with prefix and a slash; callers see keys without it. "" is b itself. Prefix must
// be a valid key (CheckKey), or ErrInvalid.
func Under(b Bucket, prefix string) (Bucket, error) {
	if prefix == "" {
		return b, nil
	}
	if err := CheckKey("open", prefix); err != nil {
		return nil, err
	}
	return &under{b: b, prefix: prefix + "/"}, nil
}

type under struct {
	b      Bucket
	prefix string // ends with a slash
}

func (u *under) info(i Info, err error) (Info, error) {
	i.Key = strings.TrimPrefix(i.Key, u.prefix)
	return i, u.plain(err)
}

// plain removes the prefix from the key in err.
func (u *under) plain(err error) error {
	if e, ok := err.(*Error); ok && strings.HasPrefix(e.Key, u.prefix) {
		c := *e
		c.Key = strings.TrimPrefix(e.Key, u.prefix)
		return &c
	}
	return err
}

// full makes the store's key. An empty key stays empty, so that it is refused and not taken for the prefix.
func (u *under) full(key string) string {
	if key == "" {
		return ""
	}
	return u.prefix + key
}

func (u *under) Put(ctx context.Context, key string, c Content, opts PutOptions) (Info, error) {
	return u.info(u.b.Put(ctx, u.full(key), c, opts))
}

func (u *under) Get(ctx context.Context, key string, r Range) (io.ReadCloser, Info, error) {
	rc, i, err := u.b.Get(ctx, u.full(key), r)
	i, err = u.info(i, err)
	return rc, i, err
}

func (u *under) Head(ctx context.Context, key string) (Info, error) {
	return u.info(u.b.Head(ctx, u.full(key)))
}

func (u *under) List(ctx context.Context, prefix, after string, limit int) (Page, error) {
	page, err := u.b.List(ctx, u.prefix+prefix, u.full(after), limit)
	for i := range page.Objects {
		page.Objects[i].Key = strings.TrimPrefix(page.Objects[i].Key, u.prefix)
	}
	return page, u.plain(err)
}

func (u *under) Delete(ctx context.Context, keys []string) []error {
	full := make([]string, len(keys))
	for i, key := range keys {
		full[i] = u.full(key)
	}
	errs := u.b.Delete(ctx, full)
	for i := range errs {
		errs[i] = u.plain(errs[i])
	}
	return errs
}

func (u *under) StartUpload(ctx context.Context, key string, opts PutOptions) (Upload, error) {
	up, err := u.b.StartUpload(ctx, u.full(key), opts)
	if err != nil {
		return nil, u.plain(err)
	}
	return &underUpload{Upload: up, u: u}, nil
}

func (u *under) ResumeUpload(key, id string) Upload {
	return &underUpload{Upload: u.b.ResumeUpload(u.full(key), id), u: u}
}

func (u *under) ListUploads(ctx context.Context, prefix, after string, limit int) (UploadPage, error) {
	page, err := u.b.ListUploads(ctx, u.prefix+prefix, u.full(after), limit)
	for i := range page.Uploads {
		page.Uploads[i].Key = strings.TrimPrefix(page.Uploads[i].Key, u.prefix)
	}
	return page, u.plain(err)
}

type underUpload struct {
	Upload
	u *under
}

func (p *underUpload) Key() string { return strings.TrimPrefix(p.Upload.Key(), p.u.prefix) }

func (p *underUpload) PutPart(ctx context.Context, number int, c Content) (Part, error) {
	part, err := p.Upload.PutPart(ctx, number, c)
	return part, p.u.plain(err)
}

func (p *underUpload) Parts(ctx context.Context) ([]Part, error) {
	parts, err := p.Upload.Parts(ctx)
	return parts, p.u.plain(err)
}

func (p *underUpload) Complete(ctx context.Context, parts []Part, opts PutOptions) (Info, error) {
	return p.u.info(p.Upload.Complete(ctx, parts, opts))
}

func (p *underUpload) Abort(ctx context.Context) error { return p.u.plain(p.Upload.Abort(ctx)) }
