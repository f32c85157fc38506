package rangelog

import (
	"context"
	"errors"
	"fmt"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/journal"
	"github.com/malachilog/malachi/storage/rangelog/layout"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/storage/vfs/faultfs"
	"github.com/malachilog/malachi/storage/vfs/memfs"
	"github.com/malachilog/malachi/storage/vfs/openfiles"
)

// starved is a life of a store during which the process is out of descriptors from the nth
// operation on that needs one, for a few of them. Whoever is refused tries again. It reports
// whether that happened.
func starved(t *testing.T, n int) (fired bool) {
	synctest.Test(t, func(t *testing.T) {
		m := memfs.New(memfs.Options{})
		fs := faultfs.New(m)
		seen := 0
		fs.Inject(func(op faultfs.Op) error {
			switch op.Kind {
			case faultfs.Write, faultfs.Truncate, faultfs.Allocate, faultfs.Sync, faultfs.SyncFS, faultfs.Read,
				faultfs.Size, faultfs.Close:
				return nil // on what is open
			}
			if seen++; seen > n && seen <= n+4 {
				return vfs.ErrExhausted
			}
			return nil
		})
		again := func(what string, do func() error) {
			t.Helper()
			for range 20 {
				err := do()
				if err == nil {
					return
				}
				if !errors.Is(err, storage.ErrOverloaded) && !errors.Is(err, storage.ErrUnavailable) {
					t.Fatalf("from operation %d on: %s: %v", n, what, err)
				}
				<-time.After(time.Second) // the bubble's
			}
			t.Fatalf("from operation %d: %s fails permanently", n, what)
		}
		var s *Store
		again("start", func() (err error) {
			cfg := crashConfig()
			cfg.OpenFiles = 1
			s, err = openWith(fs, cfg)
			return err
		})
		// Alternate writing and applying with the waiting calls, so that none blocks on a lock held
		// during a backoff.
		waiting := func(what string, do func(ctx context.Context) error) {
			t.Helper()
			again(what, func() error {
				done := make(chan error, 1)
				go func() { done <- do(t.Context()) }()
				for {
					synctest.Wait()
					select {
					case err := <-done:
						return err
					default:
					}
					for s.j.Prepare() {
					}
					wrote, err := s.j.WriteGroup()
					gave, err2 := s.ApplyGroup()
					if err := errors.Join(err, err2); err != nil {
						t.Fatalf("from operation %d on: %s: %v", n, what, err)
					}
					if !wrote && !gave {
						<-time.After(time.Second) // the bubble's
					}
				}
			})
		}
		durable := func(what string, do func(done func(error)) error) {
			t.Helper()
			waiting(what, func(ctx context.Context) error { return s.await(ctx, do) })
		}
		ends := map[storage.SegmentID]storage.End{}
		extend := func(id storage.SegmentID) {
			t.Helper()
			h, b := testBatch(t, ends[id].Next(), 1, 3000)
			durable("append", func(done func(error)) error { return s.Append(id, h, b, done) })
			ends[id] = h.End()
		}
		for _, id := range []storage.SegmentID{segA, segB, segC} {
			durable("open", func(done func(error)) error { return s.Create(testHeader(t, id, 0), done) })
		}
		for range 8 { // through several journal files
			extend(segC) // whose file is closed when the next one is written
			extend(segA)
			extend(segB)
			again("checkpoint", func() error { _, err := s.Checkpoint(nil); return err })
		}
		var v FenceResponse
		waiting("fence", func(ctx context.Context) (err error) { v, err = s.Fence(ctx, segA, nil); return err })
		waiting("seal", func(ctx context.Context) error { return s.Seal(ctx, segA, v.End, v.Digest) })
		waiting("drop", func(ctx context.Context) error { return s.Drop(ctx, segB) })
		extend(segC)
		for _, id := range []storage.SegmentID{segA, segC} {
			again("read", func() error { _, err := s.Read(id, 0, ends[id], 1<<20, nil); return err })
		}
		if err := s.Failed(); err != nil {
			t.Fatalf("from operation %d on: %v", n, err)
		}
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
		fired = fs.Fired() > 0
		s, err := openOn(m.CrashClone(nil))
		if err != nil {
			t.Fatalf("from operation %d on: after a power cut: %v", n, err)
		}
		a, aerr := s.Info(segA)
		last, cerr := s.Info(segC)
		if _, berr := s.Info(segB); a.State != "sealed" || a.End != ends[segA] || last.End != ends[segC] ||
			last.Damaged != nil || !errors.Is(berr, storage.ErrUnknownSegment) {
			t.Errorf("from operation %d on: %+v %v, %+v %v, %v; want ends %d and %d",
				n, a, aerr, last, cerr, berr, ends[segA], ends[segC])
		}
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	})
	return fired
}

// Descriptor exhaustion fails only calls that need a descriptor, and only while it lasts.
func TestOutOfDescriptors(t *testing.T) {
	inv.Covers(t, "INV-R15")
	n := 0
	for ; starved(t, n) && !t.Failed(); n++ {
	}
	if n < 50 {
		t.Errorf("only %d operations needed a descriptor", n)
	}
}

// TestFewFilesForManySegments: the files of live segments that are open at a time are bounded, and
// all segments work.
func TestFewFilesForManySegments(t *testing.T) {
	inv.Covers(t, "INV-R15")
	for _, limit := range []int{10, openfiles.SyncEach + 10} { // one by one, and with a sync for all
		t.Run(fmt.Sprint(limit), func(t *testing.T) { fewFiles(t, limit) })
	}
}

func fewFiles(t *testing.T, limit int) {
	m := memfs.New(memfs.Options{})
	fs := faultfs.New(m)
	open, most := 0, 0
	fs.Inject(func(op faultfs.Op) error {
		switch {
		case len(op.Name) < len(layout.SegmentsDir) || op.Name[:len(layout.SegmentsDir)] != layout.SegmentsDir:
		case op.Kind == faultfs.Create || op.Kind == faultfs.OpenWrite:
			open++
			most = max(most, open)
		case op.Kind == faultfs.Close:
			open--
		}
		return nil
	})
	cfg := crashConfig()
	cfg.OpenFiles = limit
	s, err := openWith(fs, cfg)
	if err != nil {
		t.Fatal(err)
	}
	flush := func() {
		t.Helper()
		for {
			wrote, err := s.j.WriteGroup()
			gave, err2 := s.ApplyGroup()
			if err := errors.Join(err, err2); err != nil {
				t.Fatal(err)
			}
			if !wrote && !gave {
				break
			}
		}
		if s.j.CheckpointDue() {
			if _, err := s.Checkpoint(nil); err != nil {
				t.Fatal(err)
			}
		}
		for s.j.Prepare() {
		}
	}
	const segments = 100
	for i := range segments {
		if err := s.Create(testHeader(t, testID(uint32(i), 0), 0), func(error) {}); err != nil {
			t.Fatal(err)
		}
		flush()
	}
	for round := range 2 {
		for i := range segments {
			h, b := testBatch(t, storage.Offset(round), 1, 50)
			if err := s.Append(testID(uint32(i), 0), h, b, func(error) {}); err != nil {
				t.Fatal(err)
			}
			flush()
		}
	}
	for i := range segments {
		if got, err := s.Read(testID(uint32(i), 0), 0, 2, 1<<20, nil); err != nil || len(got) != 2 {
			t.Fatalf("segment %d: %d batches, %v", i, len(got), err)
		}
	}
	if most > limit {
		t.Errorf("%d files are open at a time", most)
	}
	if _, err := s.Checkpoint(nil); err != nil {
		t.Fatal(err)
	}
	flush()
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	if s, err = openWith(m.CrashClone(nil), cfg); err != nil {
		t.Fatal(err)
	}
	for i := range segments {
		if in, err := s.Info(testID(uint32(i), 0)); err != nil || in.End != 2 || in.Damaged != nil {
			t.Errorf("after a power cut: %+v, %v", in, err)
		}
	}
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
}

// A directory from an earlier build that exceeds the limit still opens, and recovers as segments
// are sealed.
func TestOpenSegmentsAreLimitedByCheckpointSize(t *testing.T) {
	inv.Covers(t, "INV-R15")
	synctest.Test(t, func(t *testing.T) {
		c := newScript(t, true)
		c.open()
		most := c.s.j.MaxCheckpointSegments()
		n, err := 0, error(nil)
		for ; err == nil; n++ {
			err = c.s.create(testHeader(t, testID(uint32(n), 0), 0), 0, func(error) {})
			if n%40 == 0 { // a group takes a block at least
				c.flush()
				c.checkpoint()
			}
		}
		c.flush()
		if n != most+1 || !errors.Is(err, storage.ErrOverloaded) {
			t.Fatalf("segment %d of %d: %v", n, most, err)
		}
		if err := c.s.Create(testHeader(t, testID(9999, 0), 0), nil); !errors.Is(err, storage.ErrOverloaded) {
			t.Errorf("a client opens another one: %v", err)
		}
		// An earlier build has opened more, each by an entry of the journal.
		for range 20 {
			raw := testHeader(t, testID(uint32(n), 0), 0)
			h, _, err := segment.ParseHeader(raw)
			if err != nil {
				t.Fatal(err)
			}
			r := newReplica(h, raw)
			if err := c.s.initFile(r, 1); err != nil {
				t.Fatal(err)
			}
			c.s.replicas[r.id] = r
			if err := c.s.j.Append(journal.Entry{Kind: journal.KindOpen, Segment: r.id, Data: raw}); err != nil {
				t.Fatal(err)
			}
			n++
		}
		c.flush()
		n-- // the one that was refused
		for life := range 3 {
			c.closeStore()
			c.fs = faultfs.New(c.m.CrashClone(nil))
			c.open()
			if got := len(c.s.Live()); got != n {
				t.Fatalf("life %d: %d segments of %d", life, got, n)
			}
			if _, err := c.s.Checkpoint(nil); !errors.Is(err, storage.ErrTooLarge) {
				t.Fatalf("life %d: checkpoint: %v", life, err)
			}
		}
		for ; n > most; n-- {
			if err := c.call(func(ctx context.Context) error {
				return c.s.Drop(ctx, testID(uint32(n), 0))
			}); err != nil {
				t.Fatal(err)
			}
		}
		c.checkpoint()
		if life := c.s.j.Stats().FilesInUse; life > 2 {
			t.Errorf("the checkpoint has freed nothing: %d journal files in use", life)
		}
		c.closeStore()
	})
}

// Before Linux 5.8, syncfs does not report failed writes.
func TestUnreliableSyncfsFallsBackToFsync(t *testing.T) {
	inv.Covers(t, "INV-D8")
	synctest.Test(t, func(t *testing.T) {
		c := newScript(t, true)
		c.open()
		for i := range openfiles.SyncEach + 1 {
			c.create(testID(uint32(i), 0), 0)
			c.extend(testID(uint32(i), 0), 1, 10)
		}
		c.flush()
		lost := layout.FileName(testID(7, 0))
		c.fs.InjectWith(func(op faultfs.Op) *faultfs.Fault {
			switch {
			case op.Kind == faultfs.SyncFS:
				return &faultfs.Fault{Effect: faultfs.Whole, Err: errors.ErrUnsupported}
			case op.Kind == faultfs.Sync && op.Name == lost:
				return &faultfs.Fault{Err: fmt.Errorf("written back before: %w", syscall.EIO)}
			}
			return nil
		})
		if _, err := c.s.Checkpoint(nil); !errors.Is(err, storage.ErrStorageFailed) || c.s.Failed() == nil {
			t.Errorf("a write that failed behind the sync: %v", err)
		}
		c.closeStore()
	})
}

// Sealing or dropping a file while the pool evicts it is not a disk failure.
func TestClosedWhileSynced(t *testing.T) {
	fs := faultfs.New(memfs.New(memfs.Options{}))
	var failed error
	files := openfiles.New(fs, 1, func(err error) { failed = err })
	create := func(name string) *openfiles.File {
		f, err := files.Open(fs.Create, name)
		if err != nil {
			t.Fatal(err)
		}
		return files.Add(name, f, true)
	}
	first := create("first")
	fs.Inject(func(op faultfs.Op) error {
		if op.Kind != faultfs.Sync || op.Name != "first" {
			return nil
		}
		return errors.Join(syscall.EBADF, first.Close())
	})
	create("second")
	if fs.Fired() != 1 || failed != nil {
		t.Errorf("%d faults; the storage has failed: %v", fs.Fired(), failed)
	}
}
