package produce

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/space"
	"github.com/malachilog/malachi/internal/core/transaction"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// OwnBatch is a batch that this broker has built. The primary can keep and change Data.
type OwnBatch struct {
	Topic *metadata.Topic
	Data  []byte
}

// AppendOwn stores batches in any order, and returns the result of each. It waits for failovers
// until ctx ends. It checks only the disk space for staged batches, and never follows a topic's
// name to another topic.
//
// order may be nil. Otherwise all batches are for one range, and it treats them as one.
func (s *Service) AppendOwn(ctx context.Context, batches []OwnBatch, order Sequencer) []Result {
	began, writes := time.Now(), make([]*write, len(batches))
	var topics []*metadata.Topic
	byTopic := map[storage.TopicUID][]*write{}
	for i, b := range batches {
		h, _ := batch.ParseHeader(b.Data) // the builder has checked it
		writes[i] = &write{header: h, data: b.Data}
		if byTopic[b.Topic.UID] == nil {
			topics = append(topics, b.Topic)
		}
		byTopic[b.Topic.UID] = append(byTopic[b.Topic.UID], writes[i])
	}
	calls := make([]*call, len(topics))
	for i, t := range topics {
		c := newCall(s, t, byTopic[t.UID], true)
		calls[i], c.order, c.unordered, c.sharesGoroutine = c, order, true, true
		if t.IsStaging() {
			c.claim = space.Staged
		}
		c.sendRound(ctx, c.firstRound)
		c.sharesGoroutine = false
	}
	s.deps.Flush()
	for i, c := range calls {
		c.finish(ctx)
		if !topics[i].IsStaging() {
			_, _ = s.collectResults(c.topic, c.writes, false, began) // for its metrics
			noteResults(ctx, "", nil)
		}
	}
	results := make([]Result, len(writes))
	for i, w := range writes {
		results[i], _ = w.summarize()
	}
	return results
}

// Part holds the records of a transaction for one partition, or for transaction.ByKey.
type Part struct {
	*batch.Builder
	Partition int32
}

// PlaceRecords validates records and places them as Append would, so that every publication of
// their transaction agrees. It returns the parts by partition, and a warning or "". t must be
// current.
func (s *Service) PlaceRecords(
	ctx context.Context, ticket *admission.Ticket, t *metadata.Topic, records []*v1.Record,
) (_ []Part, warning string, _ error) {
	req := &Request{Records: protoRecords(records), named: listNamed(records)}
	if err := FindAuthor(ctx, ticket).signRequest(req); err != nil {
		return nil, "", err
	}
	if _, err := s.checkNamed(ctx, t, req); err != nil {
		return nil, "", err
	}
	switch {
	case t.IsMirror():
		return nil, "", t.CheckNotMirror()
	case len(records) == 0:
		return nil, "", rpc.Fail(v1.Reason_INVALID_ARGUMENT, nil, "the write has no records: leave it out")
	case t.IsPinned() && t.Partitions.Count == 0:
		return nil, "", newBecomingElasticError(t)
	}
	parsed, err := s.parseValidRecords(ctx, t, req, len(records))
	if err != nil {
		return nil, "", err
	}
	if t, err = s.agreeOnKeys(ctx, ticket, t, req, parsed); err != nil {
		return nil, "", err
	}
	deleted, warning, err := s.placeTombstones(ctx, ticket, t, req, parsed)
	if err != nil {
		return nil, "", err
	}
	// Records that are routed at the publication follow their keys into partitions that are added
	// meanwhile. A tombstone cannot, because it must reach the partitions that have the key's
	// values.
	deletes := slices.ContainsFunc(parsed, func(r batch.Record) bool { return isKeyedTombstone(&r) })
	pins := req.pinsRecords(t) || (deletes && t.Partitions.Count > 0)
	builders, keyless := map[int32]*batch.Builder{}, s.chooseKeyless(t, ticket.Zone())
	one := []int32{transaction.ByKey} // the destination of a record that has only one
	for i := range parsed {
		r, numbers := &parsed[i], one
		if pins {
			one[0] = choosePartition(t, req.namedAt(i), r.Key, keyless)
		}
		// A tombstone goes to every partition that holds its key, unless it names a partition.
		if holding, ok := deleted[string(r.Key)]; ok && isKeyedTombstone(r) && req.namedAt(i) == nil {
			numbers = holding
		}
		for _, number := range numbers {
			builders[number] = cmp.Or(builders[number], new(batch.Builder))
			if err := builders[number].Add(r, keyless); err != nil {
				return nil, "", wrapRecordError(i, err)
			}
		}
	}
	var parts []Part
	for _, number := range slices.Sorted(maps.Keys(builders)) {
		parts = append(parts, Part{builders[number], number})
		ticket.Charge(builders[number].Bytes())
	}
	return parts, warning, nil
}

// parseValidRecords returns the first n records of a request, if the topic's size limits and
// schemas allow all of them.
func (s *Service) parseValidRecords(
	ctx context.Context, t *metadata.Topic, req *Request, n int,
) ([]batch.Record, error) {
	now, parsed := storage.Time(s.deps.Now().UnixNano()), make([]batch.Record, n)
	for i := range parsed {
		var err error
		if parsed[i], err = req.Records.At(i, now); err != nil {
			return nil, rpc.InRecord(i, err)
		}
	}
	if err := s.checkRecordSizes(ctx, t, parsed); err != nil {
		return nil, err
	}
	err := s.validate(ctx, t, len(parsed), func(check recordCheck) error {
		for i := range parsed {
			if err := check(&parsed[i]); err != nil {
				return rpc.InRecord(i, err)
			}
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	return parsed, nil
}

// agreeOnKeys applies settlePartitioner and checkAgreement to records, and returns the topic.
func (s *Service) agreeOnKeys(
	ctx context.Context, ticket *admission.Ticket, t *metadata.Topic, req *Request, records []batch.Record,
) (_ *metadata.Topic, err error) {
	if t.Partitions.Count == 0 || !t.Partitions.IsGuessed() {
		return t, nil
	}
	keys := placedKeys{}
	for i := range records {
		keys.add(&records[i], req.namedAt(i))
	}
	if len(keys) > 0 && isOpen(t) {
		t, err = s.settlePartitioner(ctx, ticket, t)
	}
	if len(keys) > 0 && err == nil {
		_, err = s.checkAgreement(ctx, ticket, t, func() placedKeys { return keys })
	}
	return t, err
}

func isKeyedTombstone(r *batch.Record) bool { return r.Tombstone && r.Key != nil }

// placeTombstones returns the partitions that must get the tombstone of each deleted key.
func (s *Service) placeTombstones(
	ctx context.Context, ticket *admission.Ticket, t *metadata.Topic, req *Request, records []batch.Record,
) (targets map[string][]int32, warning string, _ error) {
	var keys [][]byte
	for i := range records {
		if t.Partitions.Count > 1 && isKeyedTombstone(&records[i]) && req.namedAt(i) == nil {
			keys = append(keys, records[i].Key)
		}
	}
	switch {
	case len(keys) == 0:
		return nil, "", nil
	case t.IsRepartitioned(): // shadow tombstones follow the write, so they could not be atomic
		return nil, "", rpc.Fail(v1.Reason_CONFLICT, nil, "the topic has records from before its partitions were "+
			"added, so a tombstone in a transaction must name its partition: set to_partition, or delete the key "+
			"with Produce")
	}
	hasValue := map[string]bool{}
	for i := range records {
		hasValue[string(records[i].Key)] = hasValue[string(records[i].Key)] || !records[i].Tombstone
	}
	found, err := s.findDeleted(ctx, ticket, t, keys)
	if err != nil {
		return nil, "", err
	}
	targets = map[string][]int32{}
	for key, h := range found.Keys {
		// A value in the same transaction goes to the key's home, so the home then needs the
		// tombstone too.
		h.NotAtHome = h.NotAtHome && !hasValue[key]
		home, others := h.PlanTombstone()
		targets[key] = others
		if home {
			targets[key] = append(slices.Clone(others), t.Partitions.HomeOf([]byte(key)))
		}
	}
	return targets, describeSearch(t, found), nil
}
