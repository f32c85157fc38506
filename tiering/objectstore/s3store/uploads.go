package s3store

import (
	"context"
	"strconv"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/s3"
	"github.com/aws/aws-sdk-go-v2/service/s3/types"

	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/cloudconfig"
	"github.com/malachilog/malachi/tiering/objectstore/multipart"
)

// uploads sends the requests of multipart uploads.
type uploads struct{ s *Store }

// Start implements multipart.Client.
func (u uploads) Start(ctx context.Context, key string, opts objectstore.PutOptions) (string, error) {
	class, err := u.s.storageClass("start upload", key, opts)
	if err != nil {
		return "", err
	}
	in := &s3.CreateMultipartUploadInput{
		Bucket: &u.s.cfg.Bucket, Key: &key, ContentType: aws.String("application/octet-stream"), StorageClass: class,
		ServerSideEncryption: types.ServerSideEncryption(u.s.cfg.SSE), SSEKMSKeyId: optional(u.s.cfg.KMSKey),
	}
	if u.s.cfg.Checksums == cloudconfig.CRC32C {
		in.ChecksumAlgorithm = types.ChecksumAlgorithmCrc32c
	}
	out, err := u.s.client.CreateMultipartUpload(ctx, in)
	if err != nil {
		return "", u.s.mapError(ctx, "start upload", key, err)
	}
	return aws.ToString(out.UploadId), nil
}

// PutPart implements multipart.Client.
func (u uploads) PutPart(
	ctx context.Context, key, id string, number int, body *objectstore.Sender, c objectstore.Content,
) (objectstore.Part, error) {
	crc, md5sum, err := u.s.checksumHeaders(ctx, c)
	if err != nil {
		return objectstore.Part{}, contentError(ctx, "put part", key, err)
	}
	out, err := u.s.client.UploadPart(ctx, &s3.UploadPartInput{
		Bucket: &u.s.cfg.Bucket, Key: &key, UploadId: &id, PartNumber: aws.Int32(int32(number)),
		Body: body, ContentLength: &c.Size, ChecksumCRC32C: crc, ContentMD5: md5sum,
	}, u.s.unsigned...)
	if err != nil {
		return objectstore.Part{}, u.s.mapError(ctx, "put part", key, err)
	}
	return objectstore.Part{Sum: parseChecksum(out.ChecksumCRC32C, ""), Tag: aws.ToString(out.ETag)}, nil
}

// Parts implements multipart.Client.
func (u uploads) Parts(
	ctx context.Context, key, id string, after int,
) (parts []objectstore.Part, more bool, err error) {
	in := &s3.ListPartsInput{
		Bucket: &u.s.cfg.Bucket, Key: &key, UploadId: &id, MaxParts: aws.Int32(objectstore.MaxList),
	}
	if after > 0 {
		in.PartNumberMarker = aws.String(strconv.Itoa(after))
	}
	out, err := u.s.client.ListParts(ctx, in)
	if err != nil {
		return nil, false, u.s.mapError(ctx, "list parts", key, err)
	}
	for _, p := range out.Parts {
		parts = append(parts, objectstore.Part{
			Number: int(aws.ToInt32(p.PartNumber)),
			Size:   aws.ToInt64(p.Size),
			Sum:    parseChecksum(p.ChecksumCRC32C, ""),
			Tag:    aws.ToString(p.ETag),
		})
	}
	return parts, aws.ToBool(out.IsTruncated), nil
}

// Complete implements multipart.Client.
func (u uploads) Complete(
	ctx context.Context, key, id string, parts []objectstore.Part, ifAbsent bool,
) (objectstore.Info, error) {
	list := make([]types.CompletedPart, len(parts))
	for i, p := range parts {
		list[i] = types.CompletedPart{PartNumber: aws.Int32(int32(p.Number)), ETag: aws.String(p.Tag)}
		if u.s.cfg.Checksums == cloudconfig.CRC32C && p.Sum.Kind == objectstore.Full {
			list[i].ChecksumCRC32C = aws.String(p.Sum.String())
		}
	}
	out, err := u.s.client.CompleteMultipartUpload(ctx, &s3.CompleteMultipartUploadInput{
		Bucket:          &u.s.cfg.Bucket,
		Key:             &key,
		UploadId:        &id,
		IfNoneMatch:     ifNoneMatch(ifAbsent),
		MultipartUpload: &types.CompletedMultipartUpload{Parts: list},
	})
	if err != nil {
		return objectstore.Info{}, u.s.mapError(ctx, "complete", key, err)
	}
	return objectstore.Info{ETag: aws.ToString(out.ETag), Sum: parseChecksum(out.ChecksumCRC32C, out.ChecksumType)}, nil
}

// Abort implements multipart.Client.
func (u uploads) Abort(ctx context.Context, key, id string) error {
	_, err := u.s.client.AbortMultipartUpload(ctx, &s3.AbortMultipartUploadInput{
		Bucket: &u.s.cfg.Bucket, Key: &key, UploadId: &id,
	})
	return u.s.mapError(ctx, "abort", key, err)
}

// List implements multipart.Client.
func (u uploads) List(
	ctx context.Context, prefix string, after multipart.Marker, limit int,
) (page objectstore.UploadPage, next multipart.Marker, err error) {
	out, err := u.s.client.ListMultipartUploads(ctx, &s3.ListMultipartUploadsInput{
		Bucket:         &u.s.cfg.Bucket,
		Prefix:         optional(prefix),
		KeyMarker:      optional(after.Key),
		UploadIdMarker: optional(after.ID),
		MaxUploads:     aws.Int32(int32(limit)),
	})
	if err != nil {
		return page, next, u.s.mapError(ctx, "list uploads", prefix, err)
	}
	for _, p := range out.Uploads {
		page.Uploads = append(page.Uploads, objectstore.UploadInfo{
			Key: aws.ToString(p.Key), ID: aws.ToString(p.UploadId), Started: aws.ToTime(p.Initiated),
		})
	}
	page.More = aws.ToBool(out.IsTruncated)
	return page, multipart.Marker{Key: aws.ToString(out.NextKeyMarker), ID: aws.ToString(out.NextUploadIdMarker)}, nil
}

// Confirm implements multipart.Client.
func (u uploads) Confirm(
	ctx context.Context, op string, want objectstore.Want, info objectstore.Info,
) (objectstore.Info, error) {
	return u.s.confirm(ctx, op, want, info)
}
