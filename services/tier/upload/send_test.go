package upload

import (
	"bytes"
	"context"
	"errors"
	"io"
	"sync/atomic"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/segment/segmenttest"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
	"github.com/malachilog/malachi/tiering/objectstore/memstore"
	"github.com/malachilog/malachi/tiering/objectstore/retry"
)

var cluster = storage.ClusterID{3}

// sealed is a sealed segment's file of n batches, and the job that uploads it.
func sealed(t *testing.T, n int) ([]byte, Job) {
	t.Helper()
	id := storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{9}}, Seq: 2}
	s := segmenttest.Build(t, id, 100, n)
	return s.File, Job{
		Cluster: cluster, Name: tiering.Name{Segment: id, Base: 100, Attempt: 1}, End: s.End, Bytes: s.Bytes,
		Digest: s.Digest,
	}
}

func run(ctx context.Context, b objectstore.Bucket, file []byte, job Job) (Result, error) {
	return Send(ctx, b, bytes.NewReader(file), int64(len(file)), job)
}

// stored is what the bucket has under the job's name; nil for nothing.
func stored(t *testing.T, s *memstore.Store, job Job) []byte {
	t.Helper()
	body, _, err := s.Get(t.Context(), job.Name.Key(job.Cluster), objectstore.Whole)
	if errors.Is(err, objectstore.ErrNotFound) {
		return nil
	}
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = body.Close() }()
	b, err := io.ReadAll(body)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

// The object equals the file, with a corrupt footer repaired. Any other mismatch stores nothing.
func TestUploadMatchesMetadata(t *testing.T) {
	inv.Covers(t, "INV-T1", "INV-T13")
	file, job := sealed(t, 5)
	s := memstore.New(memstore.Config{})
	res, err := run(t.Context(), s, file, job)
	if err != nil || res.Bytes != int64(len(file)) || !bytes.Equal(stored(t, s, job), file) {
		t.Fatalf("got %+v, %v; want the whole file stored", res, err)
	}
	for at := 0; at < len(file); at += 13 {
		bad := bytes.Clone(file)
		bad[at] ^= 0x20
		s := memstore.New(memstore.Config{})
		_, err := run(t.Context(), s, bad, job)
		if got := stored(t, s, job); int64(at) >= job.Bytes {
			if err != nil || !bytes.Equal(got, file) {
				t.Fatalf("byte %d of the footer is another: %v", at, err)
			}
		} else if !errors.Is(err, storage.ErrCorrupt) || got != nil {
			t.Fatalf("byte %d is another: %v", at, err)
		}
	}
	for what, change := range map[string]func(*Job){
		"end": func(j *Job) { j.End++ }, "bytes": func(j *Job) { j.Bytes-- }, "digest": func(j *Job) { j.Digest++ },
		"segment": func(j *Job) { j.Name.Segment.Seq++ }, "base": func(j *Job) { j.Name.Base++ },
	} {
		j := job
		change(&j)
		s := memstore.New(memstore.Config{})
		if _, err := run(t.Context(), s, file, j); !errors.Is(err, storage.ErrCorrupt) || stored(t, s, j) != nil {
			t.Errorf("another %s is recorded: %v", what, err)
		}
	}
	for _, n := range []int{0, 10, len(file) / 2, len(file) - 1} {
		if _, err := run(t.Context(), memstore.New(memstore.Config{}), file[:n], job); err == nil {
			t.Errorf("the first %d bytes were uploaded", n)
		}
	}
}

// rotting returns correct bytes once, and corrupt ones afterwards.
type rotting struct {
	file []byte
	at   int64
	seen atomic.Bool
}

func (r *rotting) ReadAt(p []byte, off int64) (int, error) {
	n, err := bytes.NewReader(r.file).ReadAt(p, off)
	if off <= r.at && r.at < off+int64(n) && r.seen.Swap(true) {
		p[r.at-off] ^= 1
	}
	return n, err
}

// The file changes between verification and sending. The checksum catches it and no object remains.
func TestCorruptionAfterVerifyFailsUpload(t *testing.T) {
	inv.Covers(t, "INV-T13")
	file, job := sealed(t, 5)
	for at := range int64(len(file) - 200) {
		if at%97 != 0 {
			continue
		}
		s := memstore.New(memstore.Config{})
		if _, err := Send(t.Context(), s, &rotting{file: file, at: at}, int64(len(file)), job); err == nil ||
			stored(t, s, job) != nil {
			t.Fatalf("byte %d rotted: %v", at, err)
		}
	}
}

// Different content under the same key fails; identical content succeeds.
func TestKeyIsNeverOverwritten(t *testing.T) {
	inv.Covers(t, "INV-T3")
	file, job := sealed(t, 3)
	s := memstore.New(memstore.Config{})
	if _, err := s.Put(t.Context(), job.Name.Key(cluster), objectstore.ContentOf([]byte("another's")),
		objectstore.PutOptions{}); err != nil {
		t.Fatal(err)
	}
	if _, err := run(t.Context(), s, file, job); !errors.Is(err, objectstore.ErrExists) {
		t.Errorf("got %v, want ErrExists", err)
	}
	if got := stored(t, s, job); string(got) != "another's" {
		t.Errorf("it was overwritten by %d bytes", len(got))
	}
}

// A successful upload leaves the exact bytes. A failed one leaves those or nothing.
func TestUploadIsAtomicUnderStoreFaults(t *testing.T) {
	inv.Covers(t, "INV-T1", "INV-T9")
	file, job := sealed(t, 3)
	kinds := []memstore.FaultKind{
		memstore.Throttle503, memstore.Internal500, memstore.Denied403, memstore.Expired403, memstore.Conflict409,
		memstore.Precondition412,
		memstore.HangBefore, memstore.HangAfterHeaders, memstore.LostReply, memstore.WrongBody, memstore.Delayed,
	}
	for _, kind := range kinds {
		for _, times := range []int{1, 3, 0} {
			for _, bare := range []bool{false, true} {
				synctest.Test(t, func(t *testing.T) {
					s := memstore.New(memstore.Config{NoChecksums: bare})
					b := retry.Wrap(s, retry.Config{IdleTimeout: 5 * time.Second})
					s.Inject(memstore.Fault{Kind: kind, Op: memstore.Put, Times: times})
					ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
					defer cancel()
					_, err := run(ctx, b, file, job)
					if s.Heal() == 0 {
						t.Fatalf("fault %d did not happen", kind)
					}
					s.Reveal()
					got := stored(t, s, job)
					if (err == nil && !bytes.Equal(got, file)) ||
						(got != nil && !bytes.Equal(got, file) && kind != memstore.WrongBody) {
						t.Errorf("fault %d, %d times, without checksums %v: error %v, %d bytes of %d are there",
							kind, times, bare, err, len(got), len(file))
					}
					if err := b.Close(); err != nil {
						t.Error(err)
					}
				})
			}
		}
	}
}

func TestFooterOverlayReadsAnyRange(t *testing.T) {
	whole := []byte("header and batches, then a footer")
	r := &footerOverlay{
		file: bytes.NewReader(append(bytes.Clone(whole[:20]), "rotten       "...)), data: 20, footer: whole[20:],
	}
	if err := iotest.TestReader(io.NewSectionReader(r, 0, int64(len(whole))), whole); err != nil {
		t.Error(err)
	}
	for off := range len(whole) + 2 {
		for n := 1; n < len(whole)+2; n++ {
			got, want := make([]byte, n), make([]byte, n)
			a, err := r.ReadAt(got, int64(off))
			b, wantErr := bytes.NewReader(whole).ReadAt(want, int64(off))
			if a != b || !errors.Is(err, wantErr) || !bytes.Equal(got, want) {
				t.Fatalf("%d bytes from %d: %d, %v; want %d, %v", n, off, a, err, b, wantErr)
			}
		}
	}
}
