package replica

import (
	"errors"
	"time"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/replication"
)

// replacementInterval is the time from the loss of a follower to the first request for a new
// segment, and between further requests. It lets a seal that has fenced the follower reach the
// primary too, and limits the rate of rolls.
const replacementInterval = 5 * time.Second

// lostFollower is a follower that will accept no more batches of a segment.
type lostFollower struct {
	broker     storage.BrokerID
	cause      error
	replaceAt  time.Time
	isReported bool
}

// noteLostFollower records the first follower that has failed permanently. The caller must hold mu.
func (p *primary) noteLostFollower(broker storage.BrokerID, cause error) {
	if p.lost == nil {
		p.lost = &lostFollower{broker: broker, cause: cause, replaceAt: p.s.deps.Now().Add(replacementInterval)}
		p.markActive()
	}
}

// maybeReplaceFollower asks for a new segment if a follower is lost. The quorum still commits, and
// the metadata lists a complete replica set, so nothing else would restore the redundancy. The
// coordinator ignores the request while it has no such set, as during a failure of one of three
// brokers.
func (p *primary) maybeReplaceFollower(now time.Time) {
	var due *lostFollower
	withLock(&p.mu, func() {
		if p.lost != nil && !p.fenced && !now.Before(p.lost.replaceAt) {
			due = new(*p.lost)
			p.lost.replaceAt, p.lost.isReported = now.Add(replacementInterval), true
		}
	})
	if due == nil {
		return
	}
	// A broker reports the failure of its whole storage itself.
	if !due.isReported && !errors.Is(due.cause, storage.ErrStorageFailed) {
		p.s.deps.Logger.Warn("a follower has stopped replicating a segment; requesting a new segment",
			"segment", p.id.String(), "follower", due.broker.String(), "error", due.cause)
	}
	p.s.deps.RequestSeal(p.id, replication.ReasonUnderReplicated)
}
