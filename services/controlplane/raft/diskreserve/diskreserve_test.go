package diskreserve

import (
	"fmt"
	"log/slog"
	"testing"
	"testing/synctest"

	"golang.org/x/sys/unix"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage/vfs/memfs"
)

func TestWriteUsesReserveThenWaitsForSpace(t *testing.T) {
	inv.Covers(t, "INV-R7")
	synctest.Test(t, func(t *testing.T) {
		dir := memfs.New(memfs.Options{})
		r, err := Open(t.TempDir(), dir, slog.New(slog.DiscardHandler))
		if err != nil {
			t.Fatal(err)
		}
		defer r.Close()
		if err := r.Fill(); err != nil || r.IsLow() {
			t.Fatalf("short: %v, %v", r.IsLow(), err)
		}
		full := fmt.Errorf("write: %w", unix.ENOSPC)
		calls := 0
		err = r.retryWrite(func() error {
			if calls++; calls <= 3 {
				return full
			}
			return nil
		})
		if spare, serr := dir.Stat("SPARE"); err != nil || serr != nil || spare.Size != Bytes-3*releaseBytes ||
			!r.IsLow() {
			t.Fatalf("%v; the spare file has %d bytes, %v", err, spare.Size, serr)
		}
		if err := r.retryWrite(func() error { calls++; return unix.EIO }); err == nil || calls != 5 {
			t.Errorf("a failure of the disk: %v after %d calls", err, calls)
		}
		calls = 0
		err = r.retryWrite(func() error {
			if calls++; calls <= 3 {
				return fmt.Errorf("open: %w", unix.EMFILE)
			}
			return nil
		})
		if spare, serr := dir.Stat("SPARE"); err != nil || serr != nil || spare.Size != Bytes-3*releaseBytes {
			t.Errorf("out of descriptors: %v; the spare file has %d bytes, %v", err, spare.Size, serr)
		}
		space, done := make(chan struct{}), make(chan error)
		go func() {
			done <- r.retryWrite(func() error {
				select {
				case <-space:
					return nil
				default:
					return full
				}
			})
		}()
		synctest.Wait()
		r.BeginShutdown()
		<-r.Stuck()
		close(space)
		if err := <-done; err != nil {
			t.Error(err)
		}
		if err := r.Fill(); err != nil || r.IsLow() {
			t.Errorf("after that it is short: %v, %v", r.IsLow(), err)
		}
	})
}
