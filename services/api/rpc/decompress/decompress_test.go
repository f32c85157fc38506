package decompress

import (
	"runtime"
	"testing"
)

func TestZstdWindowIsReused(t *testing.T) {
	const frame = "\x28\xb5\x2f\xfd\x00\x68\x09\x00\x00a" // declares a window of 8 MiB
	p := make(Pool, 1)
	p <- new(decoder)
	decode := func() {
		out := make([]byte, 1)
		if _, err := p.Measure(Zstd, []byte(frame[:len(frame)-1]), out, 100); err == nil {
			t.Error("a truncated frame is accepted")
		}
		if n, err := p.Measure(Zstd, []byte(frame), out, 100); n != 1 || err != nil || string(out) != "a" {
			t.Errorf("got %d bytes, %q, %v", n, out, err)
		}
	}
	decode()
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	for range 10 {
		decode()
	}
	runtime.ReadMemStats(&after)
	if after.TotalAlloc-before.TotalAlloc >= maxZstdWindow {
		t.Errorf("10 frames allocate %d bytes", after.TotalAlloc-before.TotalAlloc)
	}
}
