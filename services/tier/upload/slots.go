package upload

import (
	"cmp"
	"context"
	"time"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/storage"
)

const (
	// maxConcurrent limits the uploads of a broker. Each streams its file.
	maxConcurrent = 24
	// maxVerifying limits those that verify their file, which takes a core and a batch's memory.
	maxVerifying = 4

	// An upload takes a slot of its bucket's window for each slotBytes, up to maxSlots. Small
	// uploads mostly wait, whereas large ones share the bandwidth.
	slotBytes, maxSlots = 1 << 20, 8
	// firstWindow grows while a backlog fills it, and is halved after each upload that takes
	// slowUpload. On a slow link, more uploads would only delay each other until they all time out.
	firstWindow = 4 * maxSlots
	slowUpload  = time.Minute
	// A segment above usualBytes gets more time in proportion, because it is slow on any link.
	usualBytes = 256 << 20
	// minWindow keeps the link busy with one large segment while the next is verified.
	minWindow = 2 * maxSlots
)

// slots are those of one running upload.
type slots struct {
	bucket    *buckets.Bucket
	count     int
	slow      time.Duration // see slowUpload
	overdueAt time.Time     // see overdueAfter
}

// acquireSlot marks an upload as running if any slot is free, so that small segments cannot starve
// a large one.
func (u *queue) acquireSlot(seg *metadata.Segment, b *buckets.Bucket, now time.Time) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.countRunning(now, b) >= maxConcurrent || u.countSlots(b) >= cmp.Or(u.windows[b], firstWindow) {
		return false
	}
	slow := slowUpload * time.Duration(max(seg.DataBytes/usualBytes, 1))
	u.busy[seg.ID] = slots{b, int(min(1+seg.DataBytes/slotBytes, maxSlots)), slow, u.since[seg.ID].Add(overdueAfter)}
	return true
}

// countRunning counts the running uploads, except for those that wait for a failing bucket other
// than own. Called with mu held.
func (u *queue) countRunning(now time.Time, own *buckets.Bucket) (n int) {
	for _, held := range u.busy {
		if held.bucket == own || !held.bucket.IsFailing(now) {
			n++
		}
	}
	return n
}

// countSlots returns the used part of a bucket's window. Called with mu held.
func (u *queue) countSlots(b *buckets.Bucket) (n int) {
	for _, held := range u.busy {
		if held.bucket == b {
			n += held.count
		}
	}
	return n
}

// releaseSlot marks an upload as finished, and adapts the window. It wakes the loop on success;
// failures wait for the next scan.
func (u *queue) releaseSlot(id storage.SegmentID, worked bool, took time.Duration) {
	u.mu.Lock()
	defer u.mu.Unlock()
	held := u.busy[id]
	window := cmp.Or(u.windows[held.bucket], firstWindow)
	switch {
	case took >= held.slow:
		u.windows[held.bucket] = max(window/2, minWindow)
	case worked && took < held.slow/2:
		// Two uploads may join those that ran. A small one thus makes little room for large ones.
		u.windows[held.bucket] = max(window, u.countSlots(held.bucket)+2*held.count)
	}
	delete(u.busy, id)
	if worked {
		select {
		case u.freed <- struct{}{}:
		default:
		}
	}
}

// isBehind reports whether uploads could use more than they get: a window is full, or one is
// working on a backlog. Uploads that cannot run, or whose bucket fails, would gain nothing.
func (u *queue) isBehind(now time.Time) bool {
	u.mu.Lock()
	defer u.mu.Unlock()
	for _, held := range u.busy {
		isFull := u.countSlots(held.bucket) >= cmp.Or(u.windows[held.bucket], firstWindow)
		if !held.bucket.IsFailing(now) && (isFull || now.After(held.overdueAt)) {
			return true
		}
	}
	return u.countRunning(now, nil) >= maxConcurrent
}

// A copy yields for up to maxYield, so that it continues slowly on a broker that is always behind.
const maxYield, yieldPoll = 10 * time.Second, 100 * time.Millisecond

// Yield waits while this broker's uploads are behind, because their records are in no bucket yet.
// It is for work that copies objects. Errors: those of ctx.
func (s *Service) Yield(ctx context.Context) error {
	for began := time.Now(); s.queue.isBehind(time.Now()) && time.Since(began) < maxYield; {
		if err := pause.For(ctx, yieldPoll); err != nil {
			return err
		}
	}
	return nil
}
