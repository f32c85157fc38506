package replication

import (
	"errors"
	"fmt"

	"github.com/malachilog/malachi/storage"
)

// ResponseKind classifies a replica's response to an append.
type ResponseKind uint8

// Response kinds. Gap and Busy come from a lagging replica. ResponseFenced and later kinds are
// permanent: the replica accepts no further appends.
const (
	ResponseOK  ResponseKind = iota + 1 // everything below End is durable on it
	ResponseGap                         // the append began beyond End, its own end
	// Not now: overloaded, no space, or not verified since its restart; its own end is End.
	ResponseBusy
	ResponseUnknown // it never opened the segment, or has dropped it
	ResponseFenced
	ResponseSealed
	ResponseFailed  // its storage has failed
	ResponseDamaged // it is corrupt
)

// Response is a replica's response to an append. End is set only for OK, Gap and Busy: a fenced or
// sealed replica never reports its end to a primary (INV-D10).
type Response struct {
	Kind ResponseKind
	End  storage.End
}

// ResponseFor maps the result of a local append to a response. If err is nil, end is durable;
// otherwise it is the replica's queued end. ok is false for errors unrelated to the replica's
// state, such as a corrupt or canceled request, which the primary treats as a lost call.
func ResponseFor(err error, end storage.End) (a Response, ok bool) {
	switch {
	case err == nil:
		return Response{ResponseOK, end}, true
	case errors.Is(err, storage.ErrStorageFailed):
		return Response{Kind: ResponseFailed}, true
	case errors.Is(err, storage.ErrFenced):
		return Response{Kind: ResponseFenced}, true
	case errors.Is(err, storage.ErrSealed):
		return Response{Kind: ResponseSealed}, true
	case errors.Is(err, storage.ErrDamaged):
		return Response{Kind: ResponseDamaged}, true
	case errors.Is(err, storage.ErrUnknownSegment):
		return Response{Kind: ResponseUnknown}, true
	case errors.Is(err, storage.ErrGap):
		return Response{ResponseGap, end}, true
	case errors.Is(err, storage.ErrOverloaded), errors.Is(err, storage.ErrDiskFull),
		errors.Is(err, storage.ErrUnavailable),
		errors.Is(err, storage.ErrStaleBoot):
		return Response{ResponseBusy, end}, true
	}
	return Response{}, false
}

// permanentError returns the error for a permanent rejection, or nil.
func (a Response) permanentError() error {
	switch a.Kind {
	case ResponseFenced:
		return storage.ErrFenced
	case ResponseSealed:
		return storage.ErrSealed
	case ResponseFailed:
		return storage.ErrStorageFailed
	case ResponseDamaged:
		return storage.ErrDamaged
	}
	return nil
}

// Verdict is the primary's next action after a response.
type Verdict uint8

// Verdicts.
const (
	VerdictCount Verdict = iota + 1 // pass End to Primary.Confirm, then call Send
	VerdictShip                     // nothing was confirmed; call Send to resend
	VerdictPause                    // back off, then call Resume
	VerdictGone                     // permanent failure; call Primary.MarkFailed
)

// Limits of one follower of one segment.
type Limits struct {
	// Live is how many bytes may be appended and not yet confirmed before the follower leaves the
	// live path: the primary then keeps no bytes in memory for it, and what it lacks is read from
	// the primary's own log. 0: 8 MiB.
	Live int64
	// Calls is the maximum number of calls in flight. Default 2.
	Calls int
}

// followerMarks is how finely a Follower knows which bytes are confirmed: to 1/followerMarks of
// Limits.Live.
const followerMarks = 32

// mark maps an end offset to the number of bytes below it.
type mark struct {
	end storage.End
	pos int64
}

// Follower tracks, on the primary, the replication progress of one other replica and decides what
// to send next. It holds no data: the caller reads batches from memory (see RetainFrom) or from its
// log. Followers never block each other.
//
// A follower is live, behind (more than Limits.Live is unconfirmed; it catches up from the log
// until half of that remains), paused (busy, unreachable or not yet opened; until Resume), or gone
// (permanently failed).
type Follower struct {
	limits         Limits
	next           storage.End // everything appended lies below
	pos            int64       // bytes appended
	confirmed      storage.End // highest end that the replica acknowledged
	confirmedBytes int64       // a lower bound
	cursor         storage.End // everything below was sent or is already on the replica
	attempt        uint32      // incremented on rewind, so that older calls do not move cursor
	calls          int
	opened         bool
	paused         bool
	behind         bool
	failure        error
	head, n        int
	marks          [followerMarks]mark // a ring, oldest first from head
}

// Call identifies an append request in flight.
type Call struct {
	from, end storage.End
	confirmed storage.End // confirmed when it was sent
	attempt   uint32
}

// NewFollower returns the state of an empty replica of a segment that starts at base.
func NewFollower(base storage.Offset, limits Limits) *Follower {
	if limits.Live <= 0 {
		limits.Live = 8 << 20
	}
	if limits.Calls <= 0 {
		limits.Calls = 2
	}
	b := storage.EndBefore(base)
	return &Follower{limits: limits, next: b, confirmed: b, cursor: b}
}

// Appended records that the primary accepted a batch of the given size, ending at end. It uses
// constant memory even if the follower is slow or down.
func (f *Follower) Appended(end storage.End, bytes int64) {
	if end <= f.next {
		return
	}
	f.next, f.pos = end, f.pos+bytes
	if f.n == 0 {
		f.head = 0 // so that a follower that keeps up touches only the first mark
	}
	if f.n == 0 || f.pos-f.newestMark().pos >= f.limits.Live/followerMarks {
		if f.n == followerMarks {
			f.head, f.n = (f.head+1)%followerMarks, f.n-1
		}
		f.marks[(f.head+f.n)%followerMarks] = mark{f.next, f.pos}
		f.n++
	}
	f.updateLag()
}

func (f *Follower) newestMark() mark { return f.marks[(f.head+f.n+followerMarks-1)%followerMarks] }

// Send returns the offsets to replicate next. ok is false if there are none, too many calls are in
// flight, or the follower is paused or gone. It changes no state; the caller reports what it sent
// with Sent.
func (f *Follower) Send() (from storage.Offset, to storage.End, ok bool) {
	if f.failure != nil || f.paused || f.calls >= f.limits.Calls || f.cursor >= f.next {
		return 0, 0, false
	}
	return f.cursor.Next(), f.next, true
}

// Sent records that the batches in [from, end) are in flight. Exactly one call of Responded or Lost
// must follow.
func (f *Follower) Sent(from storage.Offset, end storage.End) Call {
	f.calls++
	if f.cursor == storage.EndBefore(from) {
		f.cursor = max(f.cursor, end)
	}
	return Call{from: storage.EndBefore(from), end: end, confirmed: f.confirmed, attempt: f.attempt}
}

// Responded handles the replica's response to a call. On VerdictCount, a.End is durable on the
// replica and counts toward the quorum.
func (f *Follower) Responded(c Call, a Response) Verdict {
	f.calls--
	if f.failure != nil {
		return VerdictGone
	}
	// A call from before the last rewind must not rewind again, because its batches are already
	// being resent.
	isCurrentAttempt := c.attempt == f.attempt
	// In a refusal, a.End is the replica's queued end, which may not be durable. The call is
	// therefore resent even if the replica already has its batches, so that a ResponseOK confirms
	// them.
	resend := min(a.End, c.from)
	switch a.Kind {
	case ResponseOK:
		f.opened = true
		// Responses can arrive out of order, so the confirmed end only rises.
		f.confirmed = max(f.confirmed, a.End)
		if f.cursor < f.confirmed {
			// Skip what the replica already has. If its end is beyond next, Primary.Confirm stops
			// the primary.
			f.cursor = min(f.confirmed, f.next)
		}
		// The replica has confirmed only a part of the call, so the rest is resent.
		if isCurrentAttempt && a.End < c.end {
			f.rewind(a.End)
		}
		f.updateLag()
		return VerdictCount
	case ResponseGap:
		f.opened = true
		// The replica has lost data that it had confirmed. The comparison uses the confirmed end
		// from when the call was sent, because a later call may have overtaken this response.
		if a.End < c.confirmed {
			return f.failPermanently(fmt.Errorf("replica is at %d and had confirmed %d: %w",
				a.End, c.confirmed, storage.ErrConflict))
		}
		if isCurrentAttempt {
			f.rewind(resend)
		}
		return VerdictShip
	case ResponseBusy:
		f.opened = true
		if isCurrentAttempt {
			f.rewind(resend)
		}
		f.paused = true
		return VerdictPause
	case ResponseUnknown:
		// If the replica has responded before, it has dropped the segment. Otherwise the open
		// request may still arrive.
		if f.opened {
			return f.failPermanently(storage.ErrUnknownSegment)
		}
		return f.handleLostCall(isCurrentAttempt)
	}
	if err := a.permanentError(); err != nil {
		return f.failPermanently(err)
	}
	return f.handleLostCall(isCurrentAttempt)
}

// Lost records that a call got no response, so its outcome is unknown. After Resume, replication
// restarts from the confirmed end.
func (f *Follower) Lost(c Call) Verdict {
	f.calls--
	if f.failure != nil {
		return VerdictGone
	}
	return f.handleLostCall(c.attempt == f.attempt)
}

// Probed handles the response to a request without batches, which confirms nothing. VerdictShip
// means that the replica exists and may accept data.
func (f *Follower) Probed(a Response) Verdict {
	switch {
	case f.failure != nil:
		return VerdictGone
	case a.Kind == ResponseOK:
		return VerdictShip
	case a.Kind == ResponseUnknown && f.opened:
		return f.failPermanently(storage.ErrUnknownSegment)
	case a.permanentError() != nil:
		return f.failPermanently(a.permanentError())
	}
	return VerdictPause
}

func (f *Follower) handleLostCall(isCurrentAttempt bool) Verdict {
	if isCurrentAttempt {
		f.rewind(f.confirmed)
		f.paused = true
	}
	if f.paused {
		return VerdictPause
	}
	return VerdictShip
}

// rewind moves the send cursor back to end, but not below the confirmed end, because responses can
// be reordered.
func (f *Follower) rewind(end storage.End) {
	f.cursor = min(max(end, f.confirmed), f.next)
	f.attempt++
}

func (f *Follower) failPermanently(cause error) Verdict {
	f.failure = cause
	return VerdictGone
}

// SetLiveLimit changes Limits.Live, so that many followers can share one memory budget.
func (f *Follower) SetLiveLimit(live int64) {
	f.limits.Live = live
	f.updateLag()
}

// Resume ends a pause.
func (f *Follower) Resume() { f.paused = false }

// updateLag moves the follower between the live path and catching up.
func (f *Follower) updateLag() {
	for f.n > 0 && f.marks[f.head].end <= f.confirmed {
		f.confirmedBytes = f.marks[f.head].pos
		f.head, f.n = (f.head+1)%followerMarks, f.n-1
	}
	if f.confirmed >= f.next {
		f.confirmedBytes = f.pos
	}
	switch lag := f.pos - f.confirmedBytes; {
	case lag > f.limits.Live:
		f.behind = true
	case lag <= f.limits.Live/2:
		f.behind = false
	}
}

// RetainFrom returns the first offset that the primary must keep in memory for this follower, or
// false if it is behind or gone.
func (f *Follower) RetainFrom() (storage.Offset, bool) {
	return f.confirmed.Next(), f.failure == nil && !f.behind
}

// Paused reports whether nothing is shipped until Resume.
func (f *Follower) Paused() bool { return f.failure == nil && f.paused }

// Failure returns the error that permanently stopped replication, or nil.
func (f *Follower) Failure() error { return f.failure }

// Lag is how many bytes are appended and not confirmed, rounded up by at most 1/32 of Limits.Live.
func (f *Follower) Lag() int64 { return f.pos - f.confirmedBytes }
