package kafka

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/pause"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/kafka/internal/pipeline"
	"github.com/malachilog/malachi/services/kafka/records"
	"github.com/malachilog/malachi/services/produce"
	"github.com/malachilog/malachi/storage"
)

const (
	// maxDecodedBytes limits the work for one request. The client retries the batches beyond it.
	// Without acks it would not, so those are paced instead.
	maxDecodedBytes = 128 << 20
	// The bounds of a request's timeout. The upper one lets a client hear of a blocked range before
	// its own usual timeout of 30 s.
	minProduceTimeout, maxProduceTimeout = time.Second, 20 * time.Second
	// A write waits up to failoverWait for a blocked partition. If that fails, no write waits for
	// it during blockedMemory, because each wait delays the other partitions of its connection.
	failoverWait, blockedMemory = 5 * time.Second, time.Minute
)

var errLongRequest = fmt.Errorf("the earlier batches of the request took too long: send this one again: %w",
	storage.ErrUnavailable)

// initProducer serves InitProducerId. Without a transactional ID, the producer ID is random, and
// nothing is stored.
func (s *Server) initProducer(
	ctx context.Context, c *Call, req *kmsg.InitProducerIDRequest, res *kmsg.InitProducerIDResponse,
) error {
	if req.TransactionalID != nil && *req.TransactionalID != "" {
		res.ErrorCode, _ = c.Report(ctx, s.initTransactions(ctx, c, req, res))
		return nil
	}
	err := c.Ticket.Require(ctx, idempotentWrite)
	switch _, denied := errors.AsType[*access.Denial](err); {
	case denied:
		err = kerr.ClusterAuthorizationFailed
	case err != nil:
		err = kerr.CoordinatorLoadInProgress
	default:
		res.ProducerID = rand.Int64()
	}
	res.ErrorCode, _ = c.Report(ctx, err)
	return nil
}

// write is the batch for one partition of a request.
type write struct {
	topic      string
	target     *metadata.Topic // that the batch was built for
	routed     *metadata.Topic // when the batch was last sent
	routedTo   *metadata.Range
	batch      []byte // as it was sent, until it is converted
	sentBytes  int
	order      batchOrder
	keyless    int // records without a key, once it is converted
	misfits    partition.Misfits
	idempotent bool
	place      pipeline.Batch // if it is idempotent
	response   kmsg.ProduceResponseTopicPartition
	err        error
}

func newWrite(topicHash uint64, partition int32, batch []byte) *write {
	w := &write{batch: batch, sentBytes: len(batch), idempotent: records.IsIdempotent(batch)}
	w.response.Default()
	w.response.Partition = partition
	w.response.BaseOffset = -1 // an elastic topic has no offsets
	if w.idempotent {
		w.place.Stream = pipeline.Stream{Topic: topicHash, Partition: partition}
		w.place.Producer, w.place.Epoch, w.place.Sequence, w.place.Records = records.ReadSequence(batch)
	}
	return w
}

// produceCall is one Produce request in progress.
type produceCall struct {
	*Call
	server  *Server
	request *kmsg.ProduceRequest // without its topics
	timeout time.Duration        // of each step that waits for other brokers
	// refusal is the error of all batches that are still to come, or nil.
	refusal error

	isSplit      bool          // its batches are not all appended together
	decoded      int           // bytes so far
	busy         time.Duration // spent on lookups and appends
	waitedInVain bool          // for a blocked partition
}

// produce serves Produce. It stores each portion before it reads the next, so a burst waits in the
// client. Every value of acks waits for a quorum.
func (s *Server) produce(ctx context.Context, c *Call, req *kmsg.ProduceRequest, res *kmsg.ProduceResponse) error {
	portions, err := openPortions(ctx, c, req)
	if err != nil {
		return err
	}
	timeout := min(max(time.Duration(req.TimeoutMillis)*time.Millisecond, minProduceTimeout), maxProduceTimeout)
	p := &produceCall{Call: c, server: s, request: req, timeout: timeout, refusal: portions.refusal}
	if req.Acks < -1 || req.Acks > 1 {
		p.refusal = kerr.InvalidRequiredAcks
	}
	c.noResponse = req.Acks == 0
	for !portions.isDone() {
		topics, err := portions.next(ctx)
		if err != nil {
			return err
		}
		// Each portion is authorized, because a client can hold it back until its credential ends.
		if err := c.authorize(ctx, req); err != nil {
			return err
		}
		p.isSplit = p.isSplit || !portions.isDone()
		p.storePortion(ctx, topics)
		p.addResponses(ctx, res, topics)
	}
	return nil
}

// storePortion gives each write its outcome. It takes several rounds if the batches expand, or if
// memory is short.
func (p *produceCall) storePortion(ctx context.Context, topics []topicWrites) {
	var writes []*write
	var wanted int
	p.pace(ctx)
	p.runStep(ctx, func(ctx context.Context) {
		writes, wanted = p.storeRound(ctx, p.prepareWrites(ctx, topics))
	})
	for len(writes) > 0 {
		p.pace(ctx) // it can set p.refusal
		if p.refusal != nil {
			break
		}
		p.refusal = p.conn.delayWhileOverloaded(ctx, func() error { return p.Ticket.Prepay(ctx, int64(wanted)) })
		if p.refusal == nil {
			p.runStep(ctx, func(ctx context.Context) { writes, wanted = p.storeRound(ctx, writes) })
		}
	}
	for _, w := range writes {
		w.err = p.refusal
	}
}

// runStep applies the request's timeout to one step. After too much work in total, the remaining
// batches are refused, so that the client learns which are stored before it gives up.
func (p *produceCall) runStep(ctx context.Context, step func(context.Context)) {
	began := time.Now()
	ctx, cancel := context.WithTimeout(ctx, p.timeout)
	defer cancel()
	step(ctx)
	p.busy += time.Since(began)
	timeout := cmp.Or(p.conn.library.produceTimeout, maxProduceTimeout)
	isLong := p.busy >= timeout || p.decoded > maxDecodedBytes
	if isLong && !p.noResponse { // without acks, a refused batch is never sent again
		p.refusal = cmp.Or(p.refusal, errLongRequest)
	}
}

// pace treats each round beyond maxDecodedBytes like a new request. Otherwise one that expands a
// thousandfold would escape its user's rate limit, and outlast its credential.
func (p *produceCall) pace(ctx context.Context) {
	for p.refusal == nil && p.decoded > maxDecodedBytes {
		p.refusal = cmp.Or(ctx.Err(), p.authorize(ctx, p.request))
		_, wait := p.Ticket.Allowance()
		if wait == 0 {
			return
		}
		_ = pause.For(ctx, min(wait, time.Second)) // the limit may be raised
	}
}

// storeRound stores the writes that fit one workspace. It returns the others, and the memory to
// wait for before the next round.
func (p *produceCall) storeRound(ctx context.Context, writes []*write) (postponed []*write, wanted int) {
	space := p.server.newWorkspace(p.Ticket)
	defer space.release()
	if p.request.TransactionID != nil {
		p.stageBatches(ctx, space, writes)
	} else {
		p.convertBatches(space, writes)
		p.appendBatches(ctx, writes)
	}
	p.confirmRefusals(ctx, writes)
	p.noteMisfits(ctx, writes)
	for _, w := range writes {
		if errors.Is(w.err, errPostponed) {
			w.err = nil
			postponed = append(postponed, w)
		} else {
			w.batch = nil // its memory is no longer reserved
		}
	}
	return postponed, space.wanted
}

// noteMisfits marks the topics whose stored batches have misplaced keys. That precedes the
// response, so a native write that follows it is checked (INV-F5).
func (p *produceCall) noteMisfits(ctx context.Context, writes []*write) {
	var found partition.Misfits
	for i, w := range writes {
		if w.err == nil {
			found |= w.misfits
		}
		if isLastOfTopic := i+1 == len(writes) || writes[i+1].target != w.target; isLastOfTopic && w.target != nil {
			p.server.deps.Produce.NoteMisfits(ctx, w.target, found)
			found = 0
		}
	}
}

// addResponses adds the outcomes of a portion to res.
func (p *produceCall) addResponses(ctx context.Context, res *kmsg.ProduceResponse, topics []topicWrites) {
	for _, topic := range topics {
		if !topic.continued {
			res.Topics = append(res.Topics, kmsg.ProduceResponseTopic{Topic: topic.key.name, TopicID: topic.key.id})
		}
		entry := &res.Topics[len(res.Topics)-1]
		entry.Partitions = slices.Grow(entry.Partitions, len(topic.writes))
		for _, w := range topic.writes {
			if w.err != nil {
				p.reportFailure(ctx, w)
				w.nameInvalidRecord()
			} else if w.keyless > 0 {
				p.reportKeyless(ctx, w)
			}
			entry.Partitions = append(entry.Partitions, w.response)
		}
	}
}

// nameInvalidRecord lets a producer tell the record that validation has refused from the others of
// its batch, which it can send again.
func (w *write) nameInvalidRecord() {
	if w.response.ErrorCode != kerr.InvalidRecord.Code {
		return
	}
	_, _, detail, _ := rpc.Describe(w.err)
	if index, err := strconv.ParseInt(detail.GetMetadata()["record_index"], 10, 32); err == nil {
		w.response.ErrorRecords = []kmsg.ProduceResponseTopicPartitionErrorRecord{
			{RelativeOffset: int32(index), ErrorMessage: w.response.ErrorMessage},
		}
	}
}

// appendBatches appends the writes that have no error yet.
func (p *produceCall) appendBatches(ctx context.Context, all []*write) {
	s := p.server
	began := time.Now()
	writes, items := make([]*write, 0, len(all)), make([]produce.Item, 0, len(all))
	for _, w := range all {
		if w.err != nil {
			continue
		}
		id := pipeline.Partition{Topic: w.target.UID, Number: w.response.Partition}
		w.order = batchOrder{overlap: &p.conn.overlap, request: p.turn, partition: id}
		request := produce.Request{Transcoded: w.batch, CheckRange: w.checkRange, Sequencer: &w.order, WaitUntil: began}
		request.FormerIDs, request.SentBytes = w, w.sentBytes
		if _, blocked := s.blocked.Load(id); !blocked && !p.waitedInVain {
			request.WaitUntil = began.Add(failoverWait)
		}
		writes, items = append(writes, w), append(items, produce.Item{Topic: w.topic, Request: request})
	}
	s.deps.Produce.AppendEach(ctx, p.Ticket.Prepaid(), items, func(finished []int) {
		elapsed := time.Since(began)
		for _, i := range finished {
			p.recordOutcome(writes[i], &items[i], elapsed)
		}
	})
}

// ListFormerIDs implements produce.FormerIDs.
func (w *write) ListFormerIDs(scope string) []storage.ProducerID {
	return w.describeTarget(scope).ListFormerIDs(w.place.Producer)
}

func (w *write) describeTarget(scope string) records.Target {
	layout := w.target.Partitions
	return records.Target{Pinned: layout.Count > 0, Partition: w.response.Partition, Epoch: layout.Epoch, Scope: scope}
}

// checkRange is produce.Request.CheckRange.
func (w *write) checkRange(t *metadata.Topic, r *metadata.Range) error {
	w.routed, w.routedTo = t, r
	if now, built := t.Partitions, w.target.Partitions; t.UID != w.target.UID || now.Epoch != built.Epoch ||
		now.Count < built.Count {
		return produce.ErrConverted
	}
	return nil
}

func (p *produceCall) recordOutcome(w *write, item *produce.Item, elapsed time.Duration) {
	s, id := p.server, w.order.partition
	if w.err = item.Err; w.err != nil {
		if elapsed-w.order.waited < failoverWait {
			return
		}
		p.waitedInVain = true
		if _, known := s.blocked.LoadOrStore(id, true); !known {
			time.AfterFunc(blockedMemory, func() { s.blocked.Delete(id) })
		}
		return
	}
	w.order.reportStored()
	stored := &item.Results[0]
	if cmp.Or(w.routed, w.target).Overrides.Declared.ShowsAppendTime() {
		w.response.LogAppendTime = time.Duration(stored.AppendTime).Milliseconds()
	}
	// A batch has parts if it was stored before a conversion. Its offsets need not be consecutive.
	if w.target.Partitions.Count > 0 && len(stored.Parts) == 0 {
		s.blocked.Delete(id) // not for an elastic topic, whose other ranges may still be blocked
		r := w.routedTo
		if r.ID != stored.Range { // the original of a duplicate can be in an earlier range of the partition
			r = w.routed.Range(stored.Range)
		}
		w.response.BaseOffset = r.Partition.OffsetOf(stored.Base)
	}
}

// prepareWrites authorizes the batches of a portion, and finds their topics.
func (p *produceCall) prepareWrites(ctx context.Context, topics []topicWrites) (writes []*write) {
	for _, topic := range topics {
		name, t, err := p.findTarget(ctx, topic)
		for _, w := range topic.writes {
			w.topic, w.target = name, t
			w.err = cmp.Or(err, w.err)
			if w.err == nil {
				w.place.MayOvertake = p.conn.library.overtakes && p.request.TransactionID == nil
				w.err = cmp.Or(checkNumber(t, w.response.Partition), p.conn.checkSequence(w))
			}
			if w.err == nil && p.mayMove(w) {
				w.err = p.checkLeader(t, w.response.Partition)
			}
		}
		writes = append(writes, topic.writes...)
	}
	return writes
}

// findTarget returns the topic to write to. The cache may lack a new partition.
func (p *produceCall) findTarget(ctx context.Context, topic topicWrites) (name string, t *metadata.Topic, err error) {
	name = topic.key.name
	if p.refusal != nil {
		return name, nil, p.refusal
	}
	if p.request.Version >= topicIDVersion {
		name, err = p.NameTopic(ctx, topic.key.id)
	}
	if err = cmp.Or(p.checkServing(name), err); err != nil {
		return name, nil, err
	}
	t, err = p.FindTopic(ctx, name, access.ToWrite...)
	isUnknown := func(w *write) bool { return w.response.Partition >= countShown(t) }
	if err == nil && slices.ContainsFunc(topic.writes, isUnknown) {
		t, err = p.server.ReadTopic(ctx, name)
	}
	return name, t, err
}

// convertBatches converts and charges the writes that have no error yet.
func (p *produceCall) convertBatches(space *workspace, writes []*write) {
	scope := p.Ticket.ProducerScope()
	for _, w := range writes {
		if w.err == nil {
			space.convert(w, w.describeTarget(scope))
		}
	}
	p.finishConversion(space)
	p.allowOverlap(len(writes))
}

// finishConversion accounts for the batches in a workspace.
func (p *produceCall) finishConversion(space *workspace) {
	p.isSplit = p.isSplit || space.isFull
	p.decoded += space.importer.Decoded
	p.Ticket.Charge(p.decoded)
}
