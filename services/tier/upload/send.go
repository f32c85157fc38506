package upload

import (
	"cmp"
	"context"
	"fmt"
	"io"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// Job is one upload.
type Job struct {
	Cluster storage.ClusterID
	Name    tiering.Name
	// End, Bytes and Digest come from the metadata and cover the header and batches.
	End          storage.End
	Bytes        int64
	Digest       storage.Digest
	StorageClass string
	// ReadOnce streams the file through memory while verifying it, for a file that is downloaded.
	ReadOnce bool
	// MD5 computes that checksum during the verification, for a driver that needs it.
	MD5 bool
	// Verifying, if not nil, is a semaphore for the verification of local files.
	Verifying chan struct{}
}

// Result is what was stored.
type Result struct {
	Key   string
	Bytes int64 // footer included
}

// Send uploads a segment file of size bytes, including its footer, without buffering it. It first
// verifies every batch and the digest, and recomputes the footer. The store must confirm the
// checksum of these verified bytes, so later corruption of the file fails the upload (INV-T13). On
// success the object is durable. Errors: storage.ErrCorrupt (the file does not match the metadata),
// or objectstore's. After an objectstore.Unknown error the object may exist, and ErrExists means
// that another upload used the key. A key must not be reused.
func Send(ctx context.Context, b objectstore.Bucket, file io.ReaderAt, size int64, job Job) (Result, error) {
	key := job.Name.Key(job.Cluster)
	opts := objectstore.PutOptions{IfAbsent: true, StorageClass: job.StorageClass}
	var err error
	if job.ReadOnce {
		_, err = objectstore.Stream(ctx, b, key, opts, func(out io.Writer) error {
			_, err := verifyContent(ctx, file, size, job, out)
			return err
		})
	} else {
		var verified io.ReaderAt
		sums := objectstore.NewSummer(size, job.MD5)
		if verified, err = verifyContent(ctx, file, size, job, sums); err == nil {
			_, err = objectstore.Send(ctx, b, key, sums.Finish(verified), objectstore.SendOptions{PutOptions: opts})
		}
	}
	if err != nil {
		return Result{}, fmt.Errorf("upload %s: %w", key, err)
	}
	return Result{Key: key, Bytes: size}, nil
}

// verifyContent verifies the file against job, and returns it with its recomputed footer. It writes
// the same bytes to out, where they are valid only if it succeeds.
func verifyContent(ctx context.Context, file io.ReaderAt, size int64, job Job, out io.Writer) (io.ReaderAt, error) {
	if job.Verifying != nil && !job.ReadOnce { // a stream would hold it while it waits for a bucket
		select {
		case job.Verifying <- struct{}{}:
			defer func() { <-job.Verifying }()
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
	h, raw, err := segment.ReadHeader(file)
	if err != nil {
		return nil, err
	}
	if h.ID != job.Name.Segment || h.Base != job.Name.Base {
		return nil, fmt.Errorf("the file holds segment %s from %d: %w", h.ID, h.Base, storage.ErrCorrupt)
	}
	t := segment.NewSummary(h, len(raw))
	if _, err := out.Write(raw); err != nil {
		return nil, err
	}
	err = segment.Scan(file, &t, min(job.Bytes, size), func(_ *batch.Header, data []byte) error {
		_, err := out.Write(data)
		return cmp.Or(err, ctx.Err())
	})
	if err != nil {
		return nil, err
	}
	// Valid checksums do not prove that this is the sealed data, because the file can be a shorter
	// or outdated replica (INV-T13).
	if t.End != job.End || t.Pos != job.Bytes || t.Digest != job.Digest {
		return nil, fmt.Errorf(
			"the file ends at offset %d with %d bytes and digest %016x, but the metadata has %d, %d and %016x: %w",
			t.End, t.Pos, uint64(t.Digest), job.End, job.Bytes, uint64(job.Digest), storage.ErrCorrupt)
	}
	// The digest does not cover the footer, so the file's own footer is not trusted.
	footer := t.Footer()
	if t.Pos+int64(len(footer)) != size {
		return nil, fmt.Errorf("the file has %d bytes, with its footer it should have %d: %w",
			size, t.Pos+int64(len(footer)), storage.ErrCorrupt)
	}
	_, err = out.Write(footer)
	return &footerOverlay{file, t.Pos, footer}, err
}

// footerOverlay replaces a file's possibly corrupt footer with a recomputed one.
type footerOverlay struct {
	file   io.ReaderAt
	data   int64 // bytes before the footer
	footer []byte
}

// ReadAt implements io.ReaderAt.
func (r *footerOverlay) ReadAt(p []byte, off int64) (n int, err error) {
	if off < r.data {
		if n, err = r.file.ReadAt(p[:min(int64(len(p)), r.data-off)], off); n == len(p) || off+int64(n) < r.data {
			return n, err
		}
	}
	at := off + int64(n) - r.data
	if at >= int64(len(r.footer)) {
		return n, io.EOF
	}
	if n += copy(p[n:], r.footer[at:]); n < len(p) {
		return n, io.EOF
	}
	return n, nil
}
