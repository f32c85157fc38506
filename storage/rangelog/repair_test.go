package rangelog

import (
	"errors"
	"fmt"
	"io"
	"path"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/layout"
	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/storage/vfs/faultfs"
	"github.com/malachilog/malachi/storage/vfs/memfs"
)

// sealedSource is a store with one sealed segment, and what the record says of it.
func sealedSource(t *testing.T, id storage.SegmentID) (*Store, Recorded, func()) {
	t.Helper()
	s := openStore(t, memfs.New(memfs.Options{Direct: true}))
	stop := run(t, s)
	create(t, s, id, 0)
	for i := range 5 {
		appendBatch(t, s, id, storage.Offset(10*i), 10)
	}
	v, err := s.Fence(t.Context(), id, nil)
	if err != nil {
		t.Fatal(err)
	}
	if err := s.Seal(t.Context(), id, v.End, v.Digest); err != nil {
		t.Fatal(err)
	}
	return s, Recorded{v.End, v.Pos, v.Digest}, stop
}

// copyFrom fills a copy in small pieces.
func copyFrom(s *Store, id storage.SegmentID) func(io.WriterAt) error {
	return func(w io.WriterAt) error {
		for pos, total := int64(0), int64(1); pos < total; {
			data, all, err := s.ReadRaw(id, pos, 777)
			if err != nil {
				return err
			}
			if _, err := w.WriteAt(data, pos); err != nil {
				return err
			}
			pos, total = pos+int64(len(data)), all
		}
		return nil
	}
}

func TestInstalledReplicaIsVerifiedAndDurable(t *testing.T) {
	inv.Covers(t, "INV-R12", "INV-R13", "INV-R14")
	id := testID(0, 0)
	src, want, stopSrc := sealedSource(t, id)
	defer stopSrc()
	fs := memfs.New(memfs.Options{Direct: true})
	s := openStore(t, fs)
	stop := run(t, s)
	if err := s.Install(t.Context(), id, want, copyFrom(src, id)); err != nil {
		t.Fatal(err)
	}
	// A power cut that keeps nothing unsynced keeps the copy, and recovery leaves it alone.
	after := openStore(t, fs.CrashClone(nil))
	if err := after.VerifyReplica(id, want, nil); err != nil {
		t.Errorf("after a power cut: %v", err)
	}
	if info, err := after.Info(id); err != nil || info.State != "sealed" || info.End != want.End {
		t.Errorf("after a power cut: %+v, %v", info, err)
	}
	if err := after.Close(); err != nil {
		t.Error(err)
	}
	// What is there and verifies is not written again.
	err := s.Install(t.Context(), id, want, func(io.WriterAt) error { return errors.New("it is copied again") })
	if err != nil {
		t.Error(err)
	}
	got, err := s.Read(id, 0, want.End, 1<<20, nil)
	if err != nil || len(got) != 5 {
		t.Errorf("%d batches, %v", len(got), err)
	}
	stop()
}

// A repair that finds an intact file calls only RebuildIndex and VerifyReplica before it confirms.
func TestReplicaOfInterruptedInstallBecomesDurable(t *testing.T) {
	id := testID(0, 0)
	src, want, stopSrc := sealedSource(t, id)
	defer stopSrc()
	disk := memfs.New(memfs.Options{Direct: true})
	fs := faultfs.New(disk)
	s := openStore(t, fs)
	defer run(t, s)()
	fs.Inject(func(op faultfs.Op) error {
		if op.Kind == faultfs.SyncDir && op.Name == path.Dir(layout.FileName(id)) {
			return vfs.ErrExhausted
		}
		return nil
	})
	if err := s.Install(t.Context(), id, want, copyFrom(src, id)); !errors.Is(err, vfs.ErrExhausted) {
		t.Fatalf("install without file descriptors: %v", err)
	}
	fs.Reset()
	if _, err := s.RebuildIndex(id); err != nil {
		t.Fatal(err)
	}
	after := openStore(t, disk.CrashClone(nil))
	if err := errors.Join(after.VerifyReplica(id, want, nil), after.Close()); err != nil {
		t.Errorf("after a power cut: %v", err)
	}
}

func TestDropDoesNotRemoveTheDirectoryOfAnInstall(t *testing.T) {
	old, id := testID(0, 0), testID(0, 1)
	fs := faultfs.New(memfs.New(memfs.Options{Direct: true}))
	s := openStore(t, fs)
	defer run(t, s)()
	create(t, s, old, 0)
	src, want, stopSrc := sealedSource(t, id)
	defer stopSrc()
	fs.Inject(func(op faultfs.Op) error {
		if op.Kind != faultfs.Create || path.Ext(op.Name) != layout.HealSuffix || !s.dirMu.TryLock() {
			return nil // while dirMu is held, a drop waits
		}
		s.dirMu.Unlock()
		return s.Drop(t.Context(), old)
	})
	if err := s.Install(t.Context(), id, want, copyFrom(src, id)); err != nil {
		t.Error(err)
	}
}

func TestBadCopyIsNotInstalled(t *testing.T) {
	inv.Covers(t, "INV-R4", "INV-S14")
	id := testID(0, 0)
	src, want, stopSrc := sealedSource(t, id)
	defer stopSrc()
	s := openStore(t, memfs.New(memfs.Options{Direct: true}))
	defer run(t, s)()
	good := copyFrom(src, id)
	for name, c := range map[string]struct {
		want Recorded
		fill func(io.WriterAt) error
	}{
		"a flipped byte": {want, func(w io.WriterAt) error {
			if err := good(w); err != nil {
				return err
			}
			_, err := w.WriteAt([]byte{0xff}, want.Bytes-3)
			return err
		}},
		"short": {want, func(w io.WriterAt) error {
			_, err := w.WriteAt([]byte{0}, want.Bytes-1)
			return err
		}},
		"another record":      {Recorded{want.End, want.Bytes, want.Digest + 1}, good},
		"shorter than record": {Recorded{want.End + 10, want.Bytes, want.Digest}, good},
		"a source that fails": {want, func(io.WriterAt) error { return storage.ErrUnavailable }},
	} {
		if err := s.Install(t.Context(), id, c.want, c.fill); err == nil {
			t.Errorf("%s: it was installed", name)
		}
		if _, err := s.Info(id); !errors.Is(err, storage.ErrUnknownSegment) {
			t.Errorf("%s: it left something: %v", name, err)
		}
	}
	if err := s.Install(t.Context(), id, want, good); err != nil {
		t.Error(err)
	}
}

// A verified replica replaces both a corrupt sealed replica and a damaged live one.
func TestDamagedCopyIsReplaced(t *testing.T) {
	inv.Covers(t, "INV-R1")
	id := testID(0, 0)
	src, want, stopSrc := sealedSource(t, id)
	defer stopSrc()
	fs := memfs.New(memfs.Options{Direct: true})
	s := openStore(t, fs)
	defer run(t, s)()
	if err := s.Install(t.Context(), id, want, copyFrom(src, id)); err != nil {
		t.Fatal(err)
	}
	rot(t, fs, layout.FileName(id), want.Bytes-5)
	var damage *layout.FileDamage
	if err := s.VerifyReplica(id, want, nil); !errors.As(err, &damage) {
		t.Fatalf("rot is not noticed: %v", err)
	}
	if err := s.Install(t.Context(), id, want, copyFrom(src, id)); err != nil {
		t.Fatal(err)
	}
	if err := s.VerifyReplica(id, want, nil); err != nil {
		t.Error(err)
	}

	other := testID(1, 0)
	src2, want2, stop2 := sealedSource(t, other)
	defer stop2()
	create(t, s, other, 0)
	appendBatch(t, s, other, 0, 10)
	if _, err := s.Fence(t.Context(), other, nil); err != nil {
		t.Fatal(err)
	}
	if err := s.Install(t.Context(), other, want2, func(io.WriterAt) error {
		return fmt.Errorf("away: %w", storage.ErrUnavailable)
	}); err == nil {
		t.Fatal("installed from nothing")
	}
	if info, err := s.Info(other); err != nil || info.State != "fenced" || info.End != 10 {
		t.Errorf("the old copy has gone before a new one was proved: %+v, %v", info, err)
	}
	if err := s.Install(t.Context(), other, want2, copyFrom(src2, other)); err != nil {
		t.Fatal(err)
	}
	if info, err := s.Info(other); err != nil || info.State != "sealed" || info.End != want2.End {
		t.Errorf("got %+v, %v; want a sealed segment that ends at %v", info, err, want2.End)
	}
	if got, err := s.Read(other, 40, want2.End, 1<<20, nil); err != nil || len(got) != 1 || got[0].Header.Base != 40 {
		t.Errorf("%d batches, %v", len(got), err)
	}
}

// The valid prefix is exact, and InstallOwn accepts it only if it matches the metadata.
func TestValidPrefixStopsAtCorruption(t *testing.T) {
	inv.Covers(t, "INV-R12", "INV-R5")
	id := testID(0, 0)
	s, whole, stop := sealedSource(t, id)
	defer stop()
	if have, fault, err := s.ValidPrefix(id, whole.End); err != nil || fault != nil || have != whole {
		t.Fatalf("an intact copy: %+v, %v, %v", have, fault, err)
	}
	half, fault, err := s.ValidPrefix(id, 35) // within the fourth batch
	if err != nil || fault != nil || half.End != 30 || half.Bytes >= whole.Bytes {
		t.Fatalf("up to 35: %+v, %v, %v", half, fault, err)
	}
	rotAt := half.Bytes + 100
	f, err := s.fs.OpenWrite(layout.FileName(id))
	if err != nil {
		t.Fatal(err)
	}
	old := make([]byte, 1)
	if _, err := f.ReadAt(old, rotAt); err != nil {
		t.Fatal(err)
	}
	if _, err := f.WriteAt([]byte{old[0] ^ 1}, rotAt); err != nil {
		t.Fatal(err)
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	have, fault, err := s.ValidPrefix(id, whole.End)
	if err != nil || fault == nil || have != half {
		t.Fatalf("a rotten copy: %+v, %v, %v", have, fault, err)
	}
	wrong := half
	wrong.Digest++
	if err := s.InstallOwn(t.Context(), id, wrong); err == nil {
		t.Error("a front that is not what is recorded was installed")
	}
	if err := s.InstallOwn(t.Context(), id, half); err != nil {
		t.Fatal(err)
	}
	if err := s.VerifyReplica(id, half, nil); err != nil {
		t.Error(err)
	}
	if _, _, err := s.ValidPrefix(testID(0, 9), 1); !errors.Is(err, storage.ErrUnknownSegment) {
		t.Errorf("no copy: %v", err)
	}
}

func TestFailedSyncDuringAnInstallFailsTheStore(t *testing.T) {
	fs := faultfs.New(memfs.New(memfs.Options{Direct: true}))
	s := openStore(t, fs)
	defer s.Close()
	err := s.Install(t.Context(), testID(0, 0), Recorded{Bytes: 1}, func(w io.WriterAt) error {
		fs.Inject(func(faultfs.Op) error { return errors.New("input/output error") })
		defer fs.Reset()
		return w.(vfs.File).Sync()
	})
	if err == nil || s.Failed() == nil {
		t.Errorf("the install returned %v, and the store reports %v", err, s.Failed())
	}
}
