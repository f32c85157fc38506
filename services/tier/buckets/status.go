package buckets

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/tier/claim"
	"github.com/malachilog/malachi/tiering/coldread"
)

// Status is what this broker knows of a bucket.
type Status struct {
	URL string
	// Failing is why the last upload failed, if none has worked since.
	Failing string
	// ReadFault is why the last read for a reader failed, if none has worked since.
	ReadFault string
	// Fault is why the bucket cannot be opened, or what it was found not to do as it should, if it is the broker's own.
	Fault string
	// Cold are the figures of reads from its objects.
	Cold coldread.Stats
}

// Status tells of the open buckets, and of those that cannot be opened, by URL.
func (bs *Buckets) Status() []Status {
	bs.mu.Lock()
	defer bs.mu.Unlock()
	all, fault, at := bs.known(), bs.fault, bs.faultAt
	if fault == "" || at != bs.topics.Place(bs.topics.Bucket) {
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

// known is Status without what examine has found. Called with mu held.
func (bs *Buckets) known() (out []Status) {
	for at, why := range bs.failed {
		if bs.byPlace[at] == nil && bs.topics.Place(at.URL) == at {
			out = append(out, Status{URL: at.URL, Fault: why.err.Error()})
		}
	}
	for at, b := range bs.byPlace {
		if bs.topics.Place(at.URL) != at {
			continue // it has moved since
		}
		st := Status{URL: at.URL, Cold: b.Cold.Stats(), Failing: text(b.Writes.LastError()), ReadFault: text(b.Reads.LastError())}
		if b.Taken() {
			st.Fault = claim.ErrTaken.Error() + ": " + claim.Help
		} else if b.Hangs(time.Now()) {
			st.Fault = errHangs.Error()
		}
		if st.Failing == "" {
			st.Failing = text(b.Bucket.Fault())
		}
		out = append(out, st)
	}
	slices.SortFunc(out, func(a, b Status) int { return strings.Compare(a.URL, b.URL) })
	return out
}

func text(err error) string {
	if err == nil {
		return ""
	}
	return err.Error()
}

// examineAgain is how long a bucket that was found at fault waits for the next look.
const examineAgain = time.Minute

// Level is that of failures of the broker's own bucket: once its fault was told, others of the same cause are no news.
func (bs *Buckets) Level() slog.Level {
	bs.mu.Lock()
	defer bs.mu.Unlock()
	if bs.fault != "" {
		return slog.LevelDebug
	}
	return slog.LevelWarn
}

// examine tries out the broker's own bucket until it does what Malachi needs, and tells each fault once. Nothing waits for it.
func (bs *Buckets) examine(ctx context.Context) {
	own := bs.topics.Bucket
	if own == "" || bs.deps.Examine == nil {
		return
	}
	for {
		fault, at := "", bs.topics.Place(own)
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
				bs.log.InfoContext(ctx, "the bucket does what it should now", "bucket", own)
			}
			return
		}
		if fault != before {
			bs.log.WarnContext(ctx, "the bucket does not do what it should; writes and local reads go on", "bucket", own, "fault", fault,
				"more", fmt.Sprintf("malachi doctor bucket '%s'", own))
		}
		if pause.For(ctx, examineAgain) != nil {
			return
		}
	}
}
