package produce

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/produce/holders"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// placedKeys has the keys that a request leaves to the partitioner, and whether it deletes each.
type placedKeys map[string]bool

func (k placedKeys) add(r *batch.Record, named *int32) {
	if r.Key != nil && named == nil {
		k[string(r.Key)] = k[string(r.Key)] || r.Tombstone
	}
}

// listPlaced leaves out the records that an earlier attempt has stored.
func listPlaced(req *Request, writes []*write) placedKeys {
	keys := placedKeys{}
	var d batch.Decoder
	for _, w := range writes {
		if !w.mayHaveKeys() {
			continue
		}
		_, _ = d.Open(w.data) // parseRequest has checked it
		for i, r := int32(0), new(batch.Record); d.Next(r); i++ {
			if !w.resend.isStored(i) {
				keys.add(r, req.namedPartition(w, i))
			}
		}
	}
	return keys
}

func isOpen(t *metadata.Topic) bool {
	return t.Partitions.Count > 0 && t.Partitions.Choice == partition.Open
}

// settlePartitioner gives a topic the partitioner that its keys fit, and returns the topic. No
// broker places a key before that, so it separates no key from its records (INV-F5).
func (s *Service) settlePartitioner(
	ctx context.Context, ticket *admission.Ticket, t *metadata.Topic,
) (*metadata.Topic, error) {
	done := make(chan struct{})
	defer close(done)
	if first, waits := s.settling.LoadOrStore(t.UID, done); waits { // which saves a sample
		select {
		case <-first.(chan struct{}):
		case <-ctx.Done():
		}
	} else {
		defer s.settling.Delete(t.UID)
	}
	now, err := s.deps.Topics.ReadTopic(ctx, t.Name) // the cache may lack the segments with keys
	for err == nil && isOpen(now) {                  // again if another topic has taken the name
		var fit partition.Fit
		fit, err = s.holders.FindPartitioner(ctx, now, holders.Query{Owner: ticket.Owner(), Limit: maxSearchTime})
		if err == nil {
			s.NoteMisfits(ctx, now, fit.ListMisfits())
			now, err = s.deps.AssumePartitioner(ctx, now, fit.Best())
		}
	}
	switch {
	case errors.Is(err, storage.ErrTopicNotFound):
		return nil, err
	case err != nil: // even if the update's outcome is unknown, no record is stored
		return nil, fmt.Errorf("choose the partitioner of topic %s: %s: %w",
			t.Name, storage.Text(err), storage.ErrUnavailable)
	case now.UID != t.UID || now.Partitions.Count < t.Partitions.Count: // the request was checked against t
		return nil, ErrConverted
	}
	return now, nil
}

// SampleMisfits returns the partitioners that contradict a sample of a topic's keys. Its errors are
// retryable.
func (s *Service) SampleMisfits(ctx context.Context, t *metadata.Topic) (partition.Misfits, error) {
	query := holders.Query{Owner: admission.From(ctx).Owner(), Limit: maxSearchTime}
	fit, err := s.holders.FindPartitioner(ctx, t, query)
	if err != nil {
		return 0, fmt.Errorf("compare the keys of topic %s with the partitioners: %s: %w",
			t.Name, storage.Text(err), storage.ErrUnavailable)
	}
	return fit.ListMisfits(), nil
}

// doubtRefusal gives the refusal of an idempotent request an unknown outcome. The searches precede
// deduplication, and can have let an earlier attempt pass. A sender of batches tracks that itself.
func (r *Request) doubtRefusal(t *metadata.Topic, err error) error {
	if refusal, ok := errors.AsType[*rpc.Error](err); !ok || refusal.Reason != v1.Reason_CONFLICT || r.Producer == "" {
		return err
	}
	failure := rpc.Annotate(err, "an earlier attempt may be stored, so a retry must be unchanged", "topic", t.Name)
	failure.OutcomeUnknown = true
	return failure
}

// checkAgreement refuses a value if a partitioner that nobody has chosen could separate it from the
// key's present value. Otherwise it returns a warning if the topic's writers disagree, or "".
func (s *Service) checkAgreement(
	ctx context.Context, ticket *admission.Ticket, t *metadata.Topic, list func() placedKeys,
) (warning string, _ error) {
	if t.Partitions.Count < 2 || isOpen(t) {
		return "", nil
	}
	t = s.examineEarlierKeys(ctx, ticket, t)
	if !s.observe(t).HasMisplacedKeys() {
		return "", nil
	}
	if !t.Partitions.IsGuessed() { // a user has accepted the risk by naming the partitioner
		return s.describeMisplaced(t), nil
	}
	var keys [][]byte
	for key, deletes := range list() {
		if !deletes { // a tombstone removes the value in the other partition
			keys = append(keys, []byte(key))
		}
	}
	if len(keys) == 0 {
		return s.describeMisplaced(t), nil
	}
	found, err := s.findHolders(ctx, t, holders.Query{Keys: keys, Owner: ticket.Owner(), Limit: maxSearchTime})
	// A failed search has still read these bytes.
	ticket.Charge(found.Scanned)
	if err != nil {
		return "", err
	}
	for _, key := range slices.Sorted(maps.Keys(found.Keys)) {
		if others := found.Keys[key].Unordered(); len(others) > 0 {
			s.warn(ctx, t, s.describeMisplaced(t))
			return "", rpc.Fail(v1.Reason_CONFLICT, map[string]string{"topic": t.Name},
				"partition %d of topic %s has a value of a key that the topic's partitioner puts into partition %d, "+
					"so consumers could end with the old value: name the partition, or name %s to accept that; %s",
				others[0], t.Name, t.Partitions.HomeOf([]byte(key)), t.Partitions.Partitioner, s.describeMisplaced(t))
		}
	}
	if !found.Complete {
		// A retry continues the search, unless the topic has many misplaced keys, or this is one.
		s.warn(ctx, t, s.describeMisplaced(t))
		return "", rpc.Fail(v1.Reason_UNAVAILABLE, map[string]string{"topic": t.Name},
			"the search for this write's keys in other partitions did not finish: retry, or name %s if the "+
				"writers share no keys; %s", t.Partitions.Partitioner, s.describeMisplaced(t))
	}
	return s.describeMisplaced(t), nil
}
