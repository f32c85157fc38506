package kafka

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/storage"
)

const (
	// maxProduceBytes is Kafka's default of socket.request.max.bytes, which franz-go and sarama
	// fill.
	maxProduceBytes = 100 << 20
	// portionBytes is the most of a Produce request that is in memory at a time. It fits the
	// largest batch with the fields around it.
	portionBytes = storage.MaxBatchBytes + 4<<10
	// smallRequestBytes is the largest request that need not leave room for a workspace, so that a
	// quiet producer does not queue behind a burst.
	smallRequestBytes = 64 << 10
)

// portionReader reads a Produce request through one buffer, a portion at a time.
type portionReader struct {
	call    *Call
	scanner produceScanner
	// refusal is the error of every batch, if the whole request is too large for its caller. Such a
	// request is still read, because the response must name its partitions.
	refusal error

	buffer   []byte
	pending  []byte // the part of buffer that is not decoded yet
	skipped  int    // bytes of an oversized batch that are still to be discarded
	unread   int    // bytes of the request that are still on the connection
	reserved int    // field bytes whose decoded form is reserved
	portions int    // that were returned
	deadline time.Time

	topics []topicWrites // of the current portion
}

// topicWrites is the batches of one topic in a portion.
type topicWrites struct {
	key       topicKey
	continued bool // the topic's entry began in an earlier portion
	writes    []*write
}

// openPortions waits for memory, and reads the first portion. It decodes all but the topics into
// req.
func openPortions(ctx context.Context, c *Call, req *kmsg.ProduceRequest) (*portionReader, error) {
	r := &portionReader{call: c, unread: c.size, refusal: c.Ticket.CheckSize(ctx, int64(c.size))}
	size := min(c.size, storage.LimitGuest.Max)
	if r.refusal == nil {
		size = min(c.size, portionBytes)
		r.scanner.maxBatchBytes = storage.MaxBatchBytes
	} else if errors.Is(r.refusal, storage.ErrTooLarge) {
		// After MESSAGE_TOO_LARGE, Java would split its batches and send as much again.
		r.refusal = Fail(kerr.RecordListTooLarge,
			"%s: lower the client's maximum request size", storage.Text(r.refusal))
	}
	headroom := 0
	if size > smallRequestBytes {
		headroom = maxBatchWorkspace
	}
	err := c.conn.delayWhileOverloaded(ctx, func() error { return c.Ticket.ReserveLeaving(ctx, size, headroom) })
	if err != nil {
		return nil, err
	}
	r.buffer = c.borrow(size)
	if err := r.fill(); err != nil {
		return nil, err
	}
	c.ClientID, size, err = r.scanner.scanHeader(r.pending, req)
	r.pending = r.pending[size:]
	return r, err
}

// isDone reports whether the whole request has been read from the connection and returned.
func (r *portionReader) isDone() bool { return r.scanner.isDone() }

// next returns the next portion, and invalidates the previous one. An error ends the connection.
func (r *portionReader) next(ctx context.Context) ([]topicWrites, error) {
	if r.portions > 0 {
		if err := r.fill(); err != nil {
			return nil, err
		}
	}
	if err := r.reserveEntries(ctx); err != nil {
		return nil, err
	}
	previous := r.topics
	r.topics = nil
	if r.scanner.partitions > 0 {
		r.topics = []topicWrites{{key: previous[len(previous)-1].key, continued: true}}
	}
	end := r.scanner.scan(r.pending, r)
	r.skipped = max(end-len(r.pending), 0)
	r.pending = r.pending[end-r.skipped:]
	r.portions++
	if r.isDone() && r.unread > 0 { // Kafka also ignores what follows the last field
		if _, err := io.CopyN(io.Discard, r, int64(r.unread)); err != nil {
			return nil, err
		}
	}
	arrived := r.call.size - r.unread
	if r.refusal != nil {
		r.call.Ticket.Charge(arrived)
		return r.topics, nil
	}
	return r.topics, r.call.Ticket.Arrived(ctx, int64(arrived))
}

// reserveEntries checks the next portion before anything is allocated for it. The reservation lasts
// until the response, which has the same entries.
func (r *portionReader) reserveEntries(ctx context.Context) error {
	trial := r.scanner
	end := trial.scan(r.pending, skipEntries{})
	isTruncated := r.unread == 0 || end > len(r.pending)+r.unread
	isStuck := end == 0 && len(r.pending) == len(r.buffer)
	if !trial.isDone() && (isTruncated || isStuck) {
		return fmt.Errorf("kafka/Produce: %w", ErrMalformed)
	}
	limit := min(maxFieldBytes, int(r.call.Ticket.MaxSize()))
	if trial.fieldBytes > limit {
		return limitRequest("list of a", limit).Exceeded(trial.fieldBytes)
	}
	added := trial.fieldBytes - r.reserved
	r.reserved = trial.fieldBytes
	return r.call.conn.reserve(ctx, r.call.Ticket, added*decodeCost)
}

func (r *portionReader) addTopic(nameOrID []byte) {
	var key topicKey
	if r.scanner.byID {
		key.id = storage.TopicUID(nameOrID)
	} else {
		key.name = string(nameOrID)
	}
	r.topics = append(r.topics, topicWrites{key: key})
}

func (r *portionReader) addBatch(partition int32, data []byte, size int) {
	topic := &r.topics[len(r.topics)-1]
	w := newWrite(r.call.conn.server.hashTopic(topic.key), partition, data)
	if size > len(data) {
		w.err = wrapBatchError(storage.LimitBatch.Exceeded(size))
	}
	topic.writes = append(topic.writes, w)
}

// fill moves the pending bytes to the start of the buffer, and reads as many more as fit.
func (r *portionReader) fill() error {
	kept := copy(r.buffer, r.pending)
	more := min(len(r.buffer)-kept, r.unread-r.skipped)
	if c := r.call.conn; c.in.Buffered() < r.unread {
		timeout := timeoutOfBody(r.skipped + more)
		r.deadline = time.Now().Add(timeout)
		c.setReadTimeout(timeout)
	}
	if r.skipped > 0 {
		if _, err := io.CopyN(io.Discard, r, int64(r.skipped)); err != nil {
			return err
		}
	}
	r.pending = r.buffer[:kept+more]
	_, err := io.ReadFull(r, r.pending[kept:])
	return err
}

// Read reads from the connection. A drain does not interrupt a request that is partly stored,
// because a producer without idempotence would store that part again.
func (r *portionReader) Read(b []byte) (int, error) {
	c := r.call.conn
	n, err := c.in.Read(b)
	r.unread -= n
	isInterrupted := errors.Is(err, os.ErrDeadlineExceeded) && time.Now().Before(r.deadline)
	if isInterrupted && r.portions > 0 && c.server.draining.Err() != nil {
		return n, c.socket.SetReadDeadline(r.deadline)
	}
	return n, err
}
