package load

import (
	"slices"
	"sync"
	"time"

	"github.com/HdrHistogram/hdrhistogram-go"
)

const slowest = 5 * time.Minute

// Recorder collects latencies, in microseconds to three digits. Safe for concurrent use.
type Recorder struct {
	mu sync.Mutex
	h  *hdrhistogram.Histogram
}

// NewRecorder returns an empty Recorder.
func NewRecorder() *Recorder { return &Recorder{h: hdrhistogram.New(1, slowest.Microseconds(), 3)} }

// Record adds a latency, capped at five minutes.
func (r *Recorder) Record(d time.Duration) {
	us := min(max(d.Microseconds(), 1), slowest.Microseconds())
	r.mu.Lock()
	defer r.mu.Unlock()
	_ = r.h.RecordValue(us) // it is within the bounds
}

// Latency summarizes a distribution, in microseconds.
type Latency struct {
	Count int64   `json:"count"`
	Mean  float64 `json:"meanUs"`
	P50   int64   `json:"p50Us"`
	P90   int64   `json:"p90Us"`
	P99   int64   `json:"p99Us"`
	P999  int64   `json:"p999Us"`
	Max   int64   `json:"maxUs"`
}

// Summary merges recorders, which must no longer be in use. It returns nil if they are empty.
func Summary(recorders ...*Recorder) *Latency {
	h := hdrhistogram.New(1, slowest.Microseconds(), 3)
	for _, r := range recorders {
		h.Merge(r.h)
	}
	if h.TotalCount() == 0 {
		return nil
	}
	return &Latency{
		Count: h.TotalCount(),
		Mean:  h.Mean(),
		P50:   h.ValueAtQuantile(50),
		P90:   h.ValueAtQuantile(90),
		P99:   h.ValueAtQuantile(99),
		P999:  h.ValueAtQuantile(99.9),
		Max:   h.Max(),
	}
}

// Median returns the median of the results of one or more runs.
func Median(values []float64) float64 {
	v := slices.Sorted(slices.Values(values))
	return (v[(len(v)-1)/2] + v[len(v)/2]) / 2
}
