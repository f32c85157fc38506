package wire

import (
	"context"
	"sync"
	"time"

	"github.com/malachilog/malachi/storage"
)

// ReorderWait is how long a request waits for the one before it.
const ReorderWait = 100 * time.Millisecond

// maxSenders bounds the senders that are remembered: more than a cluster has brokers. Who they are is what requests claim.
const maxSenders = 256

// Sequencer lets the numbered requests of each sender be taken in order, though several are on their way at once. It only saves work: what may be
// appended is judged by offsets, so a number that never comes, or a sender that begins anew, costs a wait and nothing else.
type Sequencer struct {
	mu      sync.Mutex
	senders map[storage.BrokerID]*sender
	clock   uint64 // counts requests
}

// sender is one sender's requests.
type sender struct {
	boot    storage.Boot
	next    uint64
	used    uint64 // clock of the newest request
	waiting map[uint64]chan struct{}
}

// Enter waits until it is the request's turn, or a little. The returned function ends the turn; it must be called once.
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
	l := t.senders[from]
	if l == nil || l.boot != boot {
		if t.senders == nil {
			t.senders = map[storage.BrokerID]*sender{}
		}
		if l == nil && len(t.senders) >= maxSenders {
			t.evictOldest()
		}
		l = &sender{boot: boot, next: number, waiting: map[uint64]chan struct{}{}}
		t.senders[from] = l
	}
	t.clock++
	l.used = t.clock
	if number <= l.next {
		return l, nil
	}
	turn := make(chan struct{})
	l.waiting[number] = turn
	return l, turn
}

// evictOldest drops the sender that was silent for longest. Its requests under way keep their line; the next one begins anew. Called with mu held.
func (t *Sequencer) evictOldest() {
	var oldest storage.BrokerID
	for id, l := range t.senders {
		if o := t.senders[oldest]; o == nil || l.used < o.used {
			oldest = id
		}
	}
	delete(t.senders, oldest)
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
