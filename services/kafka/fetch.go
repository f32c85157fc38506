package kafka

import (
	"cmp"
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/frontier"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/fetch"
	"github.com/malachilog/malachi/services/kafka/internal/pipeline"
	"github.com/malachilog/malachi/services/kafka/records"
	"github.com/malachilog/malachi/storage"
)

const (
	maxFetchBytes = 8 << 20
	maxFetchWait  = time.Minute
	// maxFetchPlainBytes ends a response of copies. Some clients decompress all of it at once, so
	// records that compress well could otherwise exhaust their memory.
	maxFetchPlainBytes = 64 << 20
	// pollInterval is how often all partitions are read, in case a primary cannot be watched.
	pollInterval = time.Second
	// readTimeout is how long a request may read, besides its wait. franz-go gives up after 10 s.
	readTimeout = 9 * time.Second
	// slowRead is how long a request with records keeps reading other partitions.
	slowRead = 500 * time.Millisecond
	// entryBytes bounds the encoding of a topic or a partition, without its name and records.
	entryBytes = 64
	// entryMemory is what a waiting request keeps for a topic or a partition.
	entryMemory = 512
	// firstSessionVersion is the first version of Fetch with sessions.
	firstSessionVersion = 7
	// topicIDVersion is the first version of Fetch and of Produce that names topics by ID.
	topicIDVersion = 13
)

// fetchCall is one Fetch request in progress.
type fetchCall struct {
	*Call
	*subscription
	server    *Server
	reads     []*read // of the slots that were due
	room      int     // bytes that the response can still take
	allowance int     // uncompressed bytes that it can still take
	taken     int     // bytes that it has
	ready     int     // bytes that count towards the client's minimum
	markers   bool    // the client skips them
	zone      string  // of the client, or ""
	version   int16
	primaries primaries
	backoff   pause.Backoff // between polls while a partition is blocked
}

// read is what a request has read of a slot.
type read struct {
	*slot
	page
	response kmsg.FetchResponseTopicPartition
	atEnd    bool // the last attempt reached the end offset
	err      error
}

// fetch serves Fetch. All stored records are committed, so both isolation levels are the same.
func (s *Server) fetch(ctx context.Context, c *Call, req *kmsg.FetchRequest, res *kmsg.FetchResponse) error {
	subscribed, session, err := c.subscribe(req)
	if err != nil {
		res.ErrorCode, _ = c.Report(ctx, err)
		return nil
	}
	if session == nil {
		defer subscribed.close()
	} else {
		res.SessionID = session.id
	}
	memory, incremental := entryMemory*(len(subscribed.topics)+subscribed.size), isIncremental(req)
	if incremental { // any partition can become due, although the request does not list it
		if err := c.conn.reserve(ctx, c.Ticket, memory); err != nil {
			return err
		}
	}
	wait := c.Ticket.LimitWait(min(max(time.Duration(req.MaxWaitMillis)*time.Millisecond, 0), maxFetchWait))
	ctx, cancel := context.WithTimeout(ctx, wait+readTimeout)
	defer cancel()
	allowance, _ := c.Ticket.Allowance()
	c.Ticket.SetZone(req.Rack)
	f := &fetchCall{
		Call: c, subscription: subscribed, server: s, zone: c.Ticket.Zone(),
		version: req.Version, allowance: min(max(allowance, 1), maxFetchPlainBytes),
		backoff: pause.Backoff{First: time.Millisecond, Max: blockedInterval},
	}
	entries := f.findSources(ctx, req.Version)
	f.primaries.server, f.primaries.isSinglePartition = s, subscribed.size == 1
	// A client needs markers, or retention can overtake it.
	f.markers = c.conn.library.skipsMarkers(req.Version, subscribed.size)
	// The entries count too, unless they would leave little room for records.
	f.room = max(min(int(req.MaxBytes)-min(entries, int(req.MaxBytes)/2), maxFetchBytes, allowance), 1)
	*req = kmsg.FetchRequest{MinBytes: req.MinBytes} // frees the rest for the wait
	c.Ticket.Shrink(memory)
	for deadline := time.Now().Add(wait); subscribed.size > 0; {
		if !f.poll(ctx, int(req.MinBytes), deadline) {
			break
		}
	}
	f.finish(ctx)
	f.redirectRefusals(ctx)
	f.respond(res, incremental)
	return nil
}

// findSources authorizes and finds the topics. It returns the most that their entries can take of
// the response.
func (f *fetchCall) findSources(ctx context.Context, version int16) (bytes int) {
	for _, from := range f.topics {
		from.adopt(f.findSource(ctx, from, version))
		bytes += len(from.key.name) + entryBytes*(1+len(from.slots))
	}
	return bytes
}

func (f *fetchCall) findSource(ctx context.Context, from *source, version int16) (_ *metadata.Topic, err error) {
	from.name = from.key.name
	if version >= topicIDVersion {
		from.name, err = f.NameTopic(ctx, from.key.id)
	}
	// The consumer of a deleted topic continues in one that reuses its name, as it does without
	// IDs.
	if topics := f.server.deps.ControlPlane; errors.Is(err, kerr.UnknownTopicID) && !f.conn.library.adoptsTopicIDs {
		if t, ok := topics.CachedTopic(topics.CachedNameOf(from.key.id)); ok {
			from.name, err = t.Name, nil
		}
	}
	if err = cmp.Or(f.checkServing(from.name), err); err != nil {
		return nil, err
	}
	return f.FindTopic(ctx, from.name, access.ToRead...)
}

// listRemoteSegments returns the open segments whose ends must be read from other brokers.
func (f *fetchCall) listRemoteSegments(slots []*slot) (remote []*metadata.Segment) {
	for _, l := range slots {
		t := l.topic.Topic
		hasPartition := t != nil && t.Partitions.Count != 0 && checkNumber(t, l.number) == nil
		isAtEnd := l.read != nil && l.read.atEnd
		if !hasPartition || isAtEnd {
			continue
		}
		if open := t.RangeAt(partition.PositionOf(l.number)).Open; open != nil && open.Primary() != f.server.cfg.Self {
			remote = append(remote, open)
		}
	}
	return remote
}

// poll reads the partitions that are due. Unless the response is then complete, it waits for a
// change, and reports whether to poll again.
func (f *fetchCall) poll(ctx context.Context, minBytes int, deadline time.Time) bool {
	due := f.takeDue()
	f.primaries.prefetch(f.listRemoteSegments(due))
	f.orderReads(due)
	began, complete, blocked := time.Now(), false, false
	for _, l := range due {
		if f.ready > 0 && time.Since(began) > slowRead {
			f.room = 0 // the other partitions only report their ends
		}
		r := f.readSlot(ctx, l)
		if isTransient(r.err) {
			blocked = true
		} else if r.err != nil || r.filled || r.response.PreferredReadReplica >= 0 {
			// The client must act on a final error or a redirect, and a filled page cannot grow.
			complete = true
		}
		// No watch fires when an error ends, or for records that are already there, so the
		// partition must stay due.
		if r.err != nil || r.next < r.end {
			l.makeDue()
		}
	}
	left := time.Until(deadline)
	if complete || f.room <= 0 || f.ready >= minBytes || left <= 0 {
		return false
	}
	wait := min(left, pollInterval-time.Since(f.swept))
	if blocked {
		wait = min(wait, blockedInterval)
	}
	// A watch fires at once while its segment has records that cannot be read.
	if blocked && len(f.changed) > 0 {
		_ = pause.For(ctx, min(f.backoff.Next(), wait))
	}
	select {
	case <-f.changed:
	case <-time.After(wait):
	case <-f.Draining:
		return false
	case <-ctx.Done():
		return false
	}
	return time.Now().Before(deadline)
}

// orderReads shuffles the slots, because a response can end below the client's limit, and a fixed
// order could then starve some. The one that the previous response has passed over goes first.
func (f *fetchCall) orderReads(due []*slot) {
	rand.Shuffle(len(due), func(i, j int) { due[i], due[j] = due[j], due[i] })
	i := slices.IndexFunc(due, func(l *slot) bool { return l.topic.Topic != nil && l.identify() == f.conn.passedOver })
	if i > 0 {
		due[0], due[i] = due[i], due[0]
	}
}

// identify needs the slot's topic.
func (l *slot) identify() pipeline.Partition {
	return pipeline.Partition{Topic: l.topic.UID, Number: l.number}
}

// readSlot starts or continues the read of a slot.
func (f *fetchCall) readSlot(ctx context.Context, l *slot) *read {
	r := l.read
	if r == nil {
		r = &read{
			slot: l, page: page{ticket: f.Ticket, maxBytes: int(l.limit), next: l.offset, end: -1}, err: l.topic.err,
		}
		r.response.Default()
		r.response.Partition, r.response.HighWatermark = l.number, -1
		l.read, f.reads = r, append(f.reads, r)
		// A consumer with a zone reads in that zone, wherever the leader is.
		if l.topic.Topic != nil && f.zone == "" {
			if err := f.checkLeader(l.topic.Topic, l.number); err != nil {
				r.err = err // it completes the response, so the slot is not read again
				return r
			}
		}
	}
	if l.topic.Topic != nil {
		f.ready -= f.countReady(r)
		r.err = f.readConfirmed(ctx, r)
		f.ready += f.countReady(r)
	}
	return r
}

func (f *fetchCall) countReady(r *read) int {
	if r.next > r.offset && f.markers {
		return max(r.bytes, 1)
	}
	return r.bytes
}

// readConfirmed returns a final error only if the metadata is as new as the request (INV-W4).
func (f *fetchCall) readConfirmed(ctx context.Context, r *read) error {
	err := f.readPartition(ctx, r)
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
	return f.readPartition(ctx, r)
}

// readPartition adds what a partition has after the page.
func (f *fetchCall) readPartition(ctx context.Context, r *read) error {
	t, deps := r.topic.Topic, &f.server.deps
	p, err := FindPartition(t, r.number)
	if err != nil {
		return err
	}
	if p.Predates(r.next) {
		// The offset is from an earlier numbering of the partition. After OFFSET_OUT_OF_RANGE, the
		// client could reset to the end and skip unread records, so it continues at the start
		// instead.
		r.next = p.Start()
	}
	if r.response.LogStartOffset = p.Start(); r.next < r.response.LogStartOffset {
		return kerr.OffsetOutOfRange
	}
	if r.head = p.Head(); r.head.Open == nil {
		r.stopWatching()
	} else {
		_, at := metadata.Partition{r.head}.Locate(r.next)
		// The watch precedes the read, so that a commit in between wakes the request.
		r.watch(r.head.Open, at)
		if r.atEnd && r.next >= p.SealedEnd() && !deps.Replicas.Grown(r.head.Open, at) {
			return nil
		}
	}
	r.atEnd = false
	r.end, err = askForEnd(ctx, p, f.primaries.readEnd)
	if err == nil && r.next > r.end && r.topic.confirmed {
		// The offset is about to be refused. The end may come from a primary that has been
		// replaced, so a quorum must confirm it first (INV-W4).
		r.end, err = askForEnd(ctx, p, deps.Replicas.Latest)
	}
	switch {
	case err == nil && r.next <= r.end && f.redirect(r):
		// Only a valid offset is redirected, because a client asks its leader to confirm any error.
		return nil
	case r.next < r.end:
		// This applies even if the primary has not responded: sealed segments are readable without
		// it.
		return f.fillPage(ctx, r, p)
	case err != nil:
		return err
	case r.next > r.end && !r.head.Partition.Copied:
		// A mirror's consumer waits instead, because the source can already have that offset.
		return kerr.OffsetOutOfRange
	}
	// There is nothing to read. That proves the end only if the topic still exists, and this broker
	// would learn of a new segment.
	if _, err := deps.ControlPlane.CachedActiveTopic(t.UID); err != nil {
		return err
	}
	err = deps.ControlPlane.CheckContact(t.Name)
	r.atEnd = err == nil
	return err
}

// redirect sends a consumer to a broker in its own zone, if it is not there yet.
func (f *fetchCall) redirect(r *read) bool {
	if f.zone == "" || r.bytes > 0 {
		return false
	}
	s, t := f.server, r.topic.Topic
	near, found := f.Nodes().findNear(s.cfg.Self, f.zone, t, r.number,
		CountReplicas(s.deps.ControlPlane.CachedState(), t))
	if found {
		r.response.PreferredReadReplica, r.next = near, r.offset
	}
	return found
}

// redirectRefusals adds another broker to the refusals of one that does not serve. A consumer with
// a zone may have been redirected here, and franz-go then stays for half an hour despite any error.
func (f *fetchCall) redirectRefusals(ctx context.Context) {
	if f.zone == "" {
		return
	}
	s, redirects := f.server, false
	for _, r := range f.reads {
		if !errors.Is(r.err, errNotServing) {
			continue
		}
		leaders := s.viewForTopic(f.Nodes(), r.topic.name).leaders
		if len(leaders) == 0 {
			continue
		}
		if other := leaders[rand.IntN(len(leaders))]; other != s.cfg.Self { // any of them serves all partitions
			r.response.PreferredReadReplica, redirects = other.NodeID(), true
		}
	}
	if redirects { // the other broker sends the consumer back until it learns of the problem
		_ = pause.For(ctx, blockedInterval)
	}
}

// fillPage reads the ranges of a partition in turn.
func (f *fetchCall) fillPage(ctx context.Context, r *read, p metadata.Partition) error {
	r.maxBytes = max(min(r.maxBytes, r.bytes+f.room), 1)
	if r.bytes == 0 {
		r.format.AppendTime = r.topic.Overrides.Declared.ShowsAppendTime()
		r.codecs = chooseCodecs(&f.conn.library, f.version, &r.topic.Overrides)
	}
	for !r.Full() && f.room > 0 {
		in, at := p.Locate(r.next)
		if next := in.Partition.OffsetOf(at); next > r.next {
			f.reportJump(ctx, r)
			r.next = next
			continue
		}
		r.base = in.Partition.Base
		r.isCopied = in.Partition.Copied
		// The records of a copy keep their own times, which only their batch's header can hide.
		r.mayCopy = !r.format.AppendTime || (f.conn.library.readsAppendTime && !r.isCopied)
		seg := in.SegmentAt(at)
		r.isEvicted = seg != nil && len(seg.Replicas) == 0
		bytesBefore := r.bytes
		r.allowance = f.allowance
		r.room, r.leads = f.room, f.taken == 0
		next, result, err := f.server.deps.Fetch.ReadRange(ctx, f.Ticket, r.topic.Topic,
			frontier.Position{Range: in.ID, Slice: in.Slice, Offset: at},
			fetch.Options{MaxBytes: r.maxBytes - r.bytes}, &r.page)
		r.next = in.Partition.OffsetOf(next)
		f.room, f.taken = f.room-(r.bytes-bytesBefore), f.taken+r.bytes-bytesBefore
		if f.allowance = r.allowance; f.allowance <= 0 {
			f.room = 0
		}
		if r.filled && r.bytes == 0 { // or each further partition could read a batch in vain
			f.room = 0
		}
		if len(result.Gaps) > 0 {
			f.reportJump(ctx, r)
		}
		if errors.Is(err, storage.ErrOverloaded) && f.endEarly(r) {
			return nil
		}
		if err != nil || next == at {
			return err
		}
	}
	return nil
}

// endEarly completes the response after a read has lacked memory, and reports whether it did. An
// error would make the client pause the partition, and look for another leader. It is still needed
// if the request has neither progressed nor waited, or the client would repeat it without a pause.
func (f *fetchCall) endEarly(r *read) bool {
	switch {
	case f.ready > 0 || f.countReady(r) > 0:
		f.room = 0
	case f.Ticket.HasTimedOut():
		r.filled = true // the readers of the request's other topics may still have memory
	default:
		return false
	}
	return true
}

// reportJump records a gap, which the protocol cannot report. OFFSET_OUT_OF_RANGE would make the
// client repeat or skip the rest of the log.
func (f *fetchCall) reportJump(ctx context.Context, r *read) {
	f.server.jumps.Add(1)
	f.Warn(ctx, "a Kafka consumer skipped offsets whose records have expired or may be lost",
		"topic", r.topic.name, "partition", r.number, "fetch_offset", r.offset)
}

// finish converts the pages, and completes the entries of the response.
func (f *fetchCall) finish(ctx context.Context) {
	size, charge := 0, 0
	for _, r := range f.reads {
		size, charge = size+r.bytes, charge+r.charge
	}
	f.Ticket.Charge(charge)
	var exporter records.Exporter
	free := f.borrow(size)
	f.conn.passedOver = pipeline.Partition{}
	for _, r := range f.reads {
		data, err := f.export(r, &exporter, free[:0:r.bytes])
		free = free[r.bytes:]
		isTooLarge := r.filled && len(data) == 0 && err == nil
		if isTooLarge && f.conn.passedOver == (pipeline.Partition{}) {
			// The batch of this partition did not fit. The next response reads it first, so that it
			// is not starved.
			f.conn.passedOver = r.identify()
		}
		if len(r.batches) == 0 && r.next > r.offset && f.markers {
			// The read has passed only offsets without records. A marker at the last of them moves
			// the client on, which would otherwise never reach the end offset (INV-W3).
			data = records.AppendMarker(nil, r.next-1, storage.Time(time.Now().UnixNano()))
		}
		overdue := errors.Is(r.err, errOverdue) // an error would make some clients pause all partitions
		if overdue {
			r.err = nil
		}
		f.ResponseBytes += len(data)
		r.response.RecordBatches = data
		// A partition has either records or an error. If it has records, the next request meets the
		// error again.
		if len(data) == 0 {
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

// respond adds the entries to res: all, or for an incremental request those with news. A slot
// stays due unless its client has reached the end.
func (f *fetchCall) respond(res *kmsg.FetchResponse, incremental bool) {
	indexes := map[*source]int{}
	entriesOf := func(from *source) *[]kmsg.FetchResponseTopicPartition {
		i, found := indexes[from]
		if !found {
			i, indexes[from] = len(res.Topics), len(res.Topics)
			res.Topics = append(res.Topics, kmsg.FetchResponseTopic{Topic: from.key.name, TopicID: from.key.id})
			f.ResponseBytes += len(from.key.name) + entryBytes
		}
		return &res.Topics[i].Partitions
	}
	if !incremental { // in the order of the request
		f.reads = f.reads[:0]
		for _, from := range f.topics {
			*entriesOf(from) = make([]kmsg.FetchResponseTopicPartition, 0, len(from.slots))
			for _, l := range from.slots {
				f.reads = append(f.reads, l.read)
			}
		}
	}
	for _, r := range f.reads {
		p := &r.response
		hasResult := len(p.RecordBatches) > 0 || p.ErrorCode != 0 || p.PreferredReadReplica >= 0
		hasNewBounds := p.HighWatermark != r.reportedEnd || p.LogStartOffset != r.reportedStart
		if !incremental || hasResult || hasNewBounds {
			entries := entriesOf(r.topic)
			*entries, f.ResponseBytes = append(*entries, *p), f.ResponseBytes+entryBytes
		}
		r.read, r.reportedStart, r.reportedEnd = nil, p.LogStartOffset, p.HighWatermark
		// A client that discards these records keeps its offset, and its next incremental request
		// does not name the partition. The slot stays due, so that they are sent again.
		if !r.atEnd || r.next != r.offset {
			r.makeDue()
		}
	}
}

// export appends a page to dst, up to the first batch that cannot be decoded.
func (f *fetchCall) export(r *read, e *records.Exporter, dst []byte) (_ []byte, err error) {
	for i := 0; i < len(r.batches) && err == nil; i++ {
		b, start := &r.batches[i], len(dst)
		if b.copy.Bytes > 0 {
			dst, err = b.copy.Append(dst, b.Data, b.base, r.format)
			continue
		}
		r.format.IsCopied = b.isCopied
		dst, err = e.Append(dst, b.Data, b.from, b.base, r.format)
		dst = dst[:start+f.server.compressors.Compress(dst[start:], r.codecs.Choose(&b.Header, b.Data))]
	}
	return dst, err
}
