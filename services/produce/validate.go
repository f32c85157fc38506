package produce

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/controlplane/root"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// policyTimeout bounds the lookups of NewEncoder, whose context lasts for a whole request.
const policyTimeout = 10 * time.Second

// recordCheck refuses a record that does not fit the schemas of its topic.
type recordCheck = func(*batch.Record) error

// Schemas validates records. See schemas.Service.
type Schemas interface {
	NewValidator(ctx context.Context, topic string, keys, values bool) recordCheck
	NewEncoder(ctx context.Context, topic, keyField string, keys, values bool) (func(*batch.Record) error, error)
}

// NewEncoder returns a function that gives JSON the schemas that a topic requires, or nil if it
// requires none. See schemas.Service.NewEncoder.
func (s *Service) NewEncoder(ctx context.Context, topic, keyField string) (func(*batch.Record) error, error) {
	lookup, cancel := context.WithTimeout(ctx, policyTimeout)
	defer cancel()
	t, err := s.findTopic(lookup, topic)
	if err != nil || !s.isValidated(t) {
		return nil, err
	}
	p, isKnown := s.findValidation(t)
	if !isKnown {
		state, err := s.deps.Cluster.ReadState(lookup)
		if err != nil {
			return nil, err
		}
		p, _ = state.PolicyOf(t)
	}
	return s.deps.Schemas.NewEncoder(ctx, t.Name, keyField, p.ValidateKeys, p.ValidateValues)
}

// validate calls visit with the check that a topic's records must pass, if there is one (INV-Y4).
func (s *Service) validate(ctx context.Context, t *metadata.Topic, records int, visit func(recordCheck) error) error {
	if s.deps.Schemas == nil {
		return nil
	}
	run := func(p *root.Policy) error {
		return visit(s.deps.Schemas.NewValidator(ctx, t.Name, p.ValidateKeys, p.ValidateValues))
	}
	cached, isKnown := s.findValidation(t)
	if !isKnown {
		state, err := s.deps.Cluster.ReadState(ctx)
		if err != nil {
			return err
		}
		if cached, isKnown = state.PolicyOf(t); !isKnown {
			s.unbound.Store(binding{t.UID, t.Policy}, nil)
		}
	}
	if !cached.ValidateKeys && !cached.ValidateValues {
		return nil
	}
	refusal := run(&cached)
	if refusal == nil {
		s.deps.ObserveValidation(records, 0)
		return nil
	} else if !isInvalidRecord(refusal) {
		return refusal
	}
	t, err := s.deps.Topics.ReadTopic(ctx, t.Name) // the validation may just have been turned off
	if err != nil {
		return err
	}
	state, err := s.deps.Cluster.ReadState(ctx)
	if err != nil {
		return err
	}
	if p, _ := state.PolicyOf(t); p.ValidateKeys != cached.ValidateKeys || p.ValidateValues != cached.ValidateValues {
		refusal = run(&p)
	}
	if refusal != nil {
		s.deps.ObserveValidation(0, records)
	}
	return refusal
}

// isValidated reports whether a write to t can wait for a schema registry.
func (s *Service) isValidated(t *metadata.Topic) bool {
	if s.deps.Schemas == nil {
		return false
	}
	p, isKnown := s.findValidation(t)
	return p.ValidateKeys || p.ValidateValues || !isKnown
}

// findValidation returns the cached policy of t. It is not known if the topic may be newer than
// this broker's policies, which are in another Raft group.
func (s *Service) findValidation(t *metadata.Topic) (_ root.Policy, isKnown bool) {
	p, isKnown := s.deps.Cluster.CachedState().PolicyOf(t)
	if !isKnown {
		_, isKnown = s.unbound.Load(binding{t.UID, t.Policy})
	}
	return p, isKnown
}

// binding is a topic and the name of its policy.
type binding struct {
	topic  storage.TopicUID
	policy string
}

// ValidateBatch returns the error with which Append would refuse the records of a batch. sent is
// as in Request.SentBytes.
func (s *Service) ValidateBatch(ctx context.Context, t *metadata.Topic, data []byte, sent int) error {
	h, err := batch.ParseHeader(data)
	if err != nil {
		return err
	}
	return s.validateWrites(ctx, t, &Request{SentBytes: sent}, []*write{{header: h, data: data}})
}

func (s *Service) validateWrites(ctx context.Context, t *metadata.Topic, req *Request, writes []*write) error {
	if err := s.checkSizes(ctx, t, req, writes); err != nil {
		return err
	}
	records := 0
	for _, w := range writes {
		records += int(w.header.Records)
	}
	return s.validate(ctx, t, records, func(check recordCheck) error {
		var d batch.Decoder
		for _, w := range writes {
			if err := w.checkRecords(&d, check); err != nil && len(req.Batches) > 0 {
				return rpc.Annotate(err, fmt.Sprint("batch ", w.index), "batch_index", fmt.Sprint(w.index))
			} else if err != nil {
				return err
			}
		}
		return nil
	})
}

func (w *write) checkRecords(d *batch.Decoder, check recordCheck) error {
	if _, err := d.Open(w.data); err != nil {
		return err
	}
	var r batch.Record
	isFromSDK := !w.header.Producer.IsZero() && !w.header.Kafka
	for i := 0; d.Next(&r); i++ {
		switch err := check(&r); {
		case err == nil:
		case w.indexes != nil:
			return rpc.InRecord(int(w.indexes[i]), err)
		case isFromSDK && (isInvalidRecord(err) || isOversized(err)):
			return rpc.InRecord(i, rpc.Annotate(err, "", invalidRecordsKey, listInvalid(d, i, check).String()))
		default:
			return rpc.InRecord(i, err)
		}
	}
	return d.Err()
}

const (
	// invalidRecordsKey names the metadata that lets an SDK resend the rest of a batch. The list
	// can be incomplete, which only costs another refusal.
	invalidRecordsKey = "invalid_records"
	// maxRuns keeps that list small enough for a gRPC trailer.
	maxRuns = 128
	// maxRefusedSchemas ends the list too, because each schema can cost a call to a registry.
	maxRefusedSchemas = 16
)

// listInvalid returns first, which is the decoder's current record, and later invalid records.
func listInvalid(d *batch.Decoder, first int, check recordCheck) indexRuns {
	invalid, schemas := indexRuns{{first, first}}, map[string]bool{}
	var r batch.Record
	for i := first + 1; len(invalid) < maxRuns && len(schemas) < maxRefusedSchemas && d.Next(&r); i++ {
		err := check(&r)
		if refusal, ok := errors.AsType[*rpc.Error](err); ok && isInvalidRecord(refusal) {
			invalid.add(i)
			schemas[refusal.Metadata["schema_id"]] = true
		} else if isOversized(err) {
			invalid.add(i)
		} else if err != nil {
			break
		}
	}
	return invalid
}

// indexRuns holds up to maxRuns runs of consecutive indexes, in ascending order.
type indexRuns []indexRun

type indexRun struct{ first, last int }

func (r *indexRuns) add(i int) {
	if n := len(*r); n > 0 && (*r)[n-1].last == i-1 {
		(*r)[n-1].last = i
	} else if n < maxRuns {
		*r = append(*r, indexRun{i, i})
	}
}

// String returns a list such as "0-3,7-7".
func (r indexRuns) String() string {
	texts := make([]string, len(r))
	for i, run := range r {
		texts[i] = fmt.Sprintf("%d-%d", run.first, run.last)
	}
	return strings.Join(texts, ",")
}
