package sim

import (
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/e2e/sim/world"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// exitRisks accepts exitPartly only from a restore that has left nothing out, but reports risks.
const exitRisks = -exitPartly

func hasOnlyRisks(result world.Result) bool {
	return result.ExitCode == exitPartly && strings.Contains(result.Stderr, "all topics are restored")
}

// acceptRisks returns the exit codes, besides 0, of a restore. After a clean flush there are none,
// unless a fault has prevented a watermark. A later write may belong to a transaction, as far as a
// restore can know.
func (r *run) acceptRisks(isCleanFlush bool) []int {
	isFailure := func(e world.LogEntry) bool {
		return strings.Contains(e.String(), "failed to update the watermarks") ||
			strings.Contains(e.String(), "a restore cannot prove that")
	}
	if isCleanFlush && !slices.ContainsFunc(r.world.Logs(slog.LevelInfo), isFailure) {
		return nil
	}
	return []int{exitRisks}
}

func (r *run) hasUploadsAfter(at time.Time) (found bool) {
	r.must(objectstore.Each(r.newContext(), r.bucket, "", func(o objectstore.Info) error {
		found = found || (strings.HasSuffix(o.Key, ".seg") && o.Modified.After(at))
		return nil
	}))
	return found
}
