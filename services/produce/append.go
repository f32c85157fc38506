package produce

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/core/space"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// Request is what to append: batches, records or a transcoded batch.
type Request struct {
	// Batches are encoded by the sender. They must stay unchanged, because a primary can keep them.
	Batches [][]byte
	// Records are encoded by the broker. It may be nil.
	Records Records
	// Transcoded is one batch that this broker has built from a Kafka batch, so it is not validated
	// again. Like records, it waits for failovers. A pinned one goes whole to the range at its
	// position.
	Transcoded []byte
	// SentBytes is the size of the Kafka batch that Transcoded was built from.
	SentBytes int
	// FormerIDs, if not nil, lets Transcoded be deduplicated across a conversion of the topic.
	FormerIDs FormerIDs
	// WaitUntil, if not zero, ends the retries for a blocked range. A batch that a primary has
	// accepted is still awaited.
	WaitUntil time.Time
	// CheckRange, if not nil, can refuse each range that a batch is about to be sent to.
	CheckRange func(*metadata.Topic, *metadata.Range) error
	// Sequencer, if not nil, keeps Transcoded behind the batches of earlier calls. An overloaded
	// primary is then waited for like a blocked range.
	Sequencer Sequencer
	// Producer and Sequence make records idempotent.
	Producer string
	Sequence uint64
	// BrokerNamed means that the broker chose Producer, so that it needs no caller's namespace.
	BrokerNamed bool
	// AllowPartial lets an append of records succeed if only some are stored, as one of batches
	// does.
	AllowPartial bool

	scope       string           // of Producer
	after       *uint64          // ProduceRequest.after_sequence
	broker      storage.BrokerID // ProduceRequest.broker
	direct      bool             // ProduceRequest.direct
	link        *link            // set by runChained
	conditional *conditional     // nil unless the call is ProduceIf
	named       []*v1.Record     // all records, if any of them names a partition
	placedBy    *metadata.Topic  // nil unless deduplication depends on its placement
}

// FormerIDs knows the IDs that a Kafka producer had before its topic was converted.
type FormerIDs interface {
	ListFormerIDs(scope string) []storage.ProducerID
}

// Sequencer lets a caller overlap calls whose batches must stay in order.
type Sequencer interface {
	// IsReady reports whether Await would return nil at once.
	IsReady(storage.SegmentID) bool
	// Await returns when the batch, or a part of it, may be sent to a segment. An error rejects it.
	Await(context.Context, storage.SegmentID) error
	// Appended may be called when the whole batch has its offsets in a segment, before the commit.
	Appended(storage.SegmentID)
}

// ErrConverted refuses a write whose topic has just become partitioned or elastic, or has changed
// the partitions of its keys.
var ErrConverted = fmt.Errorf("the topic's partitions changed during the write: retry: %w", storage.ErrUnavailable)

// Records is a list of records in the form of any protocol.
type Records interface {
	Len() int
	// At returns a record, whose time is now unless it has its own.
	At(i int, now storage.Time) (batch.Record, error)
}

func (r *Request) countRecords() int {
	if r.Records == nil {
		return 0
	}
	return r.Records.Len()
}

// isStrict reports whether every record must be stored, so that a blocked range is waited for.
func (r *Request) isStrict() bool {
	return (r.countRecords() > 0 && !r.AllowPartial) || r.Transcoded != nil
}

// Append stores a request in a topic, for any protocol. It checks the caller's grant and the
// broker's health, and charges the decoded size. A result without an error is fsynced on a quorum.
//
// It returns an error if nothing is stored. For records it also does if any is not stored, and then
// returns the results too.
func (s *Service) Append(ctx context.Context, ticket *admission.Ticket, topic string, req Request) ([]Result, error) {
	j := job{s: s, ticket: ticket, req: &req, began: time.Now()}
	if err := j.admit(ctx, topic); err != nil {
		return nil, err
	}
	limit := defaultDeadline
	at, bounded := ctx.Deadline()
	if req.isStrict() && bounded {
		limit = maxDeadline
	}
	if !bounded || time.Until(at) > limit { // an extra timer per call measurably slows small requests
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, limit)
		defer cancel()
	}
	if req.after != nil {
		return j.runChained(ctx, *req.after)
	}
	return j.run(ctx)
}

// job is one request on its way through admit, submit and finish.
type job struct {
	s      *Service
	ticket *admission.Ticket
	req    *Request
	began  time.Time
	// onResult, if not nil, is called on any goroutine when the call has a new result to process.
	onResult func()

	topic   *metadata.Topic
	warning string
	call    *call
}

// admit checks the caller and the broker, and finds the topic.
func (j *job) admit(ctx context.Context, topic string) (err error) {
	s := j.s
	if err := s.checkWritable(ctx, j.ticket, topic, j.req); err != nil {
		return err
	}
	if err := FindAuthor(ctx, j.ticket).signRequest(j.req); err != nil {
		return err
	}
	if scope := j.ticket.ProducerScope(); scope != "" && !j.req.BrokerNamed {
		j.req.scope = scope
	}
	j.topic, err = s.findWritable(ctx, topic)
	return err
}

// run appends an admitted request.
func (j *job) run(ctx context.Context) ([]Result, error) {
	if err := j.submit(ctx, false); err != nil {
		return nil, err
	}
	return j.finish(ctx)
}

// submit sends the writes to their primaries. An error means that nothing was sent. If shared, the
// caller submits other jobs too, and then calls Deps.Flush.
func (j *job) submit(ctx context.Context, shared bool) (err error) {
	req := j.req
	if j.topic, err = j.s.checkNamed(ctx, j.topic, req); err != nil {
		return err
	}
	writes, err := j.parse(ctx)
	if err != nil {
		return err
	}
	warning, err := j.s.prepareWrites(ctx, j.ticket, j.topic, req, writes)
	if err != nil {
		return err
	}
	c := newCall(j.s, j.topic, writes, req.isStrict())
	c.conditional, c.checkRange, c.waitUntil, c.order = req.conditional, req.CheckRange, req.WaitUntil, req.Sequencer
	c.placedBy, c.named, c.onResult = req.placedBy, req.named != nil, j.onResult
	c.claim = space.Plain
	c.direct = req.direct && req.link != nil && !req.link.mayDelete
	j.call, j.warning = c, warning
	c.sharesGoroutine = shared
	c.sendRound(ctx, c.firstRound)
	c.sharesGoroutine = false
	return nil
}

// parse returns the writes of the request. It first settles an open partitioner if they need one.
func (j *job) parse(ctx context.Context) ([]*write, error) {
	writes, err := j.s.parseRequest(j.topic, j.req, j.ticket.Zone())
	if err != nil || !isOpen(j.topic) || j.req.Transcoded != nil || len(listPlaced(j.req, writes)) == 0 {
		return writes, err
	}
	settled, err := j.s.settlePartitioner(ctx, j.ticket, j.topic)
	if err != nil {
		return nil, err
	}
	j.topic = settled
	return j.s.parseRequest(j.topic, j.req, j.ticket.Zone())
}

// finish waits for the outcome of a submitted request.
func (j *job) finish(ctx context.Context) ([]Result, error) {
	for {
		c := j.call
		c.finish(ctx)
		if c.conditional != nil && c.conditional.refusal != nil {
			return nil, c.conditional.refusal // it does not count as a failed write
		}
		if c.redirect != nil { // likewise, because it follows every roll to another primary
			return nil, c.redirect
		}
		if !c.topicDeleted {
			return j.report(ctx)
		}
		if err := j.followName(ctx); err != nil {
			return nil, err
		}
		if err := j.submit(ctx, false); err != nil {
			return nil, err
		}
	}
}

// report returns the results of a finished call.
func (j *job) report(ctx context.Context) ([]Result, error) {
	s, t, req := j.s, j.topic, j.req
	if err := s.deleteInherited(ctx, j.ticket, t.UID, req, j.call.writes); err != nil {
		return nil, err
	}
	results, err := s.collectResults(t.UID, j.call.writes, j.call.strict, j.began)
	noteResults(ctx, t.Name, results)
	if err == nil && req.Producer != "" && j.ticket.Zone() != "" {
		results[0].NextSequence = s.suggestSequence(t, j.ticket.Zone(), deriveID(req.scope+req.Producer), req.Sequence)
	}
	if len(results) > 0 {
		results[0].Warning = j.warning
	}
	return results, err
}

// followName prepares to repeat a request whose topic was deleted. The name came from the cache,
// and may belong to a new topic by now. What went into the deleted one is gone.
func (j *job) followName(ctx context.Context) error {
	t, err := j.s.deps.Topics.ReadTopic(ctx, j.topic.Name)
	switch {
	case errors.Is(err, storage.ErrTopicNotFound):
		return err
	case err != nil: // the deletion is unconfirmed, so other ranges may have stored records
		return fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, err)
	case t.UID == j.topic.UID: // nor may a topic that still exists get its stored records again
		return fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, metadata.ErrNotApplied)
	case t.IsMirror():
		return t.CheckNotMirror()
	}
	fresh := make([][]byte, len(j.req.Batches)) // the old primary may still be replicating these bytes
	for i, b := range j.req.Batches {
		fresh[i] = bytes.Clone(b)
	}
	j.topic, j.req.Batches, j.req.Transcoded = t, fresh, bytes.Clone(j.req.Transcoded)
	return nil
}

// prepareWrites validates, charges and places the writes of a request. It returns a warning, or "".
func (s *Service) prepareWrites(
	ctx context.Context, ticket *admission.Ticket, t *metadata.Topic, req *Request, writes []*write,
) (warning string, err error) {
	decoded := 0
	for _, w := range writes {
		decoded += int(w.header.PlainBytes)
		w.mayDelete = w.header.Version > 1 && !w.header.Pinned && req.Transcoded == nil
	}
	ticket.Charge(decoded)
	if req.link != nil {
		if err = req.link.awaitStart(ctx, writes[0]); err != nil {
			return "", err
		}
	}
	if refusal := s.validateWrites(ctx, t, req, writes); refusal != nil {
		if err = s.confirmRefusal(ctx, ticket, t, req, writes, refusal); err != nil {
			return "", err
		}
	}
	if err = s.findResends(ctx, ticket, t, req, writes); err != nil {
		return "", err
	}
	if err = s.prepareCondition(ctx, t, req.conditional); err == nil {
		warning, err = s.placeWrites(ctx, ticket, t, req, writes)
		err = req.doubtRefusal(t, err)
	}
	return warning, err
}

// checkWritable admits an append. Checking a compressed batch decompresses it, so its decoded size
// is reserved and charged first, even if it turns out to be invalid.
func (s *Service) checkWritable(ctx context.Context, ticket *admission.Ticket, topic string, req *Request) error {
	if err := ticket.Require(ctx, access.Need{Actions: access.ToWrite, Name: topic}); err != nil {
		return err
	}
	if err := ticket.CheckHealth(); err != nil || (len(req.Batches) == 0 && req.Transcoded == nil) {
		return err
	}
	// An SDK tries another broker. Plain records wait for the others to return.
	if s.deps.CheckQuorum != nil {
		if err := s.deps.CheckQuorum(topic); err != nil {
			return err
		}
	}
	decoded, largest := 0, 0
	for _, b := range req.Batches {
		if h, err := batch.ParseHeader(b); err == nil { // parseRequest reports the others
			decoded += int(h.PlainBytes)
			if h.Codec != batch.CodecNone {
				largest = max(largest, int(h.PlainBytes))
			}
		}
	}
	if err := ticket.Reserve(ctx, largest); err != nil {
		return err
	}
	ticket.Charge(decoded)
	return nil
}

// prepareCondition refuses a condition that the topic cannot check. cond may be nil.
func (s *Service) prepareCondition(ctx context.Context, t *metadata.Topic, cond *conditional) error {
	if cond == nil {
		return nil
	}
	if err := s.requireKeyIndex(ctx, t); err != nil {
		return err
	}
	if err := s.readTrims(ctx, t, cond); err != nil {
		return err
	}
	return s.requireOnePlace(ctx, t, cond)
}

// CheckTopic returns the error that Append would return for a missing or read-only topic.
func (s *Service) CheckTopic(ctx context.Context, topic string) error {
	_, err := s.findWritable(ctx, topic)
	return err
}
