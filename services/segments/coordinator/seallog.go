package coordinator

import (
	"context"
	"log/slog"
	"maps"
	"slices"
	"sync"

	"github.com/malachilog/malachi/storage/replication"
)

// maxSealLines is how many seals of one reason get their own log line between two summaries.
const maxSealLines = 10

// sealLog keeps a failover from logging a line for each range. The zero value is ready.
type sealLog struct {
	mu     sync.Mutex
	counts map[replication.Reason]int
}

// admit counts a seal, and reports whether it gets its own line.
func (l *sealLog) admit(why replication.Reason) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.counts == nil {
		l.counts = map[replication.Reason]int{}
	}
	l.counts[why]++
	return l.counts[why] <= maxSealLines
}

// summarize logs how many seals got no line since the last call.
func (l *sealLog) summarize(ctx context.Context, log *slog.Logger) {
	l.mu.Lock()
	counts := l.counts
	l.counts = nil
	l.mu.Unlock()
	for _, why := range slices.Sorted(maps.Keys(counts)) {
		if more := counts[why] - maxSealLines; more > 0 {
			log.InfoContext(ctx, "more segments sealed", "segments", more, "reason", string(why))
		}
	}
}
