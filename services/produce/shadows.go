package produce

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/produce/holders"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// maxShadowsInFlight limits the concurrent shadow tombstones of a request. Each is a batch.
const maxShadowsInFlight = 256

// deleteInherited writes a shadow tombstone to each partition that has a deleted key's value from
// before the key's home existed. An ordinary one could follow the key's next value for native
// consumers, who need none: they read that value before the home.
//
// It runs once the tombstones are stored, because a refused one must delete nothing. A retry after
// an error finds the shadow tombstones that are missing.
func (s *Service) deleteInherited(
	ctx context.Context, ticket *admission.Ticket, uid storage.TopicUID, req *Request, writes []*write,
) error {
	if !slices.ContainsFunc(writes, func(w *write) bool { return w.mayDelete }) {
		return nil
	}
	t, _ := s.deps.Topics.CachedActiveTopic(uid) // it has the ranges that took the writes, or is deleted
	if t == nil || !t.IsRepartitioned() {
		return nil
	}
	deleted, notAtHome := listStoredTombstones(req, writes)
	if len(deleted) == 0 {
		return nil
	}
	var keys [][]byte
	for key, appended := range deleted {
		if appended == 0 { // a conditional append has found it as the key's last record, so no value follows it
			deleted[key] = storage.Time(s.deps.Now().UnixNano())
		}
		keys = append(keys, []byte(key))
	}
	found, err := s.findInherited(ctx, ticket, t, keys, notAtHome)
	if err != nil {
		return wrapShadowError(err)
	}
	shadows, err := buildShadows(t, found, deleted)
	if err == nil {
		err = s.appendShadows(ctx, t, shadows, req.isStrict())
	}
	if err != nil {
		return wrapShadowError(err)
	}
	return nil
}

// findInherited fails unless its search is complete, because Kafka consumers would keep a value
// that it has missed.
func (s *Service) findInherited(
	ctx context.Context, ticket *admission.Ticket, t *metadata.Topic, keys [][]byte, notAtHome map[string]bool,
) (holders.Inherited, error) {
	query := holders.Query{Keys: keys, Owner: ticket.Owner(), Limit: maxSearchTime, NotAtHome: notAtHome}
	policy, _ := s.deps.Cluster.CachedState().PolicyOf(t)
	found, err := s.holders.FindInherited(ctx, t, query, policy.KeyIndex)
	// A failed search has still read these bytes.
	ticket.Charge(found.Scanned)
	if err == nil && !found.Complete {
		err = s.refuseTombstones(t, found.IsDamaged)
	}
	return found, err
}

func wrapShadowError(err error) error {
	return fmt.Errorf("tombstones are stored, but not yet in all former partitions of their keys: %s: %w",
		storage.Text(err), storage.ErrOutcomeUnknown)
}

// listStoredTombstones returns the keys whose last stored record in a request is a tombstone that
// names no partition, with its append time, and whether that went only to other partitions than the
// key's home. Each part of a batch counts on its own, because clients resend only failed ones.
func listStoredTombstones(req *Request, writes []*write) (deleted map[string]storage.Time, notAtHome map[string]bool) {
	deleted, notAtHome = map[string]storage.Time{}, map[string]bool{}
	var d batch.Decoder
	for _, w := range writes {
		partOf := w.indexParts()
		_, _ = d.Open(w.data) // parseRequest has checked it
		for i, r := int32(0), new(batch.Record); d.Next(r); i++ {
			switch part := partOf(i); {
			case r.Key == nil || part.state != written:
			case !r.Tombstone:
				delete(deleted, string(r.Key))
			case w.mayDelete && req.namedPartition(w, i) == nil:
				deleted[string(r.Key)], notAtHome[string(r.Key)] = part.appendTime, part.data == nil
			}
		}
	}
	return deleted, notAtHome
}

// indexParts returns a function that finds the part with the i-th record of w, or w if it has none.
func (w *write) indexParts() func(i int32) *write {
	parts := map[int32]*write{}
	for _, p := range w.parts {
		for _, i := range p.indexes {
			parts[i] = p
		}
	}
	return func(i int32) *write {
		if w.indexes != nil {
			i = w.indexes[i]
		}
		return cmp.Or(parts[i], w)
	}
}

func buildShadows(
	t *metadata.Topic, found holders.Inherited, deleted map[string]storage.Time,
) (shadows []*write, _ error) {
	for key, values := range found.Values {
		for number, appended := range values {
			if appended > deleted[key] { // the tombstone is a duplicate, and this value came after the original
				continue
			}
			data, err := batch.BuildShadow([]byte(key), deleted[key], partition.PositionOf(number), t.Partitions.Epoch)
			if err != nil {
				return nil, err
			}
			h, err := batch.ParseHeader(data)
			if err != nil {
				return nil, err
			}
			shadows = append(shadows, &write{header: h, data: data})
		}
	}
	return shadows, nil
}

func (s *Service) appendShadows(ctx context.Context, t *metadata.Topic, shadows []*write, strict bool) error {
	for chunk := range slices.Chunk(shadows, maxShadowsInFlight) {
		c := newCall(s, t, chunk, strict)
		c.unordered = true
		c.checkRange = func(now *metadata.Topic, _ *metadata.Range) error {
			if now.Partitions.Layout() != t.Partitions.Layout() { // the partition may have become the key's home
				return ErrConverted
			}
			return nil
		}
		c.run(ctx)
		if i := slices.IndexFunc(chunk, func(w *write) bool { return w.state != written }); i >= 0 {
			return chunk[i].err
		}
	}
	return nil
}
