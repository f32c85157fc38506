package catchup

import "time"

const (
	// WindowCalls is the most full-sized catch-up requests in flight between two brokers: one that
	// the receiver writes, and the next.
	WindowCalls = 2

	minRequestBytes   = 64 << 10
	firstRequestBytes = 256 << 10
	maxRequestBytes   = 4 << 20
	// requestTime is how long a request should take. It is far below the timeout, so that a link
	// can lose most of its bandwidth without wasting a request.
	requestTime = time.Second
	// maxTimeout lets the largest batch cross a link of 1 Mbit/s.
	maxTimeout = 2 * time.Minute
)

// Window fits the size and timeout of catch-up requests to the speed of a link. The zero value is
// ready for use.
type Window struct{ limit int }

// Limit returns the bytes for the next request. A single batch may be larger.
func (w *Window) Limit() int {
	if w.limit == 0 {
		return firstRequestBytes
	}
	return w.limit
}

// Timeout returns how long to wait for a request of the given size.
func (w *Window) Timeout(bytes int) time.Duration {
	expected := requestTime * time.Duration(bytes) / time.Duration(w.Limit())
	return min(5*requestTime+3*expected, maxTimeout)
}

// Completed records a successful request.
func (w *Window) Completed(bytes int, took time.Duration) {
	limit := w.Limit()
	if bytes < limit/2 && took <= requestTime {
		return // it says nothing about the bandwidth
	}
	fits := int64(bytes) * int64(requestTime) / int64(max(took, time.Millisecond))
	w.resize(int(min(max(fits, int64(limit/4)), int64(2*limit))))
}

// Failed records a request that achieved nothing. The link may have changed, so the window starts
// small again.
func (w *Window) Failed() { w.resize(min(w.Limit()/2, firstRequestBytes)) }

func (w *Window) resize(limit int) { w.limit = min(max(limit, minRequestBytes), maxRequestBytes) }
