package telemetry

import (
	"sync"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
)

const (
	// recentMinutes is the longest window of an alert.
	recentMinutes = 15
	// slowCommit is the threshold of the alert MalachiQuorumSlow.
	slowCommit = time.Second
)

type minuteCounts struct {
	minute                    int64 // since the Unix epoch
	batches, failed           uint64
	commits, slow             uint64
	rejected, refused, denied uint64
}

// recentCounts keeps the counters behind the rate alerts by minute, so that health can be assessed
// without Prometheus. It is safe for concurrent use.
type recentCounts struct {
	mu   sync.Mutex
	ring [recentMinutes]minuteCounts
}

func (r *recentCounts) add(now time.Time, count func(*minuteCounts)) {
	minute := now.Unix() / 60
	r.mu.Lock()
	defer r.mu.Unlock()
	m := &r.ring[uint64(minute)%recentMinutes]
	if m.minute != minute {
		*m = minuteCounts{minute: minute}
	}
	count(m)
}

func (r *recentCounts) addBatch(now time.Time, outcome string) {
	r.add(now, func(m *minuteCounts) {
		m.batches++
		switch outcome { // those of the alert MalachiWritesFail
		case "NO_QUORUM", "RANGE_BLOCKED", "OVERLOADED", "DISK_FULL", "STORAGE_FAILED", "UNAVAILABLE", "INTERNAL":
			m.failed++
		}
	})
}

func (r *recentCounts) addCommit(now time.Time, waited time.Duration) {
	r.add(now, func(m *minuteCounts) {
		m.commits++
		if waited > slowCommit {
			m.slow++
		}
	})
}

func (r *recentCounts) addRefusal(now time.Time, cause string) {
	r.add(now, func(m *minuteCounts) {
		if cause == "denied" {
			m.denied++
		} else if cause != "temporary" {
			m.refused++
		}
	})
}

func (r *recentCounts) list(now time.Time) (out []*intrav1.MinuteCounts) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for age := range int64(recentMinutes) {
		minute := now.Unix()/60 - age
		m := r.ring[uint64(minute)%recentMinutes]
		if m.minute != minute {
			m = minuteCounts{}
		}
		out = append(out, &intrav1.MinuteCounts{
			Batches: m.batches, FailedBatches: m.failed, Commits: m.commits, SlowCommits: m.slow,
			RejectedRecords: m.rejected, RefusedRequests: m.refused, DeniedRequests: m.denied,
		})
	}
	return out
}

// RecentMinutes returns the counts of the last 15 minutes, starting with the current one.
func (t *Telemetry) RecentMinutes() []*intrav1.MinuteCounts { return t.recent.list(time.Now()) }
