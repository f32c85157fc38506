package rangelog

import (
	"errors"
	"sync"
	"sync/atomic"
)

// diskWorkers limits the goroutines of one operation on many files.
const diskWorkers = 16

// forEachParallel calls fn for 0 to n-1, concurrently if n is large, because a cold start mostly
// waits for the disk.
func forEachParallel(n int, fn func(i int) error) error {
	const few = 64
	if n < few {
		return forEachWithin(1, n, fn)
	}
	return forEachWithin(diskWorkers, n, fn)
}

// forEachWithin calls fn for 0 to n-1 on at most workers goroutines, including the caller's. Each
// stops at its first error.
func forEachWithin(workers, n int, fn func(i int) error) error {
	var wg sync.WaitGroup
	var next atomic.Int64
	errs := make([]error, workers)
	work := func(w int) {
		for i := next.Add(1) - 1; i < int64(n) && errs[w] == nil; i = next.Add(1) - 1 {
			errs[w] = fn(int(i))
		}
	}
	for w := 1; w < min(workers, n); w++ {
		wg.Go(func() { work(w) })
	}
	work(0)
	wg.Wait()
	return errors.Join(errs...)
}
