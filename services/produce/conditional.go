package produce

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"regexp"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/produce/holders"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// idMemory estimates an ID in the response, with its encoded form.
const idMemory = 160

// plausibleID matches all record IDs, which are at least 11 bytes in URL-safe base64.
var plausibleID = regexp.MustCompile(`^[\w-]{15,128}$`)

// conditional is the state of a ProduceIf call. Its records share a key, so they are one write,
// which is never split.
type conditional struct {
	ticket *admission.Ticket
	key    []byte
	lastID string // empty for if_absent
	retry  bool   // an earlier attempt may be stored

	topic       *metadata.Topic // in which the key has one place
	current     *metadata.Topic // with all earlier trims of open segments
	tombstoneID string          // of the key's last record, if a lookup has found a tombstone
	scanned     int             // bytes
	readHistory bool
	ids         []string // set once stored
	refusal     error    // set if the condition is false
}

// ProduceIf appends records if their key has not changed. The proto file documents the contract.
func (s *Service) ProduceIf(ctx context.Context, req *v1.ProduceIfRequest) (*v1.ProduceIfResponse, error) {
	ticket := admission.From(ctx)
	// The outcome describes a record.
	if err := ticket.Require(ctx, access.Need{Actions: access.ToRead, Name: req.GetTopic()}); err != nil {
		return nil, err
	}
	key, err := parseConditional(req)
	if err != nil {
		return nil, err
	}
	// The response must not be refused after the append.
	if err := ticket.Reserve(ctx, len(req.GetRecords())*idMemory); err != nil {
		return nil, err
	}
	cond := &conditional{ticket: ticket, key: key, lastID: req.GetIfLastId(), retry: req.GetRetry()}
	results, err := s.Append(ctx, ticket, req.GetTopic(), Request{
		Records: protoRecords(req.GetRecords()), Producer: req.GetProducer(), Sequence: req.GetSequence(),
		conditional: cond, CheckRange: cond.checkRange,
	})
	if err == nil {
		err = s.confirmPlace(ctx, cond.topic)
	}
	if s.deps.ObserveCondition != nil {
		s.deps.ObserveCondition(nameOutcome(err), cond.readHistory)
	}
	if err != nil {
		return nil, err
	}
	r := s.resultToProto(&results[0])
	if results[0].AppendTime == 0 { // the duplicate of a forgotten producer
		r.AppendTime = nil
	}
	return &v1.ProduceIfResponse{
		Ids: cond.ids, AppendTime: r.GetAppendTime(), Duplicate: r.GetDuplicate(), Server: r.GetServer(),
		Warning: r.GetWarning(),
	}, nil
}

// parseConditional validates the condition of a request, and returns the key of its records.
func parseConditional(req *v1.ProduceIfRequest) (key []byte, _ error) {
	if !req.GetIfAbsent() && !plausibleID.MatchString(req.GetIfLastId()) {
		return nil, rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil,
			"the condition has no valid record ID: set if_absent to true, or if_last_id to the ID "+
				"that `malachi get TOPIC KEY --format %%i` prints, without the newline")
	}
	for i, r := range req.GetRecords() {
		own, err := rpc.Bytes(r.GetKey())
		switch {
		case err != nil:
		case own == nil:
			err = rpc.Fail(v1.Reason_INVALID_RECORD, nil,
				"a conditional append needs a key: set one, as in `malachi produce TOPIC --key KEY`")
		case r.ToPartition != nil:
			err = rpc.Fail(v1.Reason_INVALID_RECORD, nil,
				"a conditional append cannot name a partition: remove it, and set the topic's partitioner instead")
		case i > 0 && !bytes.Equal(own, key):
			err = rpc.Fail(v1.Reason_INVALID_RECORD, nil, "the records of a conditional append must share one key: "+
				"send one request per key, as in `malachi produce TOPIC --key KEY`")
		}
		if err != nil {
			return nil, rpc.InRecord(i, err)
		}
		key = own
	}
	return key, nil
}

// readTrims sets cond.current. The cache could lack a trim that has ended in the open segment of a
// partition, and the primary would then compare the condition with a deleted record. The trim of an
// elastic range seals that segment first.
func (s *Service) readTrims(ctx context.Context, t *metadata.Topic, cond *conditional) (err error) {
	cond.current = t
	if t.IsPinned() {
		cond.current, err = s.deps.Topics.ReadTopic(ctx, t.Name)
	}
	return err
}

// requireOnePlace refuses a key whose writes no single primary sees.
func (s *Service) requireOnePlace(ctx context.Context, t *metadata.Topic, cond *conditional) error {
	cond.topic = t
	switch {
	case !t.IsPinned() || t.Partitions.Count == 1:
		return nil
	case t.Partitions.Count == 0:
		return newBecomingElasticError(t)
	}
	found, err := s.findHolders(ctx, t,
		holders.Query{Keys: [][]byte{cond.key}, Owner: cond.ticket.Owner(), Limit: maxSearchTime})
	cond.scanned += found.Scanned
	cond.ticket.Charge(cond.scanned)
	switch others := found.Keys[string(cond.key)].Unordered(); {
	case err != nil:
		return err
	case !found.Complete:
		return newLookupError(t.Name, "its time limit")
	case len(others) > 0:
		return rpc.Fail(v1.Reason_CONFLICT, map[string]string{"topic": t.Name},
			"a conditional append needs a key that has one place, but partition %d holds this key, and the "+
				"partitioner of topic %s (%s) chooses partition %d: set the partitioner of the other writers with "+
				"`malachi topic update %[2]s --partitioner NAME --accept moved-keys`, or delete the key with a "+
				"tombstone first",
			others[0], t.Name, t.Partitions.Partitioner, t.Partitions.HomeOf(cond.key))
	}
	return nil
}

// checkRange refuses a range that requireOnePlace has not considered.
func (cond *conditional) checkRange(t *metadata.Topic, r *metadata.Range) error {
	hasOtherLayout := t.Partitions.Layout() != cond.topic.Partitions.Layout()
	if r.Partition.Pinned != cond.topic.IsPinned() || (r.Partition.Pinned && hasOtherLayout) {
		return ErrConverted
	}
	return nil
}

// confirmPlace checks that the keys of a topic have not moved before an append was committed. A
// broker that knew their new places could otherwise have missed it, and accepted the same
// condition.
func (s *Service) confirmPlace(ctx context.Context, t *metadata.Topic) error {
	if !t.IsPinned() {
		return nil
	}
	now, err := s.deps.Topics.ReadTopic(ctx, t.Name)
	if err == nil && now.Partitions.Layout() != t.Partitions.Layout() {
		err = ErrConverted
	}
	if err != nil {
		return fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, err)
	}
	return nil
}

// requireKeyIndex returns an error unless a topic's policy sets key_index.
func (s *Service) requireKeyIndex(ctx context.Context, t *metadata.Topic) error {
	if p, _ := s.deps.Cluster.CachedState().PolicyOf(t); p.KeyIndex {
		return nil
	}
	t, err := s.deps.Topics.ReadTopic(ctx, t.Name) // the topic's policy, or its setting, may be new
	if err != nil {
		return err
	}
	state, err := s.deps.Cluster.ReadState(ctx)
	if err != nil {
		return err
	}
	if p, _ := state.PolicyOf(t); p.KeyIndex {
		return nil
	}
	return rpc.Fail(v1.Reason_CONFLICT, map[string]string{"topic": t.Name},
		"a conditional append needs the key index, which is off for topic %s: "+
			"run `malachi topic override %[1]s key.index=true`", t.Name)
}

// appendIf makes one attempt at the segment of a write, and waits for the result.
func (c *call) appendIf(ctx context.Context, r *metadata.Range, w *write) (*intrav1.ForwardAnswer, error) {
	cond := c.conditional
	defer func() { cond.ticket.Charge(int(w.header.PlainBytes) + cond.scanned) }()
	req := &intrav1.AppendIfRequest{
		Segment: rpc.SegmentKey(w.segment.ID), Batch: w.data, Key: cond.key, LastId: cond.lastID,
	}
	// The primary must not compare the condition with a trimmed record: see readTrims.
	if now := cond.current.Range(r.ID); now != nil {
		req.Trimmed = uint64(max(r.Trimmed, now.Trimmed))
	}
	for {
		res, err := c.s.deps.AppendIf(ctx, w.segment, req)
		if err != nil {
			// If this attempt may be stored, a later refusal can be caused by its own records.
			cond.retry = cond.retry || errors.Is(err, storage.ErrOutcomeUnknown)
			return nil, err
		}
		cond.scanned += int(res.GetCost())
		switch outcome := res.GetOutcome().(type) {
		case *intrav1.AppendIfResponse_Appended:
			cond.ids, err = listIDs(w.data, outcome.Appended, r.Slice)
			return outcome.Appended, err
		case *intrav1.AppendIfResponse_LastId:
			// The condition is false. It can be false because an earlier attempt of this request is
			// stored, and the range has since forgotten the producer. That is a success, and must
			// not be refused (INV-K2).
			if !w.header.Producer.IsZero() {
				stored := &intrav1.ForwardAnswer{Duplicate: true}
				ids, err := listIDs(w.data, stored, r.Slice)
				if err != nil {
					return nil, err
				}
				if held, err := c.holdsAttempt(ctx, ids, outcome.LastId); held || err != nil {
					cond.ids = ids
					return stored, err
				}
			}
			cond.refusal = newRefusal(outcome.LastId, res.GetLastIsTombstone() || outcome.LastId == cond.tombstoneID)
			return nil, cond.refusal
		case *intrav1.AppendIfResponse_HistoryEnd:
			// The primary has not found the key in its open segment. Look up the key's last record,
			// and send the request again. The primary then searches only from HistoryEnd on, which
			// covers every record that this lookup can have missed.
			req.History = &intrav1.KeyHistory{End: outcome.HistoryEnd}
			if req.History.LastId, err = c.readLastID(ctx); err != nil {
				return nil, err
			}
		default:
			return nil, fmt.Errorf("the primary's response has no outcome: %w", storage.ErrOutcomeUnknown)
		}
	}
}

func newRefusal(lastID string, tombstone bool) error {
	text, details := "the key's last record has the ID "+lastID, map[string]string{"last_id": lastID}
	if lastID == "" {
		text = "the key has no record"
	} else if tombstone {
		text = "the key is deleted, and its last record is the tombstone " + lastID + ": name that ID to write it again"
		details["last_is_tombstone"] = "true"
	}
	return rpc.Fail(v1.Reason_CONDITION_FAILED, details, "the condition is false, so nothing was written: %s", text)
}

// listIDs returns the IDs of a stored batch. The original of a duplicate may be in another range,
// but it has a producer, so its IDs do not depend on its location.
func listIDs(b []byte, at *intrav1.ForwardAnswer, slice storage.Slice) (ids []string, _ error) {
	b = bytes.Clone(b) // a local primary may still be replicating it
	batch.Stamp(b, storage.Offset(at.GetBase()), storage.Time(at.GetAppendTime()), slice)
	var d batch.Decoder
	_, _ = d.Open(b) // Err reports a failure
	for r := new(batch.Record); d.Next(r); {
		ids = append(ids, d.ID(r))
	}
	if d.Err() != nil {
		return nil, fmt.Errorf("%w: %w", storage.ErrOutcomeUnknown, d.Err())
	}
	return ids, nil
}
