package wire

import (
	"context"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/lru"
	"github.com/malachilog/malachi/storage"
)

// ReorderWait is how long a request waits for the one before it.
const ReorderWait = 100 * time.Millisecond

// maxSenders bounds memory, because sender ids come from requests. It exceeds the size of any
// cluster.
const maxSenders = 256

// Sequencer orders the pipelined requests of each sender by their numbers. It is only an
// optimization: offsets decide what may be appended, so a missing number or a restarted sender just
// causes a short wait.
type Sequencer struct {
	mu      sync.Mutex
	senders lru.Map[storage.BrokerID, *sender]
}

// sender is the ordering state for one broker.
type sender struct {
	boot    storage.Boot
	next    uint64
	waiting map[uint64]chan struct{}
}

// Enter waits up to ReorderWait for the preceding request. Call leave exactly once to admit the
// next one.
func (t *Sequencer) Enter(ctx context.Context, from storage.BrokerID, boot storage.Boot, number uint64) (leave func()) {
	if number == 0 {
		return func() {}
	}
	l, turn := t.enqueueRequest(from, boot, number)
	if turn != nil {
		timer := time.NewTimer(ReorderWait)
		defer timer.Stop()
		select {
		case <-turn:
		case <-timer.C:
		case <-ctx.Done():
		}
	}
	return func() { t.finishRequest(l, number) }
}

func (t *Sequencer) enqueueRequest(from storage.BrokerID, boot storage.Boot, number uint64) (*sender, chan struct{}) {
	t.mu.Lock()
	defer t.mu.Unlock()
	l := t.senders.Get(from)
	if l == nil || l.boot != boot {
		if l == nil && t.senders.Len() >= maxSenders {
			t.senders.RemoveOldest() // its requests in flight keep their state
		}
		l = &sender{boot: boot, next: number, waiting: map[uint64]chan struct{}{}}
		t.senders.Put(from, l)
	}
	if number <= l.next {
		return l, nil
	}
	turn := make(chan struct{})
	l.waiting[number] = turn
	return l, turn
}

func (t *Sequencer) finishRequest(l *sender, number uint64) {
	t.mu.Lock()
	defer t.mu.Unlock()
	delete(l.waiting, number)
	if number < l.next {
		return
	}
	l.next = number + 1
	if turn := l.waiting[l.next]; turn != nil {
		delete(l.waiting, l.next)
		close(turn)
	}
}
