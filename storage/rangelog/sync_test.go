package rangelog

import (
	"errors"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/journal"
	"github.com/malachilog/malachi/storage/vfs"
	"github.com/malachilog/malachi/storage/vfs/faultfs"
	"github.com/malachilog/malachi/storage/vfs/memfs"
	"github.com/malachilog/malachi/storage/vfs/openfiles"
)

// openRoomyStore returns a store whose journal needs no checkpoint during a test.
func openRoomyStore(t *testing.T, fs *faultfs.FS) *Store {
	cfg := testConfig()
	cfg.Journal.FileBytes, cfg.Journal.MaxBytes = 4<<20, 64<<20
	s, err := Open(cfg, Deps{FS: fs, Logger: slog.New(slog.DiscardHandler), NewJournalID: journal.ID{9}})
	if err != nil {
		t.Fatal(err)
	}
	return s
}

// sealTogether seals n segments, whose syncs all have to wait for a slot, and returns their errors.
// ready is called once they wait.
func sealTogether(t *testing.T, s *Store, n int, ready func()) []error {
	for range maxSealSyncs {
		s.sealSyncs <- struct{}{}
	}
	errs := make([]error, n)
	var seals sync.WaitGroup
	for i := range n {
		id := testID(0, uint32(i))
		create(t, s, id, 0)
		appendBatch(t, s, id, 0, 1)
		v, err := s.Fence(t.Context(), id, nil)
		if err != nil {
			t.Fatal(err)
		}
		seals.Go(func() { errs[i] = s.Seal(t.Context(), id, v.End, v.Digest) })
	}
	synctest.Wait()
	ready()
	<-s.sealSyncs
	seals.Wait()
	return errs
}

func TestWaitingSealsShareTheirSyncs(t *testing.T) {
	const few, directories = 5, 4
	for seals, want := range map[int]int{few: few + directories, 2 * openfiles.SyncEach: 1} {
		synctest.Test(t, func(t *testing.T) {
			fs := faultfs.New(memfs.New(memfs.Options{}))
			s := openRoomyStore(t, fs)
			defer run(t, s)()
			if err := errors.Join(sealTogether(t, s, seals, func() { fs.StartTrace(false) })...); err != nil {
				t.Fatal(err)
			}
			var syncs []string
			for _, op := range fs.TakeTrace() {
				if strings.HasPrefix(op, "sync") && !strings.Contains(op, "journal") {
					syncs = append(syncs, op)
				}
			}
			if len(syncs) != want {
				t.Errorf("%d seals did %q, want %d syncs", seals, syncs, want)
			}
		})
	}
}

func TestSealDoesNotRepeatASyncThatFoundTheDiskFull(t *testing.T) {
	inv.Covers(t, "INV-D8")
	for _, kind := range []faultfs.Kind{faultfs.Sync, faultfs.SyncDir} {
		synctest.Test(t, func(t *testing.T) {
			fs := faultfs.New(memfs.New(memfs.Options{}))
			s := openRoomyStore(t, fs)
			go s.Run(t.Context()) //nolint:errcheck // it fails
			errs := sealTogether(t, s, 1, func() {
				fs.Inject(func(op faultfs.Op) error {
					if op.Kind == kind && strings.HasPrefix(op.Name, "segments") {
						return vfs.ErrNoSpace
					}
					return nil
				})
			})
			if !errors.Is(errs[0], storage.ErrStorageFailed) || s.Failed() == nil {
				t.Errorf(
					"after a failed %v, the seal returned %v, and the store has failed: %v",
					kind,
					errs[0],
					s.Failed(),
				)
			}
		})
	}
}

func TestFailedSyncOfTheFileSystemFailsAllItsSealsAndEveryLaterSync(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fs := faultfs.New(memfs.New(memfs.Options{}))
		s := openRoomyStore(t, fs)
		go s.Run(t.Context()) //nolint:errcheck // it fails
		errs := sealTogether(t, s, 2*openfiles.SyncEach, func() {
			fs.Inject(func(op faultfs.Op) error {
				if op.Kind == faultfs.SyncFS {
					return errors.New("injected")
				}
				return nil
			})
		})
		fs.Reset()
		for i, err := range append(errs, s.fs.SyncFS(".")) {
			if !errors.Is(err, storage.ErrStorageFailed) {
				t.Fatalf("call %d returned %v", i, err)
			}
		}
	})
}
