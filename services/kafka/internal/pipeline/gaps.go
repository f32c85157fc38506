package pipeline

// MaxGaps limits the memory of Gaps to about 2 MiB. Half of it must exceed the partitions that a
// producer writes through one broker, because each of them is unproven on a new connection.
const MaxGaps = 16 << 10

// sequenceMask is the highest sequence. The next one is 0.
const sequenceMask = 1<<31 - 1

// Stream identifies the batches that an idempotent producer numbers consecutively.
type Stream struct {
	Producer int64
	// Topic is a hash of the name or ID in the request, because the topic's lookup can fail too.
	Topic     uint64
	Partition int32
}

// Batch is the place of a batch in its stream.
type Batch struct {
	Stream
	Epoch             int16
	Sequence, Records int32
	// MayOvertake means that its predecessor can be in flight to another broker. A primary notices
	// that only in a partition that already knows the producer.
	MayOvertake bool
}

// Verdict says whether a batch may be appended.
type Verdict uint8

const (
	// Proceed means that the batch overtakes no failed batch of its connection.
	Proceed Verdict = iota
	// Retry means that an earlier batch has failed, and may still be missing.
	Retry
	// OutOfOrder means that the batch directly follows one that was refused with a final error.
	OutOfOrder
	// Unproven means that the batch's predecessor did not use this connection. The batch must fail
	// with a retryable error, because a producer resends it only once all earlier ones have ended.
	Unproven
)

// Gaps keeps the batches that a producer has in flight from overtaking a failed one (INV-W10). The
// primary cannot always do that: it may not know the producer, and a range of an elastic topic sees
// only some sequences. The zero value is empty.
//
// Once a producer learns of the failure, it starts a new epoch, or goes back to its oldest
// unacknowledged batch. Either ends the gap. That batch need not be the one that failed first,
// which another broker may have stored meanwhile.
type Gaps struct {
	newest map[Stream]failure
	next   map[Stream]position // of the streams whose batches may overtake
}

type position struct {
	epoch    int16
	sequence int32
}

type failure struct {
	epoch             int16
	sequence, records int32
	final             bool
}

// Check decides about the next batch of the connection. Unless the batch is then stored, Fail must
// be called before the next one is checked.
func (g *Gaps) Check(b Batch) Verdict {
	failed, found := g.newest[b.Stream]
	if !found {
		return g.checkPredecessor(b, false)
	}
	ahead := (b.Sequence - failed.sequence) & sequenceMask
	wentBack := ahead == 0 || ahead > sequenceMask/2
	switch {
	case wentBack || b.Epoch != failed.epoch:
		delete(g.newest, b.Stream)
		return g.checkPredecessor(b, b.Epoch == failed.epoch)
	case failed.final && ahead == failed.records:
		return OutOfOrder
	}
	return Retry
}

// checkPredecessor lets a batch proceed if it is its stream's first, is a resend, or follows the
// connection's previous one.
func (g *Gaps) checkPredecessor(b Batch, isResend bool) Verdict {
	if !b.MayOvertake {
		return Proceed
	}
	next, known := g.next[b.Stream]
	// A disconnect would not help, because the next connection would start in the same way.
	hasRoom := len(g.newest) < MaxGaps/2
	if !isResend && b.Sequence != 0 && next != (position{b.Epoch, b.Sequence}) && hasRoom {
		return Unproven
	}
	if g.next == nil || (!known && len(g.next) == MaxGaps) { // a forgotten stream only costs a resend
		g.next = map[Stream]position{}
	}
	g.next[b.Stream] = position{b.Epoch, (b.Sequence + b.Records) & sequenceMask}
	return Proceed
}

// Fail records that a batch has failed, with a final or a retryable error. It returns false if
// there is no room for that, and the connection must end instead.
func (g *Gaps) Fail(b Batch, final bool) bool {
	if _, found := g.newest[b.Stream]; !found && len(g.newest) == MaxGaps {
		return false
	}
	if g.newest == nil {
		g.newest = map[Stream]failure{}
	}
	g.newest[b.Stream] = failure{b.Epoch, b.Sequence, b.Records, final}
	return true
}
