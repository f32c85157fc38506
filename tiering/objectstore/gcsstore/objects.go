package gcsstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"

	"google.golang.org/api/googleapi"
	gcs "google.golang.org/api/storage/v1"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/cloudconfig"
	"github.com/malachilog/malachi/tiering/objectstore/s3code"
)

// deleteConcurrency limits the parallel requests of one Delete.
const deleteConcurrency = 16

// newObject returns the metadata of an object to upload.
func (s *Store) newObject(op, key string, opts objectstore.PutOptions) (*gcs.Object, error) {
	class := opts.ChooseClass(s.cfg.StorageClass)
	if err := cloudconfig.CheckGCSClass(class); err != nil {
		return nil, objectstore.Fail(op, key, objectstore.ErrInvalid, err)
	}
	return &gcs.Object{Name: key, ContentType: "application/octet-stream", StorageClass: class}, nil
}

// describeObject converts the metadata in a response. The generation serves as the ETag, because a
// change of storage class or metadata leaves it unchanged.
func describeObject(op, key string, o *gcs.Object) (objectstore.Info, error) {
	if o == nil || o.Name != key {
		return objectstore.Info{}, badResponse(op, key, "the response does not describe the object")
	}
	return objectstore.Info{
		Key: key, Size: int64(o.Size), ETag: strconv.FormatInt(o.Generation, 10),
		Sum: objectstore.ParseChecksum(o.Crc32c), Modified: parseCreationTime(o),
	}, nil
}

func parseCreationTime(o *gcs.Object) time.Time {
	created, _ := time.Parse(time.RFC3339, o.TimeCreated) // zero means unknown
	return created
}

// Put implements objectstore.Bucket.
func (s *Store) Put(
	ctx context.Context, key string, c objectstore.Content, opts objectstore.PutOptions,
) (info objectstore.Info, err error) {
	if err := objectstore.CheckPut(key, c); err != nil {
		return objectstore.Info{}, err
	}
	err = sendContent("put", key, c, func(body io.Reader) (err error) {
		info, err = s.insertObject(ctx, key, body, c.CRC32C, opts)
		return err
	})
	if err != nil {
		return objectstore.Info{}, err
	}
	return objectstore.Confirm(ctx, s, "put", objectstore.WantContent(c), info)
}

// insertObject uploads body in one request. A chunk size of 0 keeps the library from buffering it,
// and from retrying, which could make a conditional put fail on its own object.
func (s *Store) insertObject(
	ctx context.Context, key string, body io.Reader, crc uint32, opts objectstore.PutOptions,
) (objectstore.Info, error) {
	object, err := s.newObject("put", key, opts)
	if err != nil {
		return objectstore.Info{}, err
	}
	// The library writes the final MIME boundary even if body fails. The checksum makes the store
	// reject the truncated object.
	object.Crc32c = objectstore.FullSum(crc).String()
	call := s.api.Objects.Insert(s.cfg.Bucket, object).Name(key).Media(body, googleapi.ChunkSize(0)).Context(ctx)
	if opts.IfAbsent {
		call.IfGenerationMatch(0)
	}
	if object, err = call.Do(); err != nil {
		return objectstore.Info{}, s.confirmExists(ctx, opts, mapError(ctx, "put", key, err))
	}
	return describeObject("put", key, object)
}

// Get implements objectstore.Bucket.
func (s *Store) Get(ctx context.Context, key string, r objectstore.Range) (io.ReadCloser, objectstore.Info, error) {
	if err := objectstore.CheckRange(key, r); err != nil {
		return nil, objectstore.Info{}, err
	}
	call := s.api.Objects.Get(s.cfg.Bucket, key).Context(ctx)
	if r.Length > 0 {
		call.Header().Set("Range", fmt.Sprintf("bytes=%d-%d", r.Offset, r.Offset+r.Length-1))
	} else if r.Offset > 0 {
		call.Header().Set("Range", fmt.Sprintf("bytes=%d-", r.Offset))
	}
	resp, err := call.Download()
	if err != nil {
		return nil, objectstore.Info{}, s.mapDownloadError(ctx, key, err)
	}
	info, n, err := describeDownload(key, r, resp.Header)
	if err != nil {
		_ = resp.Body.Close()
		return nil, objectstore.Info{}, err
	}
	return objectstore.NewBody(ctx, resp.Body, r, n, info), info, nil
}

// describeDownload returns the object's metadata and the length of the response's body.
func describeDownload(key string, r objectstore.Range, h http.Header) (info objectstore.Info, n int64, err error) {
	if h.Get("X-Goog-Stored-Content-Encoding") == "gzip" { // the store decompresses it and ignores ranges
		return info, 0, objectstore.Fail("get", key, objectstore.ErrInvalid,
			errors.New("the object has Content-Encoding gzip: copy it into the bucket again without compression"))
	}
	info = objectstore.Info{Key: key, ETag: h.Get("X-Goog-Generation")}
	info.Modified, _ = http.ParseTime(h.Get("Last-Modified")) // zero means unknown
	for hash := range strings.SplitSeq(strings.Join(h.Values("X-Goog-Hash"), ","), ",") {
		if sum, ok := strings.CutPrefix(strings.TrimSpace(hash), "crc32c="); ok {
			info.Sum = objectstore.ParseChecksum(sum)
		}
	}
	span := h.Get("Content-Range")
	if span == "" { // the body is the whole object
		size, err := strconv.ParseInt(cmp.Or(h.Get("X-Goog-Stored-Content-Length"), h.Get("Content-Length")), 10, 64)
		if err != nil || info.ETag == "" {
			return info, 0, badResponse("get", key, "the response has no content length or generation")
		}
		span = fmt.Sprintf("bytes 0-%d/%d", size-1, size)
	}
	info.Size, n, err = s3code.ContentRange(key, r, span)
	return info, n, err
}

// Head implements objectstore.Bucket.
func (s *Store) Head(ctx context.Context, key string) (objectstore.Info, error) {
	if err := objectstore.CheckKey("head", key); err != nil {
		return objectstore.Info{}, err
	}
	object, err := s.api.Objects.Get(s.cfg.Bucket, key).Context(ctx).Do()
	if err != nil {
		return objectstore.Info{}, s.mapObjectError(ctx, "head", key, err)
	}
	return describeObject("head", key, object)
}

// List implements objectstore.Bucket.
func (s *Store) List(ctx context.Context, prefix, after string, limit int) (objectstore.Page, error) {
	limit, err := objectstore.CheckList("list", prefix, after, limit)
	if err != nil {
		return objectstore.Page{}, err
	}
	// The start offset is inclusive, so the first result may have to be dropped.
	call := s.api.Objects.List(s.cfg.Bucket).Prefix(prefix).StartOffset(after).MaxResults(int64(limit) + 1).
		Fields("kind,nextPageToken,items(name,size,timeCreated)").Context(ctx)
	for token := ""; ; {
		out, err := call.PageToken(token).Do()
		if err != nil {
			return objectstore.Page{}, mapError(ctx, "list", prefix, err)
		}
		if out == nil || out.Kind != "storage#objects" {
			return objectstore.Page{}, badResponse("list", prefix, "the response is not a listing")
		}
		var found []objectstore.Info
		for _, o := range out.Items {
			if o != nil && o.Name != after {
				found = append(
					found,
					objectstore.Info{Key: o.Name, Size: int64(o.Size), Modified: parseCreationTime(o)},
				)
			}
		}
		if more := out.NextPageToken != ""; len(found) > 0 || !more {
			return objectstore.Page{Objects: found[:min(len(found), limit)], More: more || len(found) > limit}, nil
		}
		if out.NextPageToken == token {
			return objectstore.Page{}, badResponse("list", prefix, "the listing is truncated but does not advance")
		}
		token = out.NextPageToken
	}
}

// Delete implements objectstore.Bucket.
func (s *Store) Delete(ctx context.Context, keys []string) []error {
	errs, ok := objectstore.CheckDelete(keys)
	if !ok {
		return errs
	}
	var g each.ErrGroup
	g.SetLimit(deleteConcurrency)
	for i, key := range keys {
		g.Go(func() error {
			if err := s.api.Objects.Delete(s.cfg.Bucket, key).Context(ctx).Do(); err != nil {
				if err = s.mapObjectError(ctx, "delete", key, err); !errors.Is(err, objectstore.ErrNotFound) {
					errs[i] = err
				}
			}
			return nil
		})
	}
	_ = g.Wait() // results are in errs
	return errs
}
