package mirror

import (
	"slices"
	"testing"

	"github.com/malachilog/malachi/internal/core/mirror/copier"
	"github.com/malachilog/malachi/services/kafka/source"
)

// addChunks queues one span of batches with these sizes before compression.
func addChunks(q *queue, p *part, sizes ...int) {
	var batches []source.Batch
	for _, size := range sizes {
		batches = append(batches, source.Batch{Data: make([]byte, 1), PlainBytes: size})
	}
	q.add(p, copier.Span{To: 1}, batches, 1)
}

// wantCall takes a call, and checks the sizes of its chunks. Without sizes, there must be no call.
func wantCall(t *testing.T, q *queue, want ...int) *call {
	t.Helper()
	taken := q.take()
	var got []int
	if taken != nil {
		for _, c := range taken.chunks {
			got = append(got, c.PlainBytes)
		}
	}
	if !slices.Equal(got, want) {
		t.Fatalf("the call has the sizes %v, want %v", got, want)
	}
	return taken
}

func TestChunksOfAPartitionStayInOrder(t *testing.T) {
	var q queue
	addChunks(&q, &part{}, 1, maxCallBytes+1, 2)
	addChunks(&q, &part{}, 3)
	first := wantCall(t, &q, 1, 3) // 2 would fit, but must not pass the large chunk
	wantCall(t, &q)
	q.release(first)
	q.release(wantCall(t, &q, maxCallBytes+1))
	q.release(wantCall(t, &q, 2))
	if q.bytes != 0 || q.calls != 0 {
		t.Errorf("the empty queue is %+v", q)
	}
}

func TestFailedPartitionsDoNotDelayOthers(t *testing.T) {
	var q queue
	for size := range maxRetries + 1 {
		addChunks(&q, &part{failures: maxFailures}, size)
	}
	addChunks(&q, &part{}, 100)
	var last *call
	for size := range maxRetries {
		last = wantCall(t, &q, size)
	}
	wantCall(t, &q, 100)
	wantCall(t, &q)
	q.release(last)
	wantCall(t, &q, maxRetries)
}

func TestCallsKeepTheBrokersLimits(t *testing.T) {
	shared := &topic{}
	for _, c := range []struct {
		name    string
		newPart func() *part
		size    int
		want    int
	}{
		{"bytes", func() *part { return &part{owner: shared} }, maxCallBytes / 4, 4},
		{"batches", func() *part { return &part{owner: shared} }, 1, maxCallBatches},
		{"topics", func() *part { return &part{owner: &topic{}} }, 1, maxCallTopics},
		{"after a failure", func() *part { return &part{owner: shared, failures: 1} }, 1, maxCallBatches / 8},
	} {
		var q queue
		for range maxCallBatches + 1 {
			addChunks(&q, c.newPart(), c.size)
		}
		if got := len(q.take().chunks); got != c.want {
			t.Errorf("%s: the call has %d chunks, want %d", c.name, got, c.want)
		}
	}
}

func TestCallsAtATimeAreLimited(t *testing.T) {
	var q queue
	for range maxCalls {
		addChunks(&q, &part{}, 1)
		wantCall(t, &q, 1)
	}
	addChunks(&q, &part{}, 2)
	wantCall(t, &q)
	q.discard(func(*part) bool { return true })
	if q.bytes != maxCalls {
		t.Errorf("the queue counts %d bytes, want only the %d in calls", q.bytes, maxCalls)
	}
}
