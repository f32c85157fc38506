package miniostore

import (
	"context"
	"net/http"

	"github.com/minio/minio-go/v7"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/multipart"
)

// uploads sends the requests of multipart uploads.
type uploads struct{ s *Store }

// Start implements multipart.Client.
func (u uploads) Start(ctx context.Context, key string, opts objectstore.PutOptions) (string, error) {
	opts.IfAbsent = false // evaluated by Complete
	id, err := u.s.core.NewMultipartUpload(ctx, u.s.cfg.Bucket, key,
		u.s.putOptions(opts, map[string]string{"x-amz-checksum-algorithm": "CRC32C"}))
	return id, u.s.mapError(ctx, "start upload", key, err)
}

// PutPart implements multipart.Client.
func (u uploads) PutPart(
	ctx context.Context, key, id string, number int, body *objectstore.Sender, c objectstore.Content,
) (objectstore.Part, error) {
	out, err := u.s.core.PutObjectPart(ctx, u.s.cfg.Bucket, key, id, number, body, c.Size, minio.PutObjectPartOptions{
		CustomHeader:         http.Header{http.CanonicalHeaderKey(crcHeader): {objectstore.FullSum(c.CRC32C).String()}},
		DisableContentSha256: true,
	})
	return objectstore.Part{Sum: parseChecksum(out.ChecksumCRC32C, ""), Tag: out.ETag}, u.s.mapError(ctx, "put part",
		key, err)
}

// Parts implements multipart.Client.
func (u uploads) Parts(
	ctx context.Context, key, id string, after int,
) (parts []objectstore.Part, more bool, err error) {
	out, err := u.s.core.ListObjectParts(ctx, u.s.cfg.Bucket, key, id, after, objectstore.MaxList)
	for _, p := range out.ObjectParts {
		parts = append(parts, objectstore.Part{
			Number: p.PartNumber, Size: p.Size, Sum: parseChecksum(p.ChecksumCRC32C, ""), Tag: p.ETag,
		})
	}
	return parts, out.IsTruncated, u.s.mapError(ctx, "list parts", key, err)
}

// Complete implements multipart.Client.
func (u uploads) Complete(
	ctx context.Context, key, id string, parts []objectstore.Part, ifAbsent bool,
) (objectstore.Info, error) {
	list := make([]minio.CompletePart, len(parts))
	for i, p := range parts {
		list[i] = minio.CompletePart{PartNumber: p.Number, ETag: p.Tag}
		if p.Sum.Kind == objectstore.Full {
			list[i].ChecksumCRC32C = p.Sum.String()
		}
	}
	put := minio.PutObjectOptions{}
	if ifAbsent {
		put.SetMatchETagExcept("*")
	}
	out, err := u.s.core.CompleteMultipartUpload(ctx, u.s.cfg.Bucket, key, id, list, put)
	return objectstore.Info{ETag: out.ETag, Sum: parseChecksum(out.ChecksumCRC32C, out.ChecksumMode)}, u.s.mapError(ctx,
		"complete", key, err)
}

// Abort implements multipart.Client.
func (u uploads) Abort(ctx context.Context, key, id string) error {
	return u.s.mapError(ctx, "abort", key, u.s.core.AbortMultipartUpload(ctx, u.s.cfg.Bucket, key, id))
}

// List implements multipart.Client.
func (u uploads) List(
	ctx context.Context, prefix string, after multipart.Marker, limit int,
) (page objectstore.UploadPage, next multipart.Marker, err error) {
	out, err := u.s.core.ListMultipartUploads(ctx, u.s.cfg.Bucket, prefix, after.Key, after.ID, "", limit)
	for _, p := range out.Uploads {
		page.Uploads = append(page.Uploads, objectstore.UploadInfo{Key: p.Key, ID: p.UploadID, Started: p.Initiated})
	}
	page.More = out.IsTruncated
	return page, multipart.Marker{Key: out.NextKeyMarker, ID: out.NextUploadIDMarker}, u.s.mapError(ctx, "list uploads",
		prefix, err)
}

// Confirm implements multipart.Client.
func (u uploads) Confirm(
	ctx context.Context, op string, want objectstore.Want, info objectstore.Info,
) (objectstore.Info, error) {
	return objectstore.Confirm(ctx, u.s, op, want, info)
}
