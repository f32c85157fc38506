package produce

import (
	"context"
	"fmt"
	"runtime/debug"
	"slices"
	"sync"
	"time"

	"github.com/malachilog/malachi/internal/panics"
	"github.com/malachilog/malachi/internal/tasks"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage/batch"
)

// maxDetached limits the goroutines of one AppendEach.
const maxDetached = 256

// maxQueuedBytes is how much AppendEach submits before the primaries start to replicate it.
const maxQueuedBytes = 256 << 10

// Item is one of the independent requests of AppendEach. It has a single batch.
type Item struct {
	Topic string
	Request
	// Results and Err are what Append would return.
	Results []Result
	Err     error
}

func (i *Item) data() []byte {
	if len(i.Batches) > 0 {
		return i.Batches[0]
	}
	return i.Transcoded
}

// AppendEach is Append for each item, with a ticket that has paid for all. ctx must have a
// deadline. It calls done on the caller's goroutine with the indexes of the items that have just
// finished, and returns after the last. It may change their requests.
//
// The caller's goroutine submits the items and waits for all together. Only an item that needs a
// lookup or a retry is detached to a goroutine of its own, so that it delays no other.
func (s *Service) AppendEach(ctx context.Context, ticket *admission.Ticket, items []Item, done func(indexes []int)) {
	e := &each{
		items: items, members: make([]member, len(items)),
		slots: make(chan struct{}, maxDetached), changed: make(chan struct{}, 1),
	}
	defer e.detached.Wait()
	began, queued := time.Now(), 0
	for i := range items {
		e.members[i].job = job{s: s, ticket: ticket, req: &items[i].Request, began: began}
		queued += len(items[i].data()) // before another goroutine can change the item
		e.start(ctx, i)
		if queued >= maxQueuedBytes || i == len(items)-1 {
			s.deps.Flush()
			queued = 0
		}
	}
	for left, expired := len(items), ctx.Done(); left > 0; {
		if len(e.finished) > 0 {
			done(e.finished)
			left, e.finished = left-len(e.finished), e.finished[:0]
			continue
		}
		select {
		case <-e.changed:
			e.processPosted(ctx)
		case <-expired:
			expired = nil
			for i := range items {
				e.advance(ctx, i)
			}
		}
	}
}

// each is the state of one AppendEach.
type each struct {
	items    []Item
	members  []member
	finished []int // and not yet passed to done
	detached sync.WaitGroup
	slots    chan struct{} // one per detached item

	mu       sync.Mutex
	posted   []int // items with new results
	returned []int // detached items that have finished
	panicked any
	changed  chan struct{}
}

// member is the job of an item.
type member struct {
	job
	attached bool // it is submitted, and the caller's goroutine waits for it
}

func (e *each) start(ctx context.Context, i int) {
	m, item := &e.members[i], &e.items[i]
	if m.s.mayWait(item) {
		e.detach(i, func() ([]Result, error) { return m.s.Append(ctx, m.ticket, item.Topic, item.Request) })
		return
	}
	m.onResult = func() { e.post(&e.posted, i) }
	if item.Err = m.admit(ctx, item.Topic); item.Err == nil {
		item.Err = m.submit(ctx, true)
	}
	if m.attached = item.Err == nil; m.attached {
		e.advance(ctx, i)
	} else {
		e.finished = append(e.finished, i)
	}
}

// mayWait reports whether an item may need a remote read before it can be submitted or reported.
func (s *Service) mayWait(item *Item) bool {
	t, cached := s.deps.Topics.CachedTopic(item.Topic)
	switch {
	case !cached || t.IsMirror() || s.isValidated(t) || s.mayBeOversized(t, item):
		return true
	case item.Transcoded != nil:
		return s.isJustConverted(t)
	}
	return slices.ContainsFunc(item.Batches, func(b []byte) bool {
		h, err := batch.ParseHeader(b)
		return err == nil && s.mayWaitForPlacement(t, &h)
	})
}

// mayWaitForPlacement is mayWait for a native batch. As with a Kafka batch, the one write that
// first marks the keys of a partitioned topic can delay the other items.
func (s *Service) mayWaitForPlacement(t *metadata.Topic, h *batch.Header) bool {
	if h.Pinned { // it deletes no key elsewhere, and a retry of it has the same partition
		return int(numberOf(h)) >= t.Partitions.Count
	}
	mayHaveTombstones := h.Version > 1
	mayBeResent := s.deps.Former != nil && s.deps.Former.HasRecentChange(t, false)
	if mayHaveTombstones || mayBeResent || isOpen(t) {
		return true
	}
	// Only a batch with keys starts the exam, so on a topic without keys it stays due.
	startsExam := mayHaveKeys(h) && s.isExamDue(t)
	return t.Partitions.Count > 1 && (startsExam || s.observe(t).HasMisplacedKeys())
}

func (s *Service) mayBeOversized(t *metadata.Topic, item *Item) bool {
	h, err := batch.ParseHeader(item.data())
	return err == nil && s.mayExceedSizes(t, &h, item.SentBytes)
}

// advance finishes an attached item if that takes no wait, or detaches it if it needs a retry.
func (e *each) advance(ctx context.Context, i int) {
	m := &e.members[i]
	if !m.attached {
		return
	}
	c := m.call
	c.drainResults()
	switch {
	case len(c.retries) > 0 || c.topicDeleted:
		m.attached = false
		e.detach(i, func() ([]Result, error) { return m.finish(ctx) })
	case c.pending == 0 || ctx.Err() != nil:
		m.attached = false
		e.items[i].Results, e.items[i].Err = m.finish(ctx)
		e.finished = append(e.finished, i)
	}
}

// detach waits for a slot, and completes an item on another goroutine.
func (e *each) detach(i int, complete func() ([]Result, error)) {
	e.members[i].ticket = e.members[i].ticket.Prepaid() // a ticket is for one goroutine
	if len(e.slots) == cap(e.slots) {
		e.members[i].s.deps.Flush()
	}
	e.slots <- struct{}{}
	e.detached.Go(func() {
		defer func() {
			if cause := recover(); cause != nil {
				panics.ExitIfCritical(cause)
				e.notePanic(cause)
			}
			<-e.slots
			e.post(&e.returned, i)
		}()
		e.items[i].Results, e.items[i].Err = complete()
	})
}

func (e *each) notePanic(cause any) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.panicked = fmt.Sprintf("%v\n%s", cause, debug.Stack())
}

// post adds an item to one of the lists that mu guards.
func (e *each) post(list *[]int, i int) {
	e.mu.Lock()
	defer e.mu.Unlock()
	*list = append(*list, i)
	tasks.Notify(e.changed)
}

func (e *each) takePosted() (posted []int, panicked any) {
	e.mu.Lock()
	defer e.mu.Unlock()
	posted = e.posted
	e.finished = append(e.finished, e.returned...)
	e.posted, e.returned = nil, nil
	return posted, e.panicked
}

// processPosted repeats the panic of a detached item, so that it ends only this request.
func (e *each) processPosted(ctx context.Context) {
	posted, panicked := e.takePosted()
	if panicked != nil {
		panic(panicked)
	}
	for _, i := range posted {
		e.advance(ctx, i)
	}
}
