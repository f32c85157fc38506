package objectstore

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"sync/atomic"

	"github.com/malachilog/malachi/internal/each"
	"github.com/malachilog/malachi/internal/sizes"
)

// SendOptions configures Send.
type SendOptions struct {
	PutOptions
	// PartSize of objects above MaxPut; 0 is SendPart. It is raised until MaxParts are enough.
	PartSize int64
}

// The sizes of Send. The buckets of the simulated cluster accept smaller parts than S3.
var (
	maxSinglePut = sizes.Get[int64]("bucket.part-bytes", MaxPut)
	sendPart     = min(SendPart, maxSinglePut)
	minSendPart  = min(MinPart, maxSinglePut)
)

// Send stores an object of any size, using a concurrent multipart upload above MaxPut. Nothing is
// buffered, so without c.Parts each part is read twice, to checksum and to send. On success the
// object is durable and was verified against c. After an unknown outcome, an identical object in
// the store counts as success, even with IfAbsent.
//
// A multipart upload is completed only if the bytes sent match c's CRC32C; otherwise it fails with
// ErrCorrupt. Failed uploads are aborted, because some stores do not list them. An upload that
// conflicts with another request at completion is restarted. IfAbsent may not be atomic for a
// multipart upload, so the caller must have reserved the key.
func Send(ctx context.Context, b Bucket, key string, c Content, opts SendOptions) (Info, error) {
	if c.Size <= maxSinglePut {
		_, err := b.Put(ctx, key, c, opts.PutOptions)
		return resolvePut(ctx, b, key, WantContent(c), err)
	}
	for conflicts := 0; ; conflicts++ {
		info, up, err := sendUpload(ctx, b, key, c, opts)
		shouldRestart := isCompleteConflict(err) && conflicts < maxConflicts
		if up != nil && err != nil && ctx.Err() == nil {
			if abortErr := up.Abort(ctx); abortErr != nil {
				return info, errors.Join(err, abortErr)
			}
		}
		if !shouldRestart {
			return info, err
		}
	}
}

// maxConflicts limits the restarts of a multipart upload after conflicts.
const maxConflicts = 3

func isCompleteConflict(err error) bool {
	e, ok := errors.AsType[*Error](err)
	return ok && e.Op == "complete" && e.Status == 409
}

// sendUpload sends an object in parts. The upload is returned if there is one.
func sendUpload(ctx context.Context, b Bucket, key string, c Content, opts SendOptions) (Info, Upload, error) {
	up, err := b.StartUpload(ctx, key, opts.PutOptions)
	if err != nil {
		return Info{}, nil, err
	}
	parts, err := sendParts(ctx, up, c, opts.PartSize)
	if err != nil {
		return Info{}, up, err
	}
	want, err := WantParts(parts)
	if err == nil && (want.CRC32C != c.CRC32C || want.Size != c.Size) {
		err = failf("complete", key, ErrCorrupt, "the uploaded parts have CRC32C %08x, expected %08x",
			want.CRC32C, c.CRC32C)
		return Info{}, nil, errors.Join(err, up.Abort(ctx))
	}
	if err != nil {
		return Info{}, up, err
	}
	info, err := completeUpload(ctx, b, up, want, opts.PutOptions)
	return info, up, err
}

// completeUpload completes and verifies a multipart upload. Some stores ignore IfAbsent here, so it
// first checks that the key is unused. That protects an earlier object, such as one whose key was
// reserved again after a metadata rollback, but does not exclude a concurrent writer.
func completeUpload(ctx context.Context, b Bucket, up Upload, want Want, opts PutOptions) (Info, error) {
	if opts.IfAbsent {
		switch _, err := b.Head(ctx, up.Key()); {
		case err == nil:
			return Info{}, Fail("complete", up.Key(), ErrExists, nil)
		case errors.Is(err, ErrDenied):
			// S3, which enforces IfAbsent, may hide a missing key if s3:ListBucket is restricted.
		case !errors.Is(err, ErrNotFound):
			return Info{}, err
		}
	}
	_, err := up.Complete(ctx, want.Parts, opts)
	return resolvePut(ctx, b, up.Key(), want, err)
}

// resolvePut verifies the object after a put that succeeded or had an unknown outcome.
func resolvePut(ctx context.Context, b Bucket, key string, want Want, put error) (Info, error) {
	if put != nil && (!Unknown(put) || ctx.Err() != nil) {
		return Info{}, put
	}
	info, err := verifyAcknowledged(ctx, b, key, want, put == nil)
	if put != nil && err != nil {
		return Info{}, put // the outcome is still unknown
	}
	return info, err
}

// verifyAcknowledged is Verify after a put. It maps ErrNotFound to ErrUnavailable, because the
// object may not be visible yet. If the driver has confirmed the content, it is not read again.
func verifyAcknowledged(ctx context.Context, b Bucket, key string, want Want, confirmed bool) (Info, error) {
	info, err := verify(ctx, b, key, want, confirmed)
	if errors.Is(err, ErrNotFound) {
		err = failf("put", key, ErrUnavailable, "the store accepted the object, but it is not visible yet: %s", err)
	}
	return info, err
}

// Confirm lets a driver verify a put, using the response (info) if conclusive, then HEAD, then a
// full read.
func Confirm(ctx context.Context, b Bucket, op string, want Want, info Info) (Info, error) {
	ok, err := want.Confirms(op, info.Key, info.Size, info.Sum)
	if err != nil || ok {
		return info, err
	}
	_, err = verifyAcknowledged(ctx, b, info.Key, want, false)
	return info, err
}

func choosePartSize(total, wanted int64) int64 {
	return max(cmp.Or(wanted, sendPart), minSendPart, (total+MaxParts-1)/MaxParts)
}

// sumPart returns the part at off, if all but the last have size bytes.
func (c Content) sumPart(ctx context.Context, off, size int64) (Content, error) {
	if c.Parts != nil {
		return c.Parts[off/size], nil
	}
	return SumContent(ctx, c.Bytes, off, min(size, c.Size-off))
}

// maxPartsInFlight limits the concurrent requests of one Send.
const maxPartsInFlight = 4

// sendParts starts no part after a failure. It interrupts none either, because a store could keep
// an interrupted part that arrives after the upload was aborted.
func sendParts(ctx context.Context, up Upload, c Content, size int64) ([]Part, error) {
	size = choosePartSize(c.Size, size)
	if c.Parts != nil {
		size = c.Parts[0].Size
	}
	inFlight := maxPartsInFlight
	if up.IsSequential() {
		inFlight = 1
	}
	parts := make([]Part, (c.Size+size-1)/size)
	var failure atomic.Pointer[error]
	each.Run(len(parts), inFlight, func(i int) {
		if failure.Load() != nil {
			return
		}
		var err error
		if parts[i], err = putPart(ctx, up, c, i+1, size); err != nil {
			failure.CompareAndSwap(nil, &err)
		}
	})
	if err := failure.Load(); err != nil {
		return nil, *err
	}
	return parts, nil
}

func putPart(ctx context.Context, up Upload, c Content, number int, size int64) (Part, error) {
	part, err := c.sumPart(ctx, int64(number-1)*size, size)
	if errors.Is(err, io.ErrUnexpectedEOF) {
		return Part{}, failf("put part", up.Key(), ErrCorrupt, "content is shorter than the declared %d bytes", c.Size)
	}
	if err != nil {
		return Part{}, fmt.Errorf("read part %d of %q: %w", number, up.Key(), err)
	}
	p, err := up.PutPart(ctx, number, part)
	// A store without checksums reports none. The read-back of the whole object needs it.
	p.Sum = FullSum(part.CRC32C)
	return p, err
}

// Verify returns nil if the object at key matches want, using HEAD or, without a checksum, a full
// read. ErrNotFound and ErrCorrupt are definite; other errors are inconclusive.
func Verify(ctx context.Context, b Bucket, key string, want Want) (Info, error) {
	return verify(ctx, b, key, want, false)
}

func verify(ctx context.Context, b Bucket, key string, want Want, headOnly bool) (Info, error) {
	info, err := b.Head(ctx, key)
	if err != nil {
		return Info{}, err
	}
	confirmed, err := want.Confirms("head", key, info.Size, info.Sum)
	if err != nil || confirmed || headOnly {
		return info, err
	}
	return info, ReadBack(ctx, b, key, want)
}

// ReadBack reads an object and compares it: ErrCorrupt if its bytes are not the wanted ones.
func ReadBack(ctx context.Context, b Bucket, key string, want Want) (err error) {
	rc, info, err := b.Get(ctx, key, Whole)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, rc.Close()) }()
	if info.Size != want.Size {
		return failf("read back", key, ErrCorrupt, "%d bytes, expected %d", info.Size, want.Size)
	}
	sum := crc32.New(castagnoli)
	if _, err := io.CopyBuffer(onlyWriter{sum}, rc, make([]byte, min(sumBuffer, want.Size+1))); err != nil {
		return err
	}
	if sum.Sum32() != want.CRC32C {
		return failf("read back", key, ErrCorrupt, "CRC32C %08x, expected %08x", sum.Sum32(), want.CRC32C)
	}
	return nil
}

type onlyWriter struct{ io.Writer }

// DeleteAndVerify deletes keys and confirms each deletion with a HEAD request. The result for a key
// that still exists is ErrStillThere.
func DeleteAndVerify(ctx context.Context, b Bucket, keys []string) []error {
	errs := b.Delete(ctx, keys)
	checks := NewPipeline(ctx)
	defer checks.Stop()
	for i, key := range keys {
		if errs[i] != nil {
			continue
		}
		_ = checks.Add(0, func(ctx context.Context) func() error { // the errors are in errs
			_, err := b.Head(ctx, key)
			return func() error {
				if err == nil {
					errs[i] = Fail("delete", key, ErrStillThere, nil)
				} else if !errors.Is(err, ErrNotFound) {
					errs[i] = err
				}
				return nil
			}
		})
	}
	_ = checks.Wait()
	return errs
}
