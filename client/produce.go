package client

import (
	"context"
	"fmt"
	"math/bits"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	malachiv1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// Record is a message in a topic.
type Record struct {
	// Key determines the range. Records with the same key keep their order. Nil means no key, which
	// differs from an empty key.
	Key   []byte
	Value []byte
	// Headers keep their order and may repeat a key.
	Headers []Header
	// NullHeaders means that each header with a nil Value is null, which Kafka distinguishes from
	// empty. Otherwise nil is written as an empty value. A consumer sets it if the record has a
	// null header.
	NullHeaders bool
	// Time is the producer's timestamp, and defaults to the current time. It must fit in an int64
	// of Unix nanoseconds.
	Time time.Time
	// AppendTime is when the broker accepted the record. Produce ignores it.
	AppendTime time.Time
	// ID identifies the record across redeliveries, and across a duplicate stored after the
	// deduplication window. A consumer sets it only with ConsumeConfig.IDs. Produce ignores it.
	ID string
	// Tombstone marks the key as deleted. Value must be empty. Without a key, it is a null value
	// that deletes nothing.
	Tombstone bool
	// EraseMarker is set by a consumer for the tombstone of an erasure. Delete your copies of the
	// key's earlier records then. Produce ignores it.
	EraseMarker bool
	// Partition is the Kafka partition that a consumer read the record from, or nil if the topic is
	// elastic. Records share the number, so do not modify it. Produce ignores it.
	Partition *int32
	// Offset is the record's Kafka offset, if Partition is not nil. It is -1 if the broker does not
	// report it. Produce ignores it.
	Offset int64
	// ToPartition, if not nil, is the Kafka partition to write to, instead of the one that the
	// topic's partitioner chooses. A tombstone then deletes its key only there. Records that name
	// the same partition keep their order, but have none relative to those that name no partition.
	ToPartition *int32
	// Decoded is set by SearchConfig.Decode if the key or the value names a schema. Produce ignores
	// it, and so would store the JSON as plain text.
	Decoded *Decoded
}

// IsNull reports whether one of the record's headers has a null value.
func (r Record) IsNull(h Header) bool { return r.NullHeaders && h.Value == nil }

// addHeader appends a header that was read, and makes its value nil only if it is null.
func (r *Record) addHeader(key string, value []byte, null bool) {
	if null {
		value, r.NullHeaders = nil, true
	} else if value == nil {
		value = []byte{}
	}
	r.Headers = append(r.Headers, Header{Key: key, Value: value})
}

// Header is one header of a record. Key is UTF-8.
type Header struct {
	Key   string
	Value []byte
}

// Result is the outcome of producing one record.
type Result struct {
	// Err is nil if the record is durable. Otherwise it is an *Error, or wraps ErrClosed,
	// ErrTooLarge or ErrInvalid.
	Err error
	// AppendTime is when the broker accepted the record.
	AppendTime time.Time
	// Duplicate is true if an earlier attempt had already stored the record.
	Duplicate bool
}

// Produce writes records and returns nil once all are durable. It copies them, so their slices may
// be reused afterwards. If a record exceeds a limit, none is sent. A call with one record returns
// that record's error, and a call with several returns *Failures. If ctx ends, buffered records may
// still be stored, and the error wraps both ErrOutcomeUnknown and the error of ctx.
func (c *Client) Produce(ctx context.Context, topicName string, records ...Record) error {
	if len(records) == 0 {
		return nil
	}
	if err := ctx.Err(); err != nil {
		return context.Cause(ctx)
	}
	if err := validateRecords(records); err != nil {
		return err
	}
	t, err := c.topicFor(ctx, topicName)
	if err != nil {
		return err
	}
	if err := t.checkLimits(ctx, records); err != nil {
		return err
	}
	w := &waiter{topic: t, done: make(chan struct{})}
	w.left.Store(int64(len(records)) + 1)
	var held heldLanes
	for i := range records {
		if err = t.enqueueRecord(ctx, &records[i], entry{waiter: w, index: int32(i)}, &held); err != nil {
			for ; i < len(records); i++ {
				w.recordFailure(i, err)
			}
			break
		}
	}
	held.release()
	w.countDown(1)
	select {
	case <-w.done:
	case <-ctx.Done():
		select {
		case <-w.done: // at the same moment
		default:
			w.abandon()
			return fmt.Errorf("produce: %w: %w", ErrOutcomeUnknown, context.Cause(ctx))
		}
	}
	return w.result(len(records))
}

// ProduceAsync copies a record into the buffer and returns. It blocks while the buffer is full, on
// the first use of a topic, and to confirm the topic's size limit; ctx bounds only that wait.
//
// Unless ProduceAsync returns an error, it calls then exactly once with the result. The callback
// runs on the lane's goroutine and must not block on the client. If it is nil, a failure is logged
// and makes Flush fail.
func (c *Client) ProduceAsync(ctx context.Context, topicName string, record Record, then func(Result)) error {
	if err := validateRecord(&record); err != nil {
		return err
	}
	t, err := c.topicFor(ctx, topicName)
	if err != nil {
		return err
	}
	if err := t.checkLimit(ctx, &record); err != nil {
		return err
	}
	return t.enqueueRecord(ctx, &record, entry{then: then}, nil)
}

var (
	earliestTime = time.Unix(0, -1<<63)
	latestTime   = time.Unix(0, 1<<63-1)
)

func validateRecords(records []Record) error {
	for i := range records {
		if err := validateRecord(&records[i]); err != nil {
			if len(records) > 1 {
				err = fmt.Errorf("record %d: %w", i, err)
			}
			return err
		}
	}
	return nil
}

// validateRecord checks r against the record limits.
func validateRecord(r *Record) error {
	if r.Tombstone && len(r.Value) > 0 {
		return fmt.Errorf("a tombstone cannot have a value: %w", ErrInvalid)
	}
	if p := r.ToPartition; p != nil && (*p < 0 || *p >= partition.Max) {
		return fmt.Errorf("partition %d: want 0 to %d: %w", *p, partition.Max-1, ErrInvalid)
	}
	if len(r.Headers) > 0 || isLarge(r) {
		stored := toStored(r)
		if err := batch.CheckRecord(&stored); err != nil {
			return err
		}
	}
	if !r.Time.IsZero() && (r.Time.Before(earliestTime) || r.Time.After(latestTime)) {
		return fmt.Errorf("record time %s does not fit 64 bits of nanoseconds: %w", r.Time.UTC(), storage.ErrInvalid)
	}
	return nil
}

// waiter gathers the results of one Produce.
type waiter struct {
	topic     *topic
	left      atomic.Int64
	done      chan struct{}
	mu        sync.Mutex
	failures  []Failure
	abandoned bool // Produce has returned without them
}

// recordFailure reports whether Produce will return the failure.
func (w *waiter) recordFailure(i int, err error) (observed bool) {
	w.mu.Lock()
	w.failures = append(w.failures, Failure{i, err})
	observed = !w.abandoned
	w.mu.Unlock()
	w.countDown(1)
	return observed
}

// abandon makes the failures so far, and all later ones, unobserved.
func (w *waiter) abandon() {
	w.mu.Lock()
	w.abandoned = true
	failed := w.failures
	w.mu.Unlock()
	if len(failed) > 0 {
		w.topic.client.reportUnobserved(w.topic.name, len(failed), failed[0].Err)
	}
}

func (w *waiter) countDown(n int64) {
	if w.left.Add(-n) == 0 {
		close(w.done)
	}
}

func (w *waiter) result(of int) error {
	switch {
	case len(w.failures) == 0:
		return nil
	case of == 1:
		return w.failures[0].Err
	}
	slices.SortFunc(w.failures, func(a, b Failure) int { return a.Index - b.Index })
	return &Failures{Failed: w.failures, Of: of}
}

// entry routes a record's result to its caller.
type entry struct {
	then    func(Result)
	waiter  *waiter
	endSpan func(error) // nil without a Tracer
	index   int32
	failed  *Error // error of the latest attempt
}

// deliverResult reports whether a caller or a callback gets r.
func (e *entry) deliverResult(r Result) (observed bool) {
	if e.endSpan != nil {
		e.endSpan(r.Err)
	}
	switch {
	case e.then != nil:
		e.then(r)
	case e.waiter == nil:
		return false
	case r.Err != nil:
		return e.waiter.recordFailure(int(e.index), r.Err)
	default:
		e.waiter.countDown(1)
	}
	return true
}

// topic holds a topic's initial lanes, which may since have split: see lanesplit.go.
type topic struct {
	client *Client
	name   string
	ready  chan struct{} // closed when err and lanes are set
	err    error

	keyed        []*lane // 2^n equal slices of the keyspace
	shift        int     // position >> shift is the keyed lane
	keyless      []*lane
	turn         atomic.Uint32 // which keyless lane collects now
	orderedLane  *lane         // with KeylessInOrder, it or a descendant gets keyless records
	orderedSlice storage.Slice // with KeylessInOrder, the position of keyless records
	pinned       sync.Map      // of *lane by partition, for the records that name one

	recordLimit atomic.Int64 // a batch.Limit, as last reported

	zoneRoutes atomic.Pointer[zoneRoutes] // nil without Config.Zone
	refreshing atomic.Bool                // zoneRoutes is being fetched
}

// openLanes fetches the topic's ranges and creates matching lanes.
func (t *topic) openLanes(ctx context.Context) error {
	depth := bits.Len(uint(t.client.cfg.Lanes - 1))
	resp, err := t.client.Routes(ctx, t.name)
	if err != nil {
		return err
	}
	t.noteLimit(resp)
	routes := resp.GetRoutes()
	for _, r := range routes {
		depth = max(depth, int(min(r.GetSlice().GetDepth(), storage.MaxDepth)))
	}
	depth = min(depth, bits.Len(maxLanes-1))
	t.shift = 64 - depth
	for i := range uint32(1) << depth {
		l := newLane(t, i, false)
		l.slice = storage.Slice{Prefix: i, Depth: uint8(depth)}
		t.keyed = append(t.keyed, l)
	}
	if t.client.cfg.KeylessInOrder {
		t.chooseOrderedLane(depth)
		return nil
	}
	if t.client.cfg.Zone != "" {
		t.zoneRoutes.Store(&zoneRoutes{routes, time.Now()})
	}
	for i := range t.client.cfg.Lanes {
		t.keyless = append(t.keyless, newLane(t, uint32(i), true))
	}
	return nil
}

// Routes returns what a writer may know of a topic: its ranges, its number of Kafka partitions, its
// size limit, and the cluster's feature level. It discovers brokers as a side effect.
func (c *Client) Routes(ctx context.Context, topicName string) (*malachiv1.GetRoutesResponse, error) {
	return c.getRoutes(ctx, &malachiv1.GetRoutesRequest{Topic: topicName})
}

func (c *Client) getRoutes(ctx context.Context, req *malachiv1.GetRoutesRequest) (*malachiv1.GetRoutesResponse, error) {
	var resp *malachiv1.GetRoutesResponse
	err := c.retry(ctx, "get routes", c.cfg.RequestTimeout, func(ctx context.Context, s *server) (err error) {
		resp, err = s.produce.GetRoutes(ctx, req)
		return err
	})
	if err != nil {
		return nil, err
	}
	// Producers and consumers get a topic's routes first, so this check precedes all their calls.
	// Only a very old broker reports no level.
	if err := c.level.check(resp.GetLevel()); err != nil {
		return nil, err
	}
	c.brokers.pin.topics.Store(req.GetTopic(), resp.GetTopicUid())
	c.brokers.addDiscovered(resp.GetServers())
	return resp, nil
}

func (c *Client) fetchRoutes(ctx context.Context, topicName string) ([]*malachiv1.Route, error) {
	resp, err := c.Routes(ctx, topicName)
	return resp.GetRoutes(), err
}

// heldLanes are the lanes that wait for a caller to add its last record.
type heldLanes []*lane

func (ls *heldLanes) hold(l *lane) {
	if !slices.Contains(*ls, l) {
		l.hold()
		*ls = append(*ls, l)
	}
}

func (ls *heldLanes) release() {
	startBurst(*ls)
	for _, l := range *ls {
		l.release()
	}
	*ls = (*ls)[:0]
}

// enqueueRecord waits for room and puts r into its lane. held, if not nil, collects lanes that the
// caller must release.
func (t *topic) enqueueRecord(ctx context.Context, r *Record, e entry, held *heldLanes) error {
	tracer := t.client.cfg.Tracer
	if tracer == nil {
		return t.bufferRecord(ctx, r, e, held)
	}
	var headers []Header
	headers, e.endSpan = tracer.StartSend(ctx, t.name, *r)
	traced, _ := withHeaders(*r, headers)
	err := t.bufferRecord(ctx, &traced, e, held)
	if err != nil {
		e.endSpan(err)
	}
	return err
}

func (t *topic) bufferRecord(ctx context.Context, r *Record, e entry, held *heldLanes) error {
	c := t.client
	size := c.bufferCost(countBytes(r))
	if !c.records.TryAcquire(1) {
		if held != nil {
			held.release() // what we hold back may be what fills the buffer
		}
		if err := c.records.Acquire(ctx, 1); err != nil {
			return fmt.Errorf("produce: wait for room in the buffer: %w", context.Cause(ctx))
		}
	}
	if !c.bytes.TryAcquire(size) {
		if held != nil {
			held.release()
		}
		if err := c.bytes.Acquire(ctx, size); err != nil {
			c.records.Release(1)
			return fmt.Errorf("produce: wait for room in the buffer: %w", context.Cause(ctx))
		}
	}
	err := errLaneSplit
	for err == errLaneSplit {
		l := t.laneOf(r)
		if held != nil {
			held.hold(l)
		}
		err = l.addRecord(r, e)
	}
	if err != nil {
		c.records.Release(1)
		c.bytes.Release(size)
	}
	return err
}

func (t *topic) laneOf(r *Record) *lane {
	if r.ToPartition != nil {
		l, ok := t.pinned.Load(*r.ToPartition)
		if !ok {
			created := newLane(t, uint32(*r.ToPartition), false)
			created.pinned = true
			l, _ = t.pinned.LoadOrStore(*r.ToPartition, created)
		}
		return l.(*lane)
	}
	if r.Key == nil && t.orderedLane != nil {
		return t.orderedLane.findOwner(t.orderedSlice.First())
	}
	if r.Key == nil {
		return t.keyless[t.turn.Load()%uint32(len(t.keyless))]
	}
	p := storage.PositionOfKey(r.Key)
	return t.keyed[uint64(p)>>t.shift].findOwner(p) // a shift by 64 gives 0: the only lane
}

// bufferCost returns a record's share of MaxBufferedBytes. A record that is larger than the buffer
// takes all of it.
func (c *Client) bufferCost(recordBytes int) int64 {
	return int64(min(entryCost+recordBytes, c.cfg.MaxBufferedBytes))
}

// flush flushes all lanes and returns the channels to wait on.
func (t *topic) flush() []<-chan struct{} {
	select {
	case <-t.ready:
	default:
		return nil // nothing was added yet
	}
	var out []<-chan struct{}
	var pinned []*lane
	for _, l := range t.pinned.Range {
		pinned = append(pinned, l.(*lane))
	}
	for _, ls := range [][]*lane{t.keyed, t.keyless, pinned} {
		for _, l := range ls {
			for l := range l.withDescendants {
				if done := l.flush(); done != nil {
					out = append(out, done)
				}
			}
		}
	}
	return out
}

// scratch holds the reusable buffers of convertRecord.
type scratch struct {
	headers []batch.RecordHeader
	keys    []byte
}

// convertRecord returns r as a batch.Record, which is valid until the next call. Without
// nulls, a null header value becomes empty.
func (s *scratch) convertRecord(r *Record, now time.Time) batch.Record {
	t := r.Time
	if t.IsZero() {
		t = now
	}
	s.headers, s.keys = s.headers[:0], s.keys[:0]
	for i := range r.Headers {
		at := len(s.keys)
		s.keys = append(s.keys, r.Headers[i].Key...) // earlier keys stay valid if this reallocates
		s.headers = append(s.headers, batch.RecordHeader{
			Key: s.keys[at:], Value: r.Headers[i].Value, Null: r.NullHeaders && r.Headers[i].Value == nil,
		})
	}
	return batch.Record{
		Key: r.Key, Value: r.Value, Headers: s.headers, Time: storage.Time(t.UnixNano()), Tombstone: r.Tombstone,
	}
}
