package router

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/rangelog/reader"
)

const (
	// lagWait is how long a read waits for committed records to reach a follower, which is often
	// outside the quorum. After a wait in vain, no read waits for that broker during lagPenalty.
	lagWait, lagPenalty = 50 * time.Millisecond, time.Second
	// A follower that does not respond within hungAfter gets no reads during hungPenalty.
	hungAfter, hungPenalty = time.Second, 30 * time.Second
	// maxFollowerBytes limits one read, as a primary does.
	maxFollowerBytes = 4 << 20
)

// InZone is a Router that reads open segments from a replica in this broker's zone.
type InZone struct{ *Router }

// Read has the contract of Router.Read. The committed end still comes from the primary, during the
// call, so a follower never decides what is visible. A segment has a single writer, so whatever a
// follower holds below that end is what the primary holds.
func (r InZone) Read(
	ctx context.Context, seg *metadata.Segment, from storage.Offset, maxBytes int, alloc func(n int) []byte,
) ([]reader.Batch, storage.End, error) {
	if _, ok := r.findFollower(seg); !ok {
		return r.Router.Read(ctx, seg, from, maxBytes, alloc)
	}
	committed, err := r.Committed(ctx, seg)
	if err != nil || !committed.Holds(from) {
		return nil, committed, err
	}
	return r.ReadBelow(ctx, seg, from, committed, maxBytes, alloc)
}

// ReadBelow is Read for a caller who knows that the segment is committed up to an end, so that a
// follower can serve it without a call to the primary. Other sources can return more.
func (r InZone) ReadBelow(
	ctx context.Context, seg *metadata.Segment, from storage.Offset, committed storage.End, maxBytes int,
	alloc func(n int) []byte,
) ([]reader.Batch, storage.End, error) {
	if r.isFollowing(seg) {
		if got := r.deps.Followed.ReadFollowed(seg, from, committed, min(maxBytes, maxFollowerBytes)); len(got) > 0 {
			return got, committed, nil
		}
	}
	if follower, ok := r.findFollower(seg); ok {
		got := r.readFollower(ctx, followerRead{follower, seg.ID, from, committed, min(maxBytes, maxFollowerBytes)})
		if len(got) > 0 {
			return got, committed, nil
		}
		if err := ctx.Err(); err != nil { // the primary must not be reported as unreachable
			return nil, 0, err
		}
	}
	return r.Router.Read(ctx, seg, from, maxBytes, alloc)
}

// FindLocalEnd returns the committed end that the watch of a remote open segment has last reported,
// if ReadBelow can serve from an offset below it without a remote call. Like a result of Grown, it
// can lack recent writes.
func (r InZone) FindLocalEnd(seg *metadata.Segment, from storage.Offset) (_ storage.End, ok bool) {
	if !slices.Contains(seg.Replicas[1:], r.cfg.Self) {
		return 0, false
	}
	end, known := r.tails.useEnd(seg.ID)
	if !known || !end.Holds(from) {
		return 0, false
	}
	// Committed batches that have not arrived yet are for the next pass, which Grown allows.
	return r.findLocalPart(seg, from, end)
}

// findLocalPart returns how far ReadBelow can serve the committed batches of a followed segment
// without a remote call, if it can serve the first of them.
func (r *Router) findLocalPart(seg *metadata.Segment, from storage.Offset, end storage.End) (_ storage.End, ok bool) {
	if r.isFollowing(seg) {
		if cached, ok := r.deps.Followed.FindFollowedEnd(seg, from); ok {
			return min(end, cached), true
		}
	}
	// Each read of a slow disk would wait before it asks the primary, one range after another.
	if follower, ok := r.findFollower(seg); !ok || follower != r.cfg.Self || r.lagging.has(follower) {
		return 0, false
	}
	return end, r.deps.Store.DurableEnd(seg.ID) >= end
}

// isFollowing reports whether this broker can cache an open segment of another primary.
func (r *Router) isFollowing(seg *metadata.Segment) bool {
	isOpen := seg.State == metadata.SegmentOpen
	return r.deps.Followed != nil && isOpen && slices.Contains(seg.Replicas[1:], r.cfg.Self)
}

func (r *Router) findFollower(seg *metadata.Segment) (storage.BrokerID, bool) {
	near := func(b storage.BrokerID) bool { return b == r.cfg.Self || r.deps.Near(b) } // also without zones
	return chooseFollower(seg, r.cfg.Self, near, func(b storage.BrokerID) bool {
		return r.deps.Impaired(b) || r.hung.has(b)
	})
}

// chooseFollower returns a near follower of an open segment whose primary is not near. It prefers
// self.
func chooseFollower(
	seg *metadata.Segment, self storage.BrokerID, near, avoid func(storage.BrokerID) bool,
) (follower storage.BrokerID, ok bool) {
	if seg.State != metadata.SegmentOpen || near(seg.Primary()) {
		return 0, false
	}
	for _, b := range seg.Replicas[1:] {
		if (!ok || b == self) && near(b) && !avoid(b) {
			follower, ok = b, true
		}
	}
	return follower, ok
}

// followerRead asks a follower for committed batches.
type followerRead struct {
	broker    storage.BrokerID
	id        storage.SegmentID
	from      storage.Offset
	committed storage.End
	maxBytes  int
}

// readFollower returns nil if the follower fails, lags or hangs. A read of the local disk cannot be
// interrupted, so it runs on another goroutine, with memory that may outlive the request.
func (r *Router) readFollower(ctx context.Context, read followerRead) []reader.Batch {
	result := make(chan []reader.Batch, 2)
	if !r.work.Start(func(ctx context.Context) {
		overdue := time.AfterFunc(hungAfter, func() { // even if the caller has a shorter deadline
			r.hung.add(read.broker, hungPenalty)
			result <- nil
		})
		defer overdue.Stop()
		var got []reader.Batch
		r.deps.Supervisor.Guard(ctx, "follower-read", func() { got = r.awaitFollower(ctx, read) })
		result <- got
	}) {
		return nil
	}
	select {
	case got := <-result:
		return got
	case <-ctx.Done():
		return nil
	}
}

// awaitFollower repeats a read until the follower has its first batch, for at most lagWait. Another
// broker is polled.
func (r *Router) awaitFollower(ctx context.Context, read followerRead) []reader.Batch {
	written := make(chan struct{}, 1)
	if read.broker == r.cfg.Self {
		defer r.deps.Local.Watch(read.id, tasks.Signal(written))()
	}
	backoff := pause.Backoff{First: time.Millisecond, Max: lagWait / 5}
	for began := time.Now(); ; {
		got, err := r.tryFollower(ctx, read)
		if len(got) > 0 || (err != nil && !errors.Is(err, storage.ErrBeyondEnd)) || r.lagging.has(read.broker) {
			return got
		}
		if time.Since(began) >= lagWait {
			r.lagging.add(read.broker, lagPenalty)
			return nil
		}
		select {
		case <-written:
		case <-time.After(backoff.Next()):
		}
	}
}

func (r *Router) tryFollower(ctx context.Context, read followerRead) ([]reader.Batch, error) {
	limit := read.committed // a follower also holds records that may never commit (INV-C8)
	if read.broker == r.cfg.Self {
		defer r.awaitTurn(ctx, read.broker, max(int64(read.maxBytes), usualBatchBytes))()
		return r.deps.Store.Read(read.id, read.from, limit, read.maxBytes, nil)
	}
	got, _, err := r.readRemote(ctx, read.broker, &intrav1.ReadRequest{
		Segment: rpc.SegmentKey(read.id), From: uint64(read.from), Limit: uint64(limit),
		MaxBytes: uint32(read.maxBytes),
	})
	return got, err
}

// penalties is a set of brokers whose entries expire. It is safe for concurrent use.
type penalties struct{ until sync.Map }

func (p *penalties) add(b storage.BrokerID, d time.Duration) { p.until.Store(b, time.Now().Add(d)) }

func (p *penalties) has(b storage.BrokerID) bool {
	until, ok := p.until.Load(b)
	return ok && time.Now().Before(until.(time.Time))
}
