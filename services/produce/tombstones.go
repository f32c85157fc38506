package produce

import (
	"context"
	"fmt"
	"slices"
	"time"

	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/internal/core/space"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/api/rpc"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/produce/holders"
	"github.com/malachilog/malachi/storage/batch"
)

// maxSearchTime limits the search for the partitions that hold the keys of a request, and leaves
// time to write it.
const maxSearchTime = 3 * time.Second

// copyPurpose is the purpose for derivePinnedID of the tombstones outside their keys' homes.
const copyPurpose = "tombstone"

// deletions is what remains to be done for the tombstones of a request.
type deletions struct {
	notAtHome map[string]bool // the keys whose home must not get the tombstone
	warning   string
}

// findHolders searches a topic that has several partitions.
func (s *Service) findHolders(ctx context.Context, t *metadata.Topic, q holders.Query) (holders.Found, error) {
	now, err := s.deps.Topics.ReadTopic(ctx, t.Name) // the cache may lack a segment with the key
	if err != nil {
		return holders.Found{}, err
	}
	if now.UID != t.UID || now.Partitions.Layout() != t.Partitions.Layout() {
		return holders.Found{}, ErrConverted
	}
	q.HasMisplacedKeys = s.observe(now).HasMisplacedKeys() || now.IsRepartitioned() ||
		now.Partitions.PartitionerChanged
	return s.holders.Find(ctx, now, q)
}

// findDeleted is findHolders for tombstones. It fails if the search is incomplete, and keys have
// moved or are known to be outside their homes.
func (s *Service) findDeleted(
	ctx context.Context, ticket *admission.Ticket, t *metadata.Topic, keys [][]byte,
) (holders.Found, error) {
	found, err := s.findHolders(ctx, t, holders.Query{Keys: keys, Owner: ticket.Owner(), Limit: maxSearchTime})
	// A failed search has still read these bytes.
	ticket.Charge(found.Scanned)
	if err == nil && found.MayHaveMissed {
		err = s.refuseTombstones(t, found.IsDamaged)
	}
	return found, err
}

// refuseTombstones returns the error for a search that could not finish. It is final unless the key
// index will shorten the search.
func (s *Service) refuseTombstones(t *metadata.Topic, isDamaged bool) error {
	reason, cause, advice := v1.Reason_CONFLICT, "within "+maxSearchTime.String(), "turn on the topic's key index"
	if policy, _ := s.deps.Cluster.CachedState().PolicyOf(t); isDamaged {
		cause, advice = "past damaged records", "see `malachi segment resolve --help`"
	} else if policy.KeyIndex {
		reason, advice = v1.Reason_UNAVAILABLE, "retry with fewer keys once the key index is built"
	}
	return rpc.Fail(reason, map[string]string{"topic": t.Name},
		"topic %s has keys in other partitions than its partitioner chooses, and could not be searched %s, "+
			"so a tombstone could miss its key: %s, or name the partition (--partition)", t.Name, cause, advice)
}

// listDeleted returns the keys of the tombstones that name no partition, and the keys that have a
// value in the same batches.
func listDeleted(req *Request, writes []*write) (keys [][]byte, hasValue map[string]bool) {
	hasValue, seen := map[string]bool{}, map[string]bool{}
	var d batch.Decoder
	for _, w := range writes {
		if !w.mayDelete {
			continue
		}
		_, _ = d.Open(w.data) // parseRequest has checked it
		for i, r := int32(0), new(batch.Record); d.Next(r); i++ {
			switch {
			case r.Key == nil:
			case !r.Tombstone:
				hasValue[string(r.Key)] = true
			case req.namedPartition(w, i) == nil && !w.resend.isStored(i) && !seen[string(r.Key)]:
				seen[string(r.Key)], keys = true, append(keys, slices.Clone(r.Key))
			}
		}
	}
	return keys, hasValue
}

// deleteElsewhere stores a request's tombstones in the other partitions that hold their keys. It
// comes before the request's own writes, so that a later value in those has the later append time.
func (s *Service) deleteElsewhere(
	ctx context.Context, ticket *admission.Ticket, t *metadata.Topic, req *Request, writes []*write,
) (out deletions, _ error) {
	keys, hasValue := listDeleted(req, writes)
	if len(keys) == 0 {
		return out, nil
	}
	found, err := s.findDeleted(ctx, ticket, t, keys)
	if err != nil {
		return out, err
	}
	out.notAtHome, out.warning = map[string]bool{}, describeSearch(t, found)
	targets := map[string][]int32{}
	for key, h := range found.Keys {
		// A value in the same request goes to the key's home, so the home then needs the tombstone
		// too.
		h.NotAtHome = h.NotAtHome && !hasValue[key]
		home, others := h.PlanTombstone()
		targets[key] = others
		if !home {
			out.notAtHome[key] = true
		}
	}
	if t.IsRepartitioned() {
		// deleteInherited repeats this search once the tombstones are stored, which is too late for
		// a refusal.
		if _, err := s.findInherited(ctx, ticket, t, keys, out.notAtHome); err != nil {
			return out, err
		}
	}
	var copies []*write
	for _, w := range writes {
		// An earlier attempt stored these tombstones in a partition that has since become their
		// home. The home would not recognize them under its own producer ID, and would store them
		// twice.
		for key := range w.resend.copied {
			out.notAtHome[key] = !hasValue[key]
		}
		if len(targets) == 0 || w.header.Pinned {
			continue
		}
		parts, err := divideWrite(w, func(int32) string { return copyPurpose }, func(i int32, r *batch.Record) []int32 {
			if !r.Tombstone || r.Key == nil || req.namedPartition(w, i) != nil || w.resend.isStored(i) {
				return nil
			}
			return targets[string(r.Key)]
		})
		if err != nil {
			return out, err
		}
		copies, w.copied = append(copies, parts...), len(parts) > 0
	}
	// The copies have producer IDs that are derived from the request's, so their partitions
	// deduplicate the retry of an idempotent request.
	c := newCall(s, t, copies, req.isStrict())
	c.claim = space.Plain
	c.run(ctx)
	// If a copy has failed, the request's own writes are not sent. Other copies may be stored, and
	// the outcome is then unknown.
	if i := slices.IndexFunc(copies, func(w *write) bool { return w.state != written }); i >= 0 {
		failure := rpc.Annotate(
			copies[i].err,
			"a key may not be deleted in all partitions that hold it",
			"topic",
			t.Name,
		)
		failure.OutcomeUnknown = slices.ContainsFunc(copies, func(w *write) bool { return w.state != rejected })
		return out, failure
	}
	return out, nil
}

// describeSearch returns a warning if a key's records can be in several partitions.
func describeSearch(t *metadata.Topic, found holders.Found) string {
	switch {
	case t.IsRepartitioned():
		affected := "consumers"
		if t.Partitions.Partitioner == partition.XXHash {
			affected = "Kafka consumers"
		}
		return fmt.Sprintf("topic %s has records from before its partitions were added, so %s can read a key's "+
			"tombstone and its values out of order: copy the topic to a new one to restore their order", t.Name, affected)
	case len(found.Keys) > 0:
		return t.Partitions.DescribeMisplaced(t.Name)
	}
	return ""
}
