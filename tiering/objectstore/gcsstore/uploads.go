package gcsstore

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"slices"

	"google.golang.org/api/googleapi"
	gcs "google.golang.org/api/storage/v1"

	"github.com/malachilog/malachi/tiering/objectstore"
)

const (
	// chunkUnit must divide the size of every request of a resumable upload but the last.
	chunkUnit = 256 << 10
	// statusCanceled is the response for an aborted upload.
	statusCanceled = 499
)

// upload is a resumable upload. It sends its own requests, because the library's uploader buffers
// each chunk, retries by itself, and cannot be driven part by part.
type upload struct {
	store    *Store
	key, id  string
	ifAbsent bool
	session  string // the query that identifies the upload, which is a secret; "" once it has ended
	parts    []objectstore.Part
	sent     int64  // bytes that the store has confirmed
	tail     []byte // the bytes after those, fewer than chunkUnit, which the next request sends
}

// StartUpload implements objectstore.Bucket.
func (s *Store) StartUpload(ctx context.Context, key string, opts objectstore.PutOptions) (objectstore.Upload, error) {
	const op = "start upload"
	if err := objectstore.CheckKey(op, key); err != nil {
		return nil, err
	}
	object, err := s.newObject(op, key, opts)
	if err != nil {
		return nil, err
	}
	body, _ := json.Marshal(object) // it holds only strings
	query := url.Values{"uploadType": {"resumable"}, "name": {key}}
	if opts.IfAbsent {
		query.Set("ifGenerationMatch", "0")
	}
	header, _, err := s.sendUploadRequest(ctx, http.MethodPost, query.Encode(),
		http.Header{"Content-Type": {"application/json"}}, bytes.NewReader(body), int64(len(body)))
	if err != nil {
		return nil, s.confirmExists(ctx, opts, mapError(ctx, op, key, err))
	}
	// Only the query is used, so that requests stay on the configured endpoint.
	location, err := url.Parse(header.Get("Location"))
	if err != nil || !location.Query().Has("upload_id") {
		return nil, badResponse(op, key, "the response has no upload id")
	}
	return &upload{store: s, key: key, id: rand.Text(), ifAbsent: opts.IfAbsent, session: location.RawQuery}, nil
}

// sendUploadRequest sends size bytes of body, and returns the response's header and body.
func (s *Store) sendUploadRequest(
	ctx context.Context, method, query string, header http.Header, body io.Reader, size int64,
) (http.Header, []byte, error) {
	target := s.cfg.BaseURL() + "/upload/storage/v1/b/" + s.cfg.Bucket + "/o?" + query
	req, err := http.NewRequestWithContext(ctx, method, target, body)
	if err != nil {
		return nil, nil, err
	}
	req.Header, req.ContentLength = header, size
	req.Header.Set("X-GUploader-No-308", "yes") // acknowledge chunks with 200, not with a redirect status
	if size == 0 {
		req.TransferEncoding = []string{"identity"} // the store requires a Content-Length, even for DELETE
	}
	resp, err := s.client.Do(req)
	if err != nil {
		return nil, nil, err
	}
	defer func() { _ = resp.Body.Close() }()
	if err := googleapi.CheckResponse(resp); err != nil {
		return nil, nil, err
	}
	data, err := io.ReadAll(resp.Body)
	return resp.Header, data, err
}

func (u *upload) mapError(ctx context.Context, op string, err error) error {
	e := mapError(ctx, op, u.key, err)
	if errors.Is(e, objectstore.ErrNoBucket) || e.Status == http.StatusGone || e.Status == statusCanceled {
		e.Kind, e.Advice = objectstore.ErrNoUpload, ""
	}
	return u.store.confirmExists(ctx, objectstore.PutOptions{IfAbsent: u.ifAbsent}, e)
}

// Key implements objectstore.Upload.
func (u *upload) Key() string { return u.key }

// ID implements objectstore.Upload.
func (u *upload) ID() string { return u.id }

// IsSequential implements objectstore.Upload. A resumable upload is a single stream.
func (u *upload) IsSequential() bool { return true }

// PutPart implements objectstore.Upload. A failed part can be sent again in full, because the store
// ignores bytes at offsets that it already has.
func (u *upload) PutPart(ctx context.Context, number int, c objectstore.Content) (objectstore.Part, error) {
	const op = "put part"
	switch err := objectstore.CheckPart(u.key, number, c); {
	case err != nil:
		return objectstore.Part{}, err
	case u.session == "":
		return objectstore.Part{}, objectstore.Fail(op, u.key, objectstore.ErrNoUpload, nil)
	case number != len(u.parts)+1:
		return objectstore.Part{}, objectstore.Fail(op, u.key, objectstore.ErrInvalid,
			fmt.Errorf("part %d follows part %d: parts must be put in order", number, len(u.parts)))
	}
	pending := int64(len(u.tail)) + c.Size
	tail := make([]byte, pending%chunkUnit)
	size := pending - int64(len(tail))
	err := sendContent(op, u.key, c, func(body io.Reader) error {
		head := min(size, int64(len(u.tail)))
		chunk := io.MultiReader(bytes.NewReader(u.tail[:head]), io.LimitReader(body, size-head))
		if err := u.sendChunk(ctx, chunk, size); err != nil {
			return err
		}
		_, err := io.ReadFull(body, tail[copy(tail, u.tail[head:]):])
		return err
	})
	if err != nil {
		return objectstore.Part{}, err
	}
	part := objectstore.Part{Number: number, Size: c.Size, Sum: objectstore.FullSum(c.CRC32C)}
	u.parts = append(u.parts, part)
	u.sent += size
	u.tail = tail
	return part, nil
}

// sendChunk appends size bytes to the upload.
func (u *upload) sendChunk(ctx context.Context, chunk io.Reader, size int64) error {
	if size == 0 {
		return nil
	}
	last := u.sent + size - 1
	header, _, err := u.store.sendUploadRequest(ctx, http.MethodPut, u.session,
		http.Header{"Content-Range": {fmt.Sprintf("bytes %d-%d/*", u.sent, last)}}, chunk, size)
	if err != nil {
		return u.mapError(ctx, "put part", err)
	}
	if header.Get("Range") != fmt.Sprintf("bytes=0-%d", last) {
		return badResponse("put part", u.key, "the store did not keep the whole part")
	}
	return nil
}

// Parts implements objectstore.Upload. It sends no request.
func (u *upload) Parts(context.Context) ([]objectstore.Part, error) {
	if u.session == "" {
		return nil, objectstore.Fail("list parts", u.key, objectstore.ErrNoUpload, nil)
	}
	return slices.Clone(u.parts), nil
}

// Complete implements objectstore.Upload.
func (u *upload) Complete(
	ctx context.Context, parts []objectstore.Part, opts objectstore.PutOptions,
) (objectstore.Info, error) {
	const op = "complete"
	if u.session == "" {
		return objectstore.Info{}, objectstore.Fail(op, u.key, objectstore.ErrNoUpload, nil)
	}
	want, err := objectstore.WantParts(parts)
	if err != nil || len(parts) == 0 || !slices.Equal(parts, u.parts) || opts.IfAbsent != u.ifAbsent {
		return objectstore.Info{}, objectstore.Fail(op, u.key, objectstore.ErrInvalid,
			errors.New("the parts or options differ from those of the upload"))
	}
	span := "*"
	if len(u.tail) > 0 {
		span = fmt.Sprintf("%d-%d", u.sent, want.Size-1)
	}
	_, body, err := u.store.sendUploadRequest(ctx, http.MethodPut, u.session, http.Header{
		"Content-Range": {fmt.Sprintf("bytes %s/%d", span, want.Size)},
		"X-Goog-Hash":   {"crc32c=" + objectstore.FullSum(want.CRC32C).String()},
	}, bytes.NewReader(u.tail), int64(len(u.tail)))
	if err != nil {
		return objectstore.Info{}, u.mapError(ctx, op, err)
	}
	var object gcs.Object
	if json.Unmarshal(body, &object) != nil {
		return objectstore.Info{}, badResponse(op, u.key, "the store did not confirm the end of the upload")
	}
	info, err := describeObject(op, u.key, &object)
	if err != nil {
		return objectstore.Info{}, err
	}
	u.session = ""
	return objectstore.Confirm(ctx, u.store, op, want, info)
}

// Abort implements objectstore.Upload.
func (u *upload) Abort(ctx context.Context) error {
	if u.session == "" {
		return nil
	}
	_, _, err := u.store.sendUploadRequest(ctx, http.MethodDelete, u.session, http.Header{}, http.NoBody, 0)
	if err != nil {
		// The store responds with 499, or with another 4xx status if the upload has already failed.
		e := mapError(ctx, "abort", u.key, err)
		if e.Status/100 != 4 || errors.Is(e, objectstore.ErrThrottled) || errors.Is(e, objectstore.ErrDenied) {
			return e
		}
	}
	u.session = ""
	return nil
}
