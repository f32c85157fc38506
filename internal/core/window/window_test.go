package window

import (
	"testing"
	"time"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// addBatches adds n batches of one record and one byte, at the zero time.
func addBatches(w *Window, n int) {
	for range n {
		at := w.End()
		b := &Batch{Header: batch.Header{Base: at, Records: 1}, Entries: []Entry{{[]byte("k"), at}}, Bytes: 1}
		w.Extend([]*Batch{b}, at+1, 0)
	}
}

func TestBusyRangeLeavesQuietRangeItsWindow(t *testing.T) {
	pool := NewPool(100)
	quiet, busy := pool.Open(time.Time{}), pool.Open(time.Time{})
	addBatches(quiet, 10)
	addBatches(busy, 1000)
	if quiet.Start() != 0 || busy.Start() != 910 {
		t.Errorf("the quiet window starts at %d, and the busy window at %d", quiet.Start(), busy.Start())
	}
}

func TestLongWindowIsReadInParts(t *testing.T) {
	w := NewPool(1 << 20).Open(time.Time{})
	addBatches(w, 2*maxReadBatches+1)
	for at := storage.Offset(0); at < w.End(); {
		batches, to, _ := w.Read(at, 0, time.Time{})
		if len(batches) != int(to-at) || len(batches) > maxReadBatches || batches[0].Header.Base != at {
			t.Fatalf("%d batches from %d to %d", len(batches), at, to)
		}
		at = to
	}
}

func TestWindowWithoutFeedsExpires(t *testing.T) {
	var began time.Time
	pool := NewPool(100)
	idle := pool.Open(began)
	addBatches(idle, 10)
	if !idle.Expire(began.Add(Retention-1)) || pool.Bytes() != 10 {
		t.Error("the window has expired early")
	}
	if idle.Expire(began.Add(Retention)) || pool.Bytes() != 0 {
		t.Error("the window has outlasted its retention")
	}
	busy := pool.Open(began)
	addBatches(busy, 101)
	if busy.Expire(began) {
		t.Error("the window continues to read a busy range for nobody")
	}
}
