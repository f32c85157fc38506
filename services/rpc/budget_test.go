package rpc

import (
	"fmt"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
)

// Stalled connections cannot starve small calls.
func TestSmallCallsFindRoom(t *testing.T) {
	inv.Covers(t, "INV-O7")
	b := newBudget(384 << 20)
	for _, size := range []int64{8 << 20, 1 << 20, 300 << 10} {
		n := 0
		for b.tryAcquire(fmt.Sprint(size, n), size) {
			n++
		}
	}
	for i := range 100 {
		if !b.tryAcquire(fmt.Sprint("small ", i), 200<<10) {
			t.Fatalf("no room for small call %d: %d bytes are free", i, b.free)
		}
	}
	alone := newBudget(384 << 20)
	for alone.tryAcquire("one", 1<<20) {
	}
	if !alone.tryAcquire("another", 8<<20) {
		t.Errorf("one connection has left %d bytes", alone.free)
	}
}
