package keys

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/keyindex"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// partBytes is the size of the parts of a large run. Some stores need them to be equal.
const partBytes = 16 << 20

func (s *Service) keyOf(id storage.RangeID, run metadata.KeyRun) string {
	return tiering.RunName{Range: id, Version: run.Version, Nonce: run.Nonce}.Key(s.deps.Buckets.Cluster)
}

// objectReader reads parts of an object. A missing or truncated one is storage.ErrCorrupt.
func (s *Service) objectReader(ctx context.Context, url, key string) keyindex.ReadFunc {
	return func(at uint64, n int) ([]byte, error) {
		b, err := s.deps.Buckets.Get(ctx, url)
		if err != nil {
			return nil, err
		}
		body, _, err := b.Get(ctx, key, objectstore.Range{Offset: int64(at), Length: int64(n)})
		if err != nil {
			return nil, buckets.ToStorageError(err)
		}
		data := make([]byte, n)
		_, err = io.ReadFull(body, data)
		return data, buckets.ToStorageError(errors.Join(err, body.Close()))
	}
}

// writeObject stores what write produces, and holds one part of it in memory. The sweep removes
// what a failure leaves behind.
func (s *Service) writeObject(ctx context.Context, url, key string, write func(io.Writer) error) error {
	b, err := s.deps.Buckets.Get(ctx, url)
	if err == nil {
		err = b.Wait(ctx) // so that no run is built for a bucket that refuses it
	}
	if err != nil {
		return err
	}
	w := &objectWriter{ctx: ctx, bucket: b, key: key}
	if err = write(w); err == nil {
		err = w.finish()
	}
	if err != nil && w.upload != nil {
		err = errors.Join(err, w.upload.Abort(ctx))
	}
	if err != nil {
		return fmt.Errorf("write %q: %w", key, err)
	}
	return nil
}

// objectWriter starts a multipart upload once it has more than one part. It holds a context because
// it lives for one upload.
type objectWriter struct {
	ctx    context.Context
	bucket objectstore.Bucket
	key    string
	buffer []byte
	upload objectstore.Upload
	parts  []objectstore.Part
}

// Write implements io.Writer.
func (w *objectWriter) Write(p []byte) (_ int, err error) {
	for w.buffer = append(w.buffer, p...); err == nil && len(w.buffer) > partBytes; {
		err = w.putPart(w.buffer[:partBytes])
		w.buffer = append(w.buffer[:0], w.buffer[partBytes:]...)
	}
	return len(p), err
}

func (w *objectWriter) putPart(data []byte) error {
	if w.upload == nil {
		upload, err := w.bucket.StartUpload(w.ctx, w.key, objectstore.PutOptions{})
		if err != nil {
			return err
		}
		w.upload = upload
	}
	content := objectstore.ContentOf(data)
	part, err := w.upload.PutPart(w.ctx, len(w.parts)+1, content)
	part.Sum = objectstore.FullSum(content.CRC32C) // a store without checksums reports none
	w.parts = append(w.parts, part)
	return err
}

func (w *objectWriter) finish() (err error) {
	if w.upload == nil {
		_, err = w.bucket.Put(w.ctx, w.key, objectstore.ContentOf(w.buffer), objectstore.PutOptions{})
	} else if err = w.putPart(w.buffer); err == nil {
		_, err = w.upload.Complete(w.ctx, w.parts, objectstore.PutOptions{})
	}
	return err
}
