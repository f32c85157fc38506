// Package multipart implements objectstore.Upload on S3 multipart requests. It holds the
// validation, verification and pagination that the S3 drivers share; each driver sends the requests
// with its own library.
//
// It keeps no state and is safe for concurrent use.
package multipart

import (
	"context"
	"errors"

	"github.com/malachilog/malachi/tiering/objectstore"
)

// Client sends one request per call. Arguments are already validated. Errors must be
// *objectstore.Error.
type Client interface {
	Start(ctx context.Context, key string, opts objectstore.PutOptions) (id string, err error)
	// PutPart sends body, which reads c, and returns the response's tag and checksum.
	PutPart(
		ctx context.Context, key, id string, number int, body *objectstore.Sender, c objectstore.Content,
	) (objectstore.Part, error)
	// Parts returns one page of the parts after the given number.
	Parts(ctx context.Context, key, id string, after int) (parts []objectstore.Part, more bool, err error)
	// Complete returns the object's ETag and checksum.
	Complete(ctx context.Context, key, id string, parts []objectstore.Part, ifAbsent bool) (objectstore.Info, error)
	Abort(ctx context.Context, key, id string) error
	// List returns one page of uploads after a marker, and the next marker if there are more.
	List(
		ctx context.Context, prefix string, after Marker, limit int,
	) (page objectstore.UploadPage, next Marker, err error)
	// Confirm verifies that the store has what was sent.
	Confirm(ctx context.Context, op string, want objectstore.Want, info objectstore.Info) (objectstore.Info, error)
}

// Marker is a pagination position: after this upload, or after all uploads of Key if ID is empty.
type Marker struct{ Key, ID string }

// Uploads implements the multipart methods of objectstore.Bucket.
type Uploads struct{ Client Client }

// StartUpload implements objectstore.Bucket.
func (u Uploads) StartUpload(ctx context.Context, key string, opts objectstore.PutOptions) (objectstore.Upload, error) {
	if err := objectstore.CheckKey("start upload", key); err != nil {
		return nil, err
	}
	id, err := u.Client.Start(ctx, key, opts)
	if err != nil {
		return nil, err
	}
	if id == "" {
		return nil, objectstore.Fail("start upload",
			key, objectstore.ErrUnavailable, errors.New("the response has no upload id"))
	}
	return u.ResumeUpload(key, id), nil
}

// ResumeUpload implements objectstore.Bucket.
func (u Uploads) ResumeUpload(key, id string) objectstore.Upload { return &upload{u.Client, key, id} }

// ListUploads implements objectstore.Bucket.
func (u Uploads) ListUploads(ctx context.Context, prefix, after string, limit int) (objectstore.UploadPage, error) {
	limit, err := objectstore.CheckList("list uploads", prefix, after, limit)
	if err != nil {
		return objectstore.UploadPage{}, err
	}
	for at := (Marker{Key: after}); ; {
		page, next, err := u.Client.List(ctx, prefix, at, limit)
		if err != nil {
			return objectstore.UploadPage{}, err
		}
		if len(page.Uploads) > 0 || !page.More {
			return page.WholeKeys(), nil
		}
		if next.Key <= at.Key {
			return objectstore.UploadPage{}, objectstore.Fail("list uploads",
				prefix, objectstore.ErrUnavailable, errors.New("the listing is truncated but does not advance"))
		}
		at = next
	}
}

// upload is a multipart upload of a store.
type upload struct {
	client  Client
	key, id string
}

// Key implements objectstore.Upload.
func (u *upload) Key() string { return u.key }

// ID implements objectstore.Upload.
func (u *upload) ID() string { return u.id }

// IsSequential implements objectstore.Upload.
func (u *upload) IsSequential() bool { return false }

// PutPart implements objectstore.Upload.
func (u *upload) PutPart(ctx context.Context, number int, c objectstore.Content) (objectstore.Part, error) {
	if err := errors.Join(objectstore.CheckUpload("put part", u.key, u.id),
		objectstore.CheckPart(u.key, number, c)); err != nil {
		return objectstore.Part{}, err
	}
	body := objectstore.NewSender(c)
	p, err := u.client.PutPart(ctx, u.key, u.id, number, body, c)
	if err != nil {
		return objectstore.Part{}, body.AttributeError("put part", u.key, err)
	}
	p.Number, p.Size = number, c.Size
	// If the store reports no checksum, the whole object is read back after Complete.
	_, err = objectstore.WantContent(c).Confirms("put part", u.key, p.Size, p.Sum)
	return p, err
}

// Parts implements objectstore.Upload.
func (u *upload) Parts(ctx context.Context) ([]objectstore.Part, error) {
	if err := objectstore.CheckUpload("list parts", u.key, u.id); err != nil {
		return nil, err
	}
	var parts []objectstore.Part
	for last := 0; ; last = parts[len(parts)-1].Number {
		page, more, err := u.client.Parts(ctx, u.key, u.id, last)
		if err != nil {
			return nil, err
		}
		parts = append(parts, page...)
		if !more {
			return parts, nil
		}
		if len(page) == 0 || len(parts) > objectstore.MaxParts {
			return nil, objectstore.Fail("list parts",
				u.key, objectstore.ErrUnavailable, errors.New("the part listing does not terminate"))
		}
	}
}

// Complete implements objectstore.Upload.
func (u *upload) Complete(
	ctx context.Context, parts []objectstore.Part, opts objectstore.PutOptions,
) (objectstore.Info, error) {
	if err := errors.Join(objectstore.CheckUpload("complete", u.key, u.id),
		objectstore.CheckComplete(u.key, parts)); err != nil {
		return objectstore.Info{}, err
	}
	info, err := u.client.Complete(ctx, u.key, u.id, parts, opts.IfAbsent)
	if err != nil {
		return objectstore.Info{}, err
	}
	info.Key = u.key
	for _, p := range parts {
		info.Size += p.Size
	}
	want, err := objectstore.WantParts(parts)
	if err != nil { // the caller knows no checksums to compare with
		return info, nil
	}
	return u.client.Confirm(ctx, "complete", want, info)
}

// Abort implements objectstore.Upload.
func (u *upload) Abort(ctx context.Context) error {
	err := objectstore.CheckUpload("abort", u.key, u.id)
	if err == nil {
		err = u.client.Abort(ctx, u.key, u.id)
	}
	if errors.Is(err, objectstore.ErrNoUpload) {
		return nil
	}
	return err
}
