package rangelog

import (
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/layout"
	"github.com/malachilog/malachi/storage/vfs/memfs"
)

func TestSmallAppendsAreWrittenTogetherUnlessTheyAreNeeded(t *testing.T) {
	const rounds, idleClose = 10, 50 * time.Millisecond
	end, other := storage.EndBefore(rounds), testID(9, 9)
	for name, c := range map[string]struct {
		need  func(*testing.T, *Store)
		takes time.Duration
	}{
		"idleness": {func(*testing.T, *Store) { synctest.Sleep(idleClose) }, idleClose},
		"time": {func(t *testing.T, s *Store) {
			for base := range storage.Offset(2 * gatherDelay / idleClose) {
				appendBatch(t, s, other, base, 1)
				synctest.Sleep(idleClose / 2)
			}
		}, gatherDelay},
		"a reader that is ahead": {func(t *testing.T, s *Store) {
			woken := make(chan struct{}, 1)
			defer s.Watch(other, tasks.Signal(woken))()
			_, _ = s.Read(other, 0, end, 1, nil)
			appendBatch(t, s, other, 0, 1)
			<-woken
			readAllRecords(t, s, other, 0, 1)
		}, 0},
		"a reader": {func(t *testing.T, s *Store) { readAllRecords(t, s, segA, 0, end) }, 0},
		"a search": {func(t *testing.T, s *Store) {
			if at, err := s.OffsetAt(segA, rounds); at != rounds-1 || err != nil {
				t.Errorf("found offset %d: %v", at, err)
			}
		}, 0},
		"a fence": {func(t *testing.T, s *Store) { _, _ = s.Fence(t.Context(), segA, nil) }, 0},
	} {
		synctest.Test(t, func(t *testing.T) {
			fs := memfs.New(memfs.Options{})
			s := openStore(t, fs)
			defer run(t, s)()
			create(t, s, segA, 0)
			create(t, s, segB, 0)
			create(t, s, other, 0)
			synctest.Wait()
			var writes atomic.Int32
			fs.OnOp(func(op memfs.Op) {
				if op.Kind == memfs.OpWrite && (op.Name == layout.FileName(segA) || op.Name == layout.FileName(segB)) {
					writes.Add(1)
				}
			})
			began := time.Now()
			for base := range storage.Offset(rounds) {
				appendBatch(t, s, segA, base, 1)
				appendBatch(t, s, segB, base, 1)
				synctest.Wait()
			}
			c.need(t, s)
			synctest.Wait()
			info, err := s.Info(segB)
			if took := time.Since(began); writes.Load() != 2 || info.Written != end || took != c.takes {
				t.Errorf("%s: %d writes up to %d after %v: %v", name, writes.Load(), info.Written, took, err)
			}
		})
	}
}
