package buckets

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/tier/claim"
	"github.com/malachilog/malachi/tiering/coldread"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// Status is this broker's view of a bucket.
type Status struct {
	URL string
	// Failing is the kinds of request that fail, and the last upload error. Success clears it.
	Failing string
	// ReadFault is the last cold read error, cleared on success.
	ReadFault string
	// ReadThrottled means that the store has throttled that read.
	ReadThrottled bool
	// ReadFailedRecently is set for about five minutes after ReadFault.
	ReadFailedRecently bool
	// Fault describes why the bucket is unusable or, for the default bucket, why it failed its
	// health check.
	Fault string
	// Cold holds the cold read statistics.
	Cold coldread.Stats
}

// Status returns the status of the open buckets and of those that failed to open.
func (bs *Buckets) Status() []Status {
	bs.mu.Lock()
	defer bs.mu.Unlock()
	all := bs.statusLocked()
	fault := bs.fault
	at := bs.faultAt
	if fault == "" || at != bs.topics.Location(bs.topics.Bucket) {
		return all
	}
	for i := range all {
		if all[i].URL == at.URL {
			all[i].Fault = fault
			return all
		}
	}
	return append(all, Status{URL: at.URL, Fault: fault})
}

// statusLocked is Status without the health check result. Called with mu held.
func (bs *Buckets) statusLocked() (out []Status) {
	for at, why := range bs.failed {
		if bs.byPlace[at] == nil && bs.topics.Location(at.URL) == at {
			out = append(out, Status{URL: at.URL, Fault: why.err.Error()})
		}
	}
	for at, b := range bs.byPlace {
		if bs.topics.Location(at.URL) != at {
			continue // it has moved since
		}
		st := Status{
			URL:                at.URL,
			Cold:               b.Cold.Stats(),
			Failing:            b.describeFailures(bs.topics.CachedState().Claim(at.URL).Epoch > 0),
			ReadFault:          errorText(b.Reads.LastError()),
			ReadThrottled:      errors.Is(b.Reads.LastError(), objectstore.ErrThrottled),
			ReadFailedRecently: b.Reads.IsOpen(time.Now().Add(-5 * time.Minute)),
		}
		if b.Taken() {
			st.Fault = claim.ErrTaken.Error() + ": " + claim.Help
		} else if b.IsHung(time.Now()) {
			st.Fault = errHung.Error()
		}
		out = append(out, st)
	}
	slices.SortFunc(out, func(a, b Status) int { return strings.Compare(a.URL, b.URL) })
	return out
}

// ClusterError marks an error of the metadata or of a local disk. An upload that fails with it
// backs off, but the bucket is not reported as failing.
type ClusterError struct{ Err error }

func (e ClusterError) Error() string { return e.Err.Error() }

// Unwrap returns the marked error.
func (e ClusterError) Unwrap() error { return e.Err }

// describeFailures names the failing requests and their fixes, and then the last failed upload.
func (b *Bucket) describeFailures(isOwn bool) string {
	requests := b.faults.describe(time.Now(), isOwn)
	upload := ""
	if err := b.Writes.LastError(); !errors.As(err, new(ClusterError)) {
		upload = errorText(err)
	}
	if requests != "" && upload != "" {
		return requests + "; the last upload failed: " + upload
	}
	return cmp.Or(requests, upload, errorText(b.Fault()))
}

func errorText(err error) string {
	if err == nil {
		return ""
	}
	return err.Error()
}

// healthCheckInterval is the delay before an unhealthy bucket is checked again.
const healthCheckInterval = time.Minute

// LogLevel returns the level for logging bucket errors. It is Debug once a health check failure has
// been logged, to avoid repetition.
func (bs *Buckets) LogLevel() slog.Level {
	bs.mu.Lock()
	defer bs.mu.Unlock()
	if bs.fault != "" {
		return slog.LevelDebug
	}
	return slog.LevelWarn
}

// checkUntilHealthy checks the default bucket until it passes, logging each distinct problem once.
// Nothing waits for it.
func (bs *Buckets) checkUntilHealthy(ctx context.Context) {
	own := bs.topics.Bucket
	if own == "" || bs.deps.Examine == nil {
		return
	}
	for {
		fault, at := "", bs.topics.Location(own)
		if b, err := bs.Get(ctx, own); err != nil {
			fault = err.Error()
		} else {
			fault = bs.deps.Examine(ctx, b.opened)
		}
		if ctx.Err() != nil {
			return
		}
		bs.mu.Lock()
		before := bs.fault
		bs.fault, bs.faultAt = fault, at
		bs.mu.Unlock()
		if fault == "" {
			if before != "" {
				bs.log.InfoContext(ctx, "bucket health check passed", "bucket", own)
			}
			return
		}
		if fault != before {
			bs.log.WarnContext(ctx, "bucket health check failed; writes and local reads continue",
				"bucket", own, "fault", fault,
				"more", fmt.Sprintf("malachi doctor bucket '%s'", own))
		}
		if pause.For(ctx, healthCheckInterval) != nil {
			return
		}
	}
}
