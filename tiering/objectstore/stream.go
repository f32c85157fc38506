package objectstore

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/malachilog/malachi/internal/sizes"
)

// streamPart is the part size of Stream. Some stores need the parts to be equal. It is small,
// because a broker's heap grows to four times its live data, but allows a key index of 64 GiB.
var streamPart = sizes.Get("bucket.part-bytes", 7<<20)

// Stream is like Send for an object that write produces, and returns its size. It holds one part in
// memory.
func Stream(
	ctx context.Context, b Bucket, key string, opts PutOptions, write func(io.Writer) error,
) (size int64, err error) {
	w := &streamWriter{ctx: ctx, bucket: b, key: key, opts: opts}
	if err = write(w); err == nil {
		err = w.finish()
	}
	if err != nil && w.upload != nil {
		err = errors.Join(err, w.upload.Abort(ctx))
	}
	if err != nil {
		return 0, fmt.Errorf("write %q: %w", key, err)
	}
	return w.size, nil
}

// streamWriter starts a multipart upload once it has more than one part. It holds a context because
// it lives for one upload.
type streamWriter struct {
	ctx    context.Context
	bucket Bucket
	key    string
	opts   PutOptions
	size   int64
	buffer []byte
	upload Upload
	parts  []Part
}

// Write implements io.Writer.
func (w *streamWriter) Write(p []byte) (_ int, err error) {
	w.size += int64(len(p))
	for w.buffer = append(w.buffer, p...); err == nil && len(w.buffer) > streamPart; {
		err = w.putPart(w.buffer[:streamPart])
		w.buffer = append(w.buffer[:0], w.buffer[streamPart:]...)
	}
	return len(p), err
}

func (w *streamWriter) putPart(data []byte) error {
	if w.upload == nil {
		upload, err := w.bucket.StartUpload(w.ctx, w.key, w.opts)
		if err != nil {
			return err
		}
		w.upload = upload
	}
	content := ContentOf(data)
	part, err := w.upload.PutPart(w.ctx, len(w.parts)+1, content)
	part.Sum = FullSum(content.CRC32C) // a store without checksums reports none
	w.parts = append(w.parts, part)
	return err
}

func (w *streamWriter) finish() error {
	if w.upload == nil {
		_, err := Send(w.ctx, w.bucket, w.key, ContentOf(w.buffer), SendOptions{PutOptions: w.opts})
		return err
	}
	if err := w.putPart(w.buffer); err != nil {
		return err
	}
	want, err := WantParts(w.parts)
	if err != nil {
		return err
	}
	_, err = completeUpload(w.ctx, w.bucket, w.upload, want, w.opts)
	return err
}
