// Package pipeline decides when the Produce requests of one connection may overlap, so that their
// batches share fsyncs but keep their order (INV-W10).
//
// A segment keeps a prefix of what was appended to it. A batch can therefore follow an uncommitted
// one into the same segment: if it is stored, so is the earlier one. In every other case, it waits
// until the earlier requests have finished.
//
// This is a pure state machine. It is not safe for concurrent use.
package pipeline

import "github.com/malachilog/malachi/storage"

// MaxOpen limits the unfinished requests. An idempotent producer sends no more.
const MaxOpen = 5

// Partition identifies the batches that must stay in order.
type Partition struct {
	Topic  storage.TopicUID
	Number int32
}

// Pipeline is the unfinished requests of a connection. The zero value is empty.
type Pipeline struct {
	open []*Request // oldest first
	err  error
}

// Request is an unfinished request.
type Request struct {
	batches, settled int
	// segments says where the batches were first appended. It has the zero ID if those of one
	// partition went to several segments.
	segments map[Partition]storage.SegmentID
}

// Err returns the error of the first request that failed. After that, nothing may be read, sent or
// responded to.
func (p *Pipeline) Err() error { return p.err }

// Len returns the number of unfinished requests.
func (p *Pipeline) Len() int { return len(p.open) }

// MayBegin reports whether the next request may be read.
func (p *Pipeline) MayBegin() bool {
	if len(p.open) == 0 {
		return true
	}
	last := p.open[len(p.open)-1]
	return len(p.open) < MaxOpen && last.batches > 0 && last.settled == last.batches
}

// Begin adds a request.
func (p *Pipeline) Begin() *Request {
	r := new(Request)
	p.open = append(p.open, r)
	return r
}

// Expect lets the next request begin once Appended or Stored was called for n batches, at most once
// for each. It must precede those calls. Without it, the next request waits until this one has
// finished.
func (r *Request) Expect(n int) {
	r.batches, r.segments = n, make(map[Partition]storage.SegmentID, n)
}

// Appended records that a whole batch has its offsets in a segment, but is not committed yet.
func (r *Request) Appended(to Partition, segment storage.SegmentID) {
	if r.batches == 0 { // no request will overlap it
		return
	}
	if other, found := r.segments[to]; found && other != segment {
		segment = storage.SegmentID{}
	}
	r.segments[to] = segment
	r.settled++
}

// Stored records that a batch is committed.
func (r *Request) Stored() { r.settled++ }

// MaySend reports whether a batch of r may be sent to a segment now. Each retry must ask again.
func (p *Pipeline) MaySend(r *Request, to Partition, segment storage.SegmentID) bool {
	for i := 0; p.open[i] != r; i++ {
		if earlier, found := p.open[i].segments[to]; found && earlier != segment {
			return false
		}
	}
	return true
}

// IsOldest reports whether r may respond and finish.
func (p *Pipeline) IsOldest(r *Request) bool { return p.open[0] == r }

// Finish removes the oldest request. An error ends the connection.
func (p *Pipeline) Finish(err error) {
	p.open[0], p.open = nil, p.open[1:]
	if p.err == nil {
		p.err = err
	}
}
