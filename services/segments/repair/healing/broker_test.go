package healing

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"testing"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/journal"
	"github.com/malachilog/malachi/storage/rangelog"
	"github.com/malachilog/malachi/storage/segment/segmenttest"
	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/storage/vfs/memfs"
)

var id = storage.SegmentID{Range: storage.RangeID{Topic: storage.TopicUID{1}}}

// broker has an in-memory disk and serves its replicas to peers.
type broker struct {
	*Healer
	id    storage.BrokerID
	fs    *memfs.FS
	store *rangelog.Store
}

func (b *broker) ReadRaw(_ context.Context, id storage.SegmentID, pos int64, n int) ([]byte, int64, error) {
	return b.store.ReadRaw(id, pos, n)
}

// brokers returns n connected brokers.
func brokers(t *testing.T, n int) []*broker {
	t.Helper()
	all := make([]*broker, n)
	for i := range all {
		b := &broker{id: storage.BrokerID(i + 1), fs: memfs.New(memfs.Options{Direct: true})}
		var err error
		b.store, err = rangelog.Open(rangelog.Config{
			Journal: journal.Config{FileBytes: 256 << 10, MaxBytes: 4 << 20}, DiskReserve: 1,
		},
			rangelog.Deps{FS: b.fs, Logger: slog.New(slog.DiscardHandler), NewJournalID: journal.ID{byte(b.id)}})
		if err != nil {
			t.Fatal(err)
		}
		ctx, cancel := context.WithCancel(context.Background())
		done := make(chan error, 1)
		go func() { done <- b.store.Run(ctx) }()
		t.Cleanup(func() {
			cancel()
			if err := errors.Join(<-done, b.store.Close()); err != nil {
				t.Error(err)
			}
		})
		b.Healer = New(Deps{
			Self: b.id, Store: b.store, Logger: slog.New(slog.DiscardHandler),
			Impaired: func(storage.BrokerID) bool { return false },
			Peer: func(id storage.BrokerID) (Peer, error) {
				if int(id) > n {
					return nil, fmt.Errorf("broker %s is away: %w", id, storage.ErrUnavailable)
				}
				return all[id-1], nil
			},
		})
		all[i] = b
	}
	return all
}

// inBucket is the object of a segment.
type inBucket struct {
	data []byte
	err  error
}

func (b inBucket) Open(context.Context, *metadata.Segment) (io.ReaderAt, error) {
	return bytes.NewReader(b.data), b.err
}

// sealedOn stores a sealed segment on brokers and returns its metadata.
func sealedOn(t *testing.T, made segmenttest.Sealed, on ...*broker) *metadata.Segment {
	t.Helper()
	seg := &metadata.Segment{
		ID: id, State: metadata.SegmentSealed, End: made.End, DataBytes: uint64(made.Bytes), Digest: made.Digest,
		Object: &metadata.Object{Attempt: 1},
	}
	for _, b := range on {
		b.deps.Objects = inBucket{data: made.File}
		if err := b.Heal(t.Context(), seg); err != nil {
			t.Fatal(err)
		}
	}
	seg.Object = nil
	for _, b := range on {
		b.deps.Objects = nil
		seg.Replicas = append(seg.Replicas, b.id)
	}
	return seg
}

// corruptByte changes a byte of a broker's segment file.
func corruptByte(t *testing.T, b *broker, at int64) {
	t.Helper()
	var f vfs.File
	err := walk(b.fs, "segments", func(name string) (err error) {
		f, err = b.fs.OpenWrite(name)
		return err
	})
	if err != nil || f == nil {
		t.Fatal("no segment file", err)
	}
	one := make([]byte, 1)
	_, err = f.ReadAt(one, at)
	one[0] ^= 0x40
	_, werr := f.WriteAt(one, at)
	if err := errors.Join(err, werr, f.Close()); err != nil {
		t.Fatal(err)
	}
}

// walk calls fn for each file under a directory.
func walk(fs vfs.FS, dir string, fn func(name string) error) error {
	entries, err := fs.List(dir)
	for _, e := range entries {
		if err != nil {
			break
		}
		if name := dir + "/" + e.Name; e.Dir {
			err = walk(fs, name, fn)
		} else {
			err = fn(name)
		}
	}
	return err
}

// shorten cuts bytes off the end of a broker's segment file.
func shorten(t *testing.T, b *broker, n int64) {
	t.Helper()
	err := walk(b.fs, "segments", func(name string) error {
		f, err := b.fs.OpenWrite(name)
		if err != nil {
			return err
		}
		size, err := f.Size()
		return errors.Join(err, f.Truncate(size-n), f.Close())
	})
	if err != nil {
		t.Fatal(err)
	}
}
