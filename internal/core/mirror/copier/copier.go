// Package copier decides how one partition of a mirror is copied, when it stops, and when it may be
// promoted. It does no I/O and reads no clock. No type is safe for concurrent use.
//
// A copier keeps no state of its own. The mirror accepts a span only at its end, so a crash, a lost
// response or a second copier can only make an append fail. The Machine then starts again from the
// committed end. All offsets are Kafka offsets, and all times are from the caller's clock.
package copier

import (
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/storage"
)

const (
	second = storage.Time(1_000_000_000)
	// maxPending is how many spans may wait for their append. The second lets a fetch overlap it.
	maxPending = 2
	// minTombstoneWindow exceeds the time between two fetches. With a shorter delete.retention.ms,
	// no copier would ever count as caught up.
	minTombstoneWindow = 10 * second
)

// Running is the Stop of a partition that is being copied.
const Running = v1.MirrorReport_STOP_UNSPECIFIED

// Config is what the operator allows.
type Config struct {
	// Skips are the offsets of records or batches to leave out if they cannot be stored.
	Skips []int64
}

// target is an offset that the source had not passed at a time.
type target struct {
	offset int64
	at     storage.Time
}

// Machine copies one partition. Perform its Next step, and pass the result to the matching method.
// Append the spans that these return in order, and report each with Appended or Restart.
type Machine struct {
	cfg    Config
	source Source
	// round makes the results of earlier steps stale.
	round uint64

	hasEnd, hasLast, hasBounds bool // end, last and bounds are current
	isVerified                 bool // the source still has the last record, as far as it can tell
	hasStarted                 bool // the stored report has been adopted
	hasChecked                 bool // the source has shown whether copying can go on

	end     int64 // committed in the mirror
	next    int64 // after the pending spans
	pending int
	last    Mark // the last record before next
	bounds  Bounds

	// isNew is set for an empty partition without a report. It ends with the first fetch that has
	// new offsets or shows that there are none.
	isNew         bool
	isFirstCopy   bool  // no copier has caught up yet
	hasMovedGroup bool  // as in Stored
	acceptedStart int64 // offsets below it may be missing

	acceptedLag storage.Time // tombstones from before it may be missing
	missedAt    storage.Time // of the last stop for tombstones

	hasClamped, isClampReported bool

	caughtUp       storage.Time
	hasCaughtUp    bool
	emptyAt        storage.Time // when the mirror last had no record for a tombstone to delete
	oldest, newest target       // not yet reached; zero if there is none

	stop       v1.MirrorReport_Stop
	stopOffset int64
}

// New returns a machine that knows neither side yet.
func New(cfg Config) *Machine { return &Machine{cfg: cfg, last: NoMark} }

// Next returns the step to perform. It changes nothing. A stopped partition keeps reading the
// source's bounds, so the caller should pause between its steps.
func (m *Machine) Next() Step {
	step := Step{round: m.round, From: m.next, Check: NoMark}
	switch {
	case !m.hasEnd:
		step.Action = ReadEnd
	case !m.source.IsKnown || m.source.Stop != Running:
		step.Action = Wait
	case !m.hasLast:
		step.Action = ReadLast
	case !m.hasBounds || m.IsHalted():
		step.Action = ReadBounds
	case m.pending >= maxPending, m.hasClamped && !m.isClampReported:
		step.Action = Wait
	default:
		step.Action, step.Skips = Fetch, m.cfg.Skips
		if !m.isVerified {
			step.Check = m.last
		}
	}
	return step
}

// IsHalted reports whether the partition has a stop that no fetch can end.
func (m *Machine) IsHalted() bool {
	switch m.stop {
	case v1.MirrorReport_DIVERGED, v1.MirrorReport_GAP, v1.MirrorReport_TOMBSTONES_MISSED,
		v1.MirrorReport_RECORD_REFUSED:
		return true
	case v1.MirrorReport_SOURCE_BEHIND:
		return m.bounds.High < m.next
	}
	return false
}

// CanCopyGroups reports whether the offsets of the source's groups mean the same records here. That
// is unknown until the source has been checked.
func (m *Machine) CanCopyGroups() bool { return m.hasChecked && !IsLoss(m.stop) }

func (m *Machine) halt(stop v1.MirrorReport_Stop, offset int64) {
	m.stop, m.stopOffset = stop, offset
	m.hasChecked = true
}

// SetSource takes what the source's metadata says about the partition.
func (m *Machine) SetSource(s Source) {
	if s.Stop != m.source.Stop || s.Leader != m.source.Leader || s.LeaderEpoch != m.source.LeaderEpoch {
		m.Suspect()
	}
	m.source = s
}

// Suspect must follow every failed fetch. The source may have been truncated meanwhile, so nothing
// more is copied until its bounds and the last record have been checked.
func (m *Machine) Suspect() {
	m.round++
	m.hasBounds, m.isVerified = false, false
}

// Deny is Suspect for a read that the source has refused. The next successful fetch ends the stop.
func (m *Machine) Deny() {
	m.Suspect()
	if m.stop == Running {
		m.halt(v1.MirrorReport_SOURCE_DENIED, 0)
	}
}

// Restart must follow every failed append, whatever its outcome. The caller drops the other spans.
func (m *Machine) Restart() {
	m.Suspect()
	m.hasEnd, m.hasLast = false, false
	m.pending = 0
}

// SetEnd takes the mirror's state. It may also be called without a ReadEnd step, and then notices
// another copier's progress.
func (m *Machine) SetEnd(s Stored) {
	if !m.hasStarted {
		m.hasStarted = true
		m.caughtUp = s.Report.CaughtUp
		// An added partition starts at 0, whereas its source may have deleted records already.
		m.isNew = s.End == 0 && !s.IsReported
		m.isFirstCopy = true
		if s.Report.Stop == v1.MirrorReport_SOURCE_BEHIND {
			m.stop, m.stopOffset = s.Report.Stop, s.Report.StopOffset
		}
	}
	if s.IsReported && !s.Report.IsFirstCopy {
		m.isFirstCopy = false
	}
	m.hasMovedGroup = s.HasMovedGroup
	m.accept(s.Accepted)
	// The record that showed the difference may be gone by now.
	if s.Report.Stop == v1.MirrorReport_DIVERGED {
		m.halt(s.Report.Stop, s.Report.StopOffset)
	}
	isOvertaken := m.pending == 0 && s.End > m.end
	if m.hasEnd && !isOvertaken {
		return
	}
	m.Restart()
	m.hasEnd = true
	m.end, m.next = s.End, s.End
	m.caughtUp = max(m.caughtUp, s.Report.CaughtUp)
	if !IsLoss(m.stop) { // any other cause is found again if it remains
		m.stop, m.stopOffset = Running, 0
	}
}

// accept ends a stop that the operator has accepted.
func (m *Machine) accept(a mirror.Acceptance) {
	m.acceptedStart = max(m.acceptedStart, a.Start)
	m.acceptedLag = a.LagTime
	coversGap := m.stop == v1.MirrorReport_GAP && m.stopOffset <= a.Start
	coversLag := m.stop == v1.MirrorReport_TOMBSTONES_MISSED && m.missedAt < a.LagTime
	if coversGap || coversLag {
		m.stop, m.stopOffset = Running, 0
		m.Suspect()
	}
}

// SetLast takes the result of ReadLast: NoMark if the mirror has no record.
func (m *Machine) SetLast(step Step, last Mark) {
	if step.round != m.round {
		return
	}
	m.hasLast = true
	// If the mirror has removed its records, the one in memory is still good.
	if last != NoMark || m.last.Offset >= m.end {
		m.last = last
	}
}

// acceptsGap reports whether the copy may continue at the source's start. A first copy begins with
// the records that the source deletes next. Unless a group consumes it, leaving those out is the
// same as having begun later. That is always so if the source has finished with the records.
func (m *Machine) acceptsGap() bool {
	return m.isNew || ((m.isFirstCopy || m.source.IsPurged) && !m.hasMovedGroup)
}

// SetBounds takes the result of ReadBounds, and returns a span of unused offsets to append.
func (m *Machine) SetBounds(step Step, b Bounds) Span {
	if step.round != m.round {
		return Span{}
	}
	m.bounds = b
	m.hasBounds = true
	if m.acceptsGap() {
		m.acceptedStart = max(m.acceptedStart, b.Start)
	}
	// Only a record that the source had lost, and has not deleted since, can show that it is back.
	cannotCompare := m.last.Offset < max(b.Start, m.stopOffset)
	switch {
	case m.stop == v1.MirrorReport_DIVERGED: // it is final
	case b.High < m.next:
		lowest := b.High
		if m.stop == v1.MirrorReport_SOURCE_BEHIND {
			lowest = min(lowest, m.stopOffset)
		}
		m.halt(v1.MirrorReport_SOURCE_BEHIND, lowest)
		m.isVerified = false
	case m.stop == v1.MirrorReport_SOURCE_BEHIND && cannotCompare:
		// The source has grown again, and no record can show that it has regained what it lost.
		m.halt(v1.MirrorReport_DIVERGED, m.stopOffset)
	case b.Start > max(m.next, m.acceptedStart):
		m.halt(v1.MirrorReport_GAP, b.Start)
	case b.Start > m.next:
		// The gap is accepted, and the source has no copied record left to compare.
		m.isVerified = true
		return m.extend(b.Start)
	case m.last.Offset < b.Start:
		m.isVerified = true // one side no longer has the last record
	}
	return Span{}
}

// SetFetched takes the result of Fetch, and returns the span to append: all that was fetched from
// step.From on, or nothing.
func (m *Machine) SetFetched(step Step, f Fetched) Span {
	if step.round != m.round {
		return Span{}
	}
	// A new leader's high watermark can lag for a moment, so only ReadBounds stops a partition.
	isOutside := f.Bounds.High < m.next || f.Bounds.Start > step.Offset()
	// The source may have restarted, and lost records, before it accepted a new connection.
	isUnchecked := f.IsReconnected && step.Check == NoMark && m.last.Offset >= max(f.Bounds.Start, 0)
	if isOutside || isUnchecked {
		m.Suspect()
		return Span{}
	}
	m.bounds = f.Bounds
	if step.Check != NoMark && !m.verify(step.Check, f) {
		return Span{}
	}
	if m.stop == v1.MirrorReport_SOURCE_BEHIND || m.stop == v1.MirrorReport_SOURCE_DENIED {
		m.stop, m.stopOffset = Running, 0
	}
	if m.mayHaveMissedTombstones(f) {
		m.halt(v1.MirrorReport_TOMBSTONES_MISSED, 0)
		m.missedAt = f.Sent
		return Span{}
	}
	m.hasChecked = true
	// The report precedes the records, so that no crash can hide from a promotion that they differ.
	if f.HasClamped && !m.isClampReported {
		m.hasClamped = true
		return Span{}
	}
	// A fetch can be empty only because other partitions have filled the response.
	if f.End > m.next || f.Bounds.Stable <= m.next {
		m.isNew = false
	}
	m.newest = target{f.Bounds.Stable, f.Sent}
	m.noteProgress()
	if f.Last != NoMark {
		m.last = f.Last
	}
	if f.IsRefused {
		m.halt(v1.MirrorReport_RECORD_REFUSED, max(f.End, m.next))
	}
	return m.extend(f.End)
}

// verify reports whether the source still has the history that was copied, as far as it can tell.
func (m *Machine) verify(want Mark, f Fetched) bool {
	isFound := f.Found != NoMark
	switch {
	case !isFound && f.End <= want.Offset && !f.IsRefused: // the response did not reach the record
	case isFound && !f.Found.Matches(want):
		m.halt(v1.MirrorReport_DIVERGED, want.Offset)
	case !isFound && m.stop == v1.MirrorReport_SOURCE_BEHIND:
		m.halt(v1.MirrorReport_DIVERGED, m.stopOffset)
	default:
		m.isVerified = true
	}
	return m.isVerified
}

// mayHaveMissedTombstones reports whether the source can have removed a tombstone that was never
// copied. Any such tombstone was written after the copy last caught up, or after an operator
// accepted its lag.
func (m *Machine) mayHaveMissedTombstones(f Fetched) bool {
	if m.last == NoMark {
		m.emptyAt = f.Sent
	}
	window := max(m.source.TombstoneRetention, minTombstoneWindow)
	return m.source.IsCompacted && f.Bounds.Stable > m.next && f.Sent-max(m.caughtUp, m.emptyAt, m.acceptedLag) > window
}

func (m *Machine) extend(to int64) Span {
	if to <= m.next {
		return Span{}
	}
	span := Span{m.next, to}
	m.next = to
	m.pending++
	return span
}

// Appended takes the success of the oldest pending span.
func (m *Machine) Appended(span Span) {
	m.end = span.To
	m.pending--
	m.noteProgress()
}

// noteProgress keeps the oldest target until it is reached, so that a copy that always trails a
// busy source has a bounded lag.
func (m *Machine) noteProgress() {
	for _, t := range []*target{&m.oldest, &m.newest} {
		if *t != (target{}) && m.end >= t.offset {
			m.caughtUp = max(m.caughtUp, t.at)
			m.hasCaughtUp = true
			m.isFirstCopy = false
			*t = target{}
		}
	}
	if m.oldest == (target{}) {
		m.oldest = m.newest
	}
}

// Report returns what the brokers should know, without the partition's number. It is not ok until
// the source has been checked, so that a restart does not hide a stop.
func (m *Machine) Report() (_ mirror.Report, ok bool) {
	r := mirror.Report{SourceEnd: m.bounds.High, CaughtUp: m.caughtUp, Stop: m.stop, StopOffset: m.stopOffset}
	r.IsFirstCopy, r.HasClamped = m.isFirstCopy, m.hasClamped
	// Only the stored report tells the next copier of a loss, so no other stop may replace it.
	if m.source.Stop != Running && !IsLoss(m.stop) {
		r.Stop, r.StopOffset = m.source.Stop, 0
	}
	return r, m.hasStarted && (m.hasChecked || m.source.Stop != Running)
}

// Reported takes a result of Report that the brokers have stored.
func (m *Machine) Reported(r mirror.Report) { m.isClampReported = m.isClampReported || r.HasClamped }

// End returns the last known committed end of the mirror.
func (m *Machine) End() int64 { return m.end }

// IsSettled reports whether the copy has caught up at least once, or has stopped.
func (m *Machine) IsSettled() bool {
	r, ok := m.Report()
	return ok && (m.hasCaughtUp || (r.Stop != Running && m.pending == 0))
}

// IsFollowing reports whether the partition is being copied from a source that has been checked
// since its last failure.
func (m *Machine) IsFollowing() bool {
	r, ok := m.Report()
	return ok && r.Stop == Running && m.isVerified
}

// CanTrim reports whether the mirror may follow the source's log start. A stopped mirror may hold
// the only copy of its records, and so may one that the start has passed.
func (m *Machine) CanTrim(sourceStart int64) bool { return m.IsFollowing() && sourceStart <= m.end }
