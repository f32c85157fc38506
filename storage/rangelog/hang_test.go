package rangelog

import (
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/layout"
	"github.com/malachilog/malachi/storage/vfs/faultfs"
	"github.com/malachilog/malachi/storage/vfs/memfs"
)

// A hung preallocation delays the first append until its timeout and blocks no other call. Appends
// resume when it returns.
func TestHangingReservation(t *testing.T) {
	inv.Covers(t, "INV-S16")
	synctest.Test(t, func(t *testing.T) {
		var hangs atomic.Bool
		back := make(chan struct{})
		fs := faultfs.New(memfs.New(memfs.Options{Direct: true}))
		fs.Inject(func(op faultfs.Op) error {
			if op.Kind == faultfs.Allocate && strings.HasPrefix(op.Name, layout.SegmentsDir) && hangs.Load() {
				<-back
			}
			return nil
		})
		s := openStore(t, fs)
		defer run(t, s)()
		create(t, s, segA, 0)
		create(t, s, segB, 0)
		for _, id := range []storage.SegmentID{segA, segB} {
			h, b := testBatch(t, 0, 1, firstReserve/2)
			if err := s.await(t.Context(), func(done func(error)) error {
				return s.Append(id, h, b, done)
			}); err != nil {
				t.Fatal(err)
			}
			synctest.Wait() // the small journal of the test has room again
		}
		hangs.Store(true)
		h, b := testBatch(t, 1, 1, firstReserve/2)
		took := func(call func() error) time.Duration {
			t.Helper()
			began := time.Now()
			if err := call(); !errors.Is(err, storage.ErrOverloaded) {
				t.Fatalf("the disk hangs: %v", err)
			}
			return time.Since(began)
		}
		add := func() error { return s.Append(segA, h, b, func(error) { t.Error("it was queued") }) }
		if d := took(add); d != 2*time.Second {
			t.Errorf("the first append waits %v", d)
		}
		if d := took(add) + took(func() error { return s.MakeRoom(segA, len(b)) }); d != 0 {
			t.Errorf("those behind it wait %v", d)
		}
		if d := took(func() error { return s.MakeRoom(segB, len(b)) }); d != 10*time.Millisecond {
			t.Errorf("another segment waits %v", d)
		}
		if err := s.QueueInRoom(segB, h, b, nil); !errors.Is(err, ErrNoRoom) {
			t.Errorf("without room: %v", err)
		}
		if v, err := s.Fence(t.Context(), segB, nil); err != nil || v.End != 1 {
			t.Errorf("fence: %+v, %v", v, err)
		}
		close(back)
		synctest.Wait()
		if err := s.MakeRoom(segA, len(b)); err != nil {
			t.Error(err)
		}
		done := make(chan error, 1)
		if err := s.QueueInRoom(segA, h, b, func(err error) { done <- err }); err != nil {
			t.Fatal(err)
		}
		s.Flush()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
}
