package kafka

import (
	"cmp"
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/access"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/kafka/records"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/frontier"
)

const (
	maxFetchBytes = 8 << 20
	maxFetchWait  = time.Minute
	// pollInterval bounds a wait, in case a primary cannot be watched.
	pollInterval = time.Second
	// readTimeout is how long a request may read, besides its wait.
	readTimeout = 10 * time.Second
	// slowRead is how long a request with records keeps reading other partitions.
	slowRead = 500 * time.Millisecond
	// entryBytes bounds the encoding of a topic or a partition, without its name and records.
	entryBytes = 64
	// entryMemory is what a waiting request keeps for a topic or a partition.
	entryMemory = 512
	// lastKafkaGoVersion is the highest version that the Reader of kafka-go sends.
	lastKafkaGoVersion = 10
	// topicIDVersion is the first version of Fetch and of Produce that names topics by ID.
	topicIDVersion = 13
)

// fetchCall is one Fetch request in progress.
type fetchCall struct {
	*Call
	server    *Server
	reads     []*read
	room      int    // bytes that the response can still take
	taken     int    // bytes that it has
	markers   bool   // the client skips them
	zone      string // of the client, or ""
	primaries primaries
	rest      pause.Backoff // between polls while a partition is blocked
}

// source is a topic of a request.
type source struct {
	*metadata.Topic
	name string
	// confirmed means that Topic is not older than the request.
	confirmed bool
}

// read is a partition of a request.
type read struct {
	page
	topic    *source
	offset   int64 // that the client asked for
	response *kmsg.FetchResponseTopicPartition
	atEnd    bool // the last attempt reached the end offset
	err      error
}

// fetch serves Fetch, without sessions. All stored records are committed, so both isolation levels
// are the same.
func (s *Server) fetch(ctx context.Context, c *Call, req *kmsg.FetchRequest, res *kmsg.FetchResponse) error {
	if req.SessionEpoch > 0 {
		res.ErrorCode, _ = c.Report(ctx, kerr.FetchSessionIDNotFound)
		return nil
	}
	wait := c.Ticket.LimitWait(min(max(time.Duration(req.MaxWaitMillis)*time.Millisecond, 0), maxFetchWait))
	ctx, cancel := context.WithTimeout(ctx, wait+readTimeout)
	defer cancel()
	allowance, _ := c.Ticket.Allowance()
	c.Ticket.SetZone(req.Rack)
	f := &fetchCall{
		Call: c, server: s, zone: c.Ticket.Zone(),
		rest: pause.Backoff{First: time.Millisecond, Most: blockedInterval},
	}
	f.prepareReads(ctx, req, res)
	f.primaries.server, f.primaries.patient = s, len(f.reads) == 1
	// kafka-go delivers a marker as a record. Other clients need it, or retention can overtake
	// them.
	f.markers = req.Version > lastKafkaGoVersion || len(f.reads) > 1 || c.conn.library != nameless
	// The entries count too, unless they would leave little room for records.
	f.room = max(min(int(req.MaxBytes)-min(f.ResponseBytes, int(req.MaxBytes)/2), maxFetchBytes, allowance), 1)
	*req = kmsg.FetchRequest{MinBytes: req.MinBytes} // frees the rest for the wait
	c.Ticket.Shrink(entryMemory * (len(res.Topics) + len(f.reads)))
	f.primaries.prefetch(ctx, f.listRemoteSegments())
	for deadline := time.Now().Add(wait); len(f.reads) > 0; {
		if !f.poll(ctx, int(req.MinBytes), deadline) {
			break
		}
	}
	f.finish(ctx)
	return nil
}

// prepareReads authorizes the topics, and adds their entries to res.
func (f *fetchCall) prepareReads(ctx context.Context, req *kmsg.FetchRequest, res *kmsg.FetchResponse) {
	for _, topic := range req.Topics {
		from, err := f.findSource(ctx, topic, req.Version)
		entries := make([]kmsg.FetchResponseTopicPartition, len(topic.Partitions))
		res.Topics = append(res.Topics,
			kmsg.FetchResponseTopic{Topic: topic.Topic, TopicID: topic.TopicID, Partitions: entries})
		f.ResponseBytes += len(topic.Topic) + entryBytes*(1+len(entries))
		for i, p := range topic.Partitions {
			entries[i].Default()
			entries[i].Partition, entries[i].HighWatermark = p.Partition, -1
			f.reads = append(f.reads, &read{
				page:  page{ticket: f.Ticket, maxBytes: int(p.PartitionMaxBytes), next: p.FetchOffset, end: -1},
				topic: from, offset: p.FetchOffset, response: &entries[i], err: err,
			})
		}
	}
	// A response can end below the client's limit, so the order of the request could starve some.
	rand.Shuffle(len(f.reads), func(i, j int) { f.reads[i], f.reads[j] = f.reads[j], f.reads[i] })
}

func (f *fetchCall) findSource(ctx context.Context, asked kmsg.FetchRequestTopic, version int16) (*source, error) {
	from, err := &source{name: asked.Topic}, error(nil)
	if version >= topicIDVersion {
		from.name, err = f.NameTopic(ctx, asked.TopicID)
	}
	// The consumer of a deleted topic continues in one that reuses its name, as it does without
	// IDs.
	if topics := f.server.deps.ControlPlane; errors.Is(err, kerr.UnknownTopicID) && !f.conn.library.adoptsTopicIDs() {
		if t, ok := topics.CachedTopic(topics.CachedNameOf(asked.TopicID)); ok {
			from.name, err = t.Name, nil
		}
	}
	if err = cmp.Or(f.checkServing(from.name), err); err == nil {
		from.Topic, err = f.FindTopic(ctx, from.name, access.Read)
	}
	return from, err
}

// listRemoteSegments returns the open segments whose primary is another broker.
func (f *fetchCall) listRemoteSegments() (remote []*metadata.Segment) {
	for _, r := range f.reads {
		if r.err != nil {
			continue
		}
		if p, err := FindPartition(r.topic.Topic, r.response.Partition); err == nil {
			if open := p.Head().Open; open != nil && open.Primary() != f.server.cfg.Self {
				remote = append(remote, open)
			}
		}
	}
	return remote
}

// poll reads each partition once. Unless the response is then complete, it waits for a change, and
// reports whether to poll again.
func (f *fetchCall) poll(ctx context.Context, minBytes int, deadline time.Time) bool {
	w := newWatcher(&f.server.deps)
	defer w.stop()
	began, bytes, complete, blocked := time.Now(), 0, false, false
	for _, r := range f.reads {
		if bytes > 0 && time.Since(began) > slowRead {
			f.room = 0 // the other partitions only report their ends
		}
		if r.topic.Topic != nil {
			r.err = f.readConfirmed(ctx, r, w)
		}
		if isTransient(r.err) {
			blocked = true
		} else if r.err != nil || r.filled || r.response.PreferredReadReplica >= 0 {
			complete = true
		}
		if r.bytes > 0 || r.next > r.offset && f.markers {
			bytes += max(r.bytes, 1)
		}
	}
	wait := min(pollInterval, time.Until(deadline))
	if complete || f.room <= 0 || bytes >= minBytes || wait <= 0 {
		return false
	}
	if blocked {
		wait = min(wait, blockedInterval)
	}
	// A watch fires at once while its segment has records that cannot be read.
	if blocked && len(w.records) > 0 {
		_ = pause.For(ctx, min(f.rest.Next(), wait))
	}
	return w.wait(ctx, f.Draining, wait) && time.Now().Before(deadline)
}

// readConfirmed returns a final error only if the metadata is as new as the request (INV-W4).
func (f *fetchCall) readConfirmed(ctx context.Context, r *read, w *watcher) error {
	r.topic.Topic = w.watchTopic(r.topic.Topic)
	err := f.readPartition(ctx, r, w)
	if err == nil || isTransient(err) || r.topic.confirmed {
		return err
	}
	t, err := f.server.ReadTopic(ctx, r.topic.name)
	if err != nil {
		return err
	}
	if t.UID != r.topic.UID { // one response must not mix the two topics
		return kerr.NotLeaderForPartition
	}
	r.topic.Topic, r.topic.confirmed = t, true
	return f.readPartition(ctx, r, w)
}

// readPartition adds what a partition has after the page.
func (f *fetchCall) readPartition(ctx context.Context, r *read, w *watcher) error {
	t, deps := r.topic.Topic, &f.server.deps
	p, err := FindPartition(t, r.response.Partition)
	if err != nil {
		return err
	}
	if p.Predates(r.next) { // after an error, the client could reset to the end and skip unread records
		r.next = p.Start()
	}
	if r.response.LogStartOffset = p.Start(); r.next < r.response.LogStartOffset {
		return kerr.OffsetOutOfRange
	}
	if head := p.Head(); head.Open != nil {
		_, at := metadata.Partition{head}.Locate(r.next)
		if w.watchSegment(head.Open, at); r.atEnd && r.next >= p.SealedEnd() && !deps.Replicas.Grown(head.Open, at) {
			return nil
		}
	}
	r.atEnd = false
	r.end, err = askForEnd(ctx, p, f.primaries.readEnd)
	if err == nil && r.next > r.end && r.topic.confirmed { // a deposed primary has an old end
		r.end, err = askForEnd(ctx, p, deps.Replicas.Latest)
	}
	switch {
	case err == nil && r.next <= r.end && f.redirect(r): // a client asks its leader to confirm any error
		return nil
	case r.next < r.end: // sealed segments are readable without the primary
		return f.fillPage(ctx, r, p)
	case err != nil:
		return err
	case r.next > r.end:
		return kerr.OffsetOutOfRange
	}
	if _, err := deps.ControlPlane.CachedActiveTopic(t.UID); err != nil {
		return err
	}
	err = deps.ControlPlane.CheckContact(t.Name) // or "no new records" may only mean "no new metadata"
	r.atEnd = err == nil
	return err
}

// redirect sends a consumer to a broker in its own zone, if it is not there yet.
func (f *fetchCall) redirect(r *read) bool {
	if f.zone == "" || r.bytes > 0 {
		return false
	}
	s, t := f.server, r.topic.Topic
	near, found := s.Nodes().findNear(s.cfg.Self, f.zone, t.UID, r.response.Partition,
		CountReplicas(s.deps.ControlPlane.CachedState(), t))
	if found {
		r.response.PreferredReadReplica, r.next = near, r.offset
	}
	return found
}

// fillPage reads the ranges of a partition in turn.
func (f *fetchCall) fillPage(ctx context.Context, r *read, p metadata.Partition) error {
	r.maxBytes = max(min(r.maxBytes, r.bytes+f.room), 1)
	if r.bytes == 0 {
		r.format.AppendTime = r.topic.Overrides.Declared.ShowsAppendTime()
	}
	for !r.Full() && f.room > 0 {
		in, at := p.Locate(r.next)
		if next := in.Partition.OffsetOf(at); next > r.next {
			f.reportJump(ctx, r)
			r.next = next
			continue
		}
		r.base = in.Partition.Base
		had := r.bytes
		if r.room = f.room; f.taken == 0 { // as in Kafka, or a large record would block its partition
			r.room = math.MaxInt
		}
		next, result, err := f.server.deps.Fetch.ReadRange(ctx, f.Ticket, r.topic.Topic,
			frontier.Position{Range: in.ID, Slice: in.Slice, Offset: at},
			fetch.Options{MaxBytes: r.maxBytes - r.bytes}, &r.page)
		r.next = in.Partition.OffsetOf(next)
		f.room, f.taken = f.room-(r.bytes-had), f.taken+r.bytes-had
		if r.filled && r.bytes == 0 { // or each further partition could read a batch in vain
			f.room = 0
		}
		if len(result.Gaps) > 0 {
			f.reportJump(ctx, r)
		}
		if err != nil || next == at {
			return err
		}
	}
	return nil
}

// reportJump records a gap, which the protocol cannot report. OFFSET_OUT_OF_RANGE would make the
// client repeat or skip the rest of the log.
func (f *fetchCall) reportJump(ctx context.Context, r *read) {
	f.server.jumps.Add(1)
	f.Warn(ctx, "a Kafka consumer skipped offsets whose records have expired or may be lost",
		"topic", r.topic.name, "partition", r.response.Partition, "fetch_offset", r.offset)
}

// finish converts the pages, and completes the entries of the response.
func (f *fetchCall) finish(ctx context.Context) {
	size, decoded := 0, 0
	for _, r := range f.reads {
		size, decoded = size+r.bytes, decoded+r.decoded
	}
	f.Ticket.Charge(decoded)
	var exporter records.Exporter
	free := f.borrow(size)
	for _, r := range f.reads {
		data, err := r.export(&exporter, free[:0:r.bytes])
		free = free[r.bytes:]
		// Without a marker, the client would never reach the end offset (INV-W3).
		if len(r.batches) == 0 && r.next > r.offset && f.markers {
			data = records.AppendMarker(nil, r.next-1, storage.Time(time.Now().UnixNano()))
		}
		overdue := errors.Is(r.err, errOverdue) // an error would make some clients pause all partitions
		if overdue {
			r.err = nil
		}
		f.ResponseBytes += len(data)
		if r.response.RecordBatches = data; len(data) == 0 { // otherwise the next request gets the error
			r.response.RecordBatches = []byte{}
			r.response.ErrorCode = f.reportRead(ctx, r.topic.name, cmp.Or(err, r.err), ErrElastic)
		}
		switch {
		case len(data) > 0:
			r.response.HighWatermark = max(r.end, r.next)
		case r.response.ErrorCode == 0 && !overdue: // librdkafka ignores an error if it has reached the watermark
			r.response.HighWatermark = r.end
		}
		r.response.LastStableOffset = r.response.HighWatermark
	}
}

// export appends the page to dst, up to the first batch that cannot be decoded.
func (r *read) export(e *records.Exporter, dst []byte) (_ []byte, err error) {
	for _, b := range r.batches {
		if dst, err = e.Append(dst, b.Data, b.from, b.base, r.format); err != nil {
			return dst, err
		}
	}
	return dst, nil
}
