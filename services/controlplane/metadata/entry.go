package metadata

import (
	"slices"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
)

// Details holds the fields that few segments need. They are stored separately because every broker
// keeps all segments in memory.
type Details struct {
	PrimaryBoot storage.Boot // only this boot of the primary may serve the segment
	Header      []byte       // file header without the producer table; nil once sealed
	// OpenNonce and SealNonce make retries idempotent. withSealed clears them, and PrimaryBoot, on
	// older segments. A zero nonce matches nothing.
	OpenNonce, SealNonce Nonce

	ProducerTableDigest storage.Digest
	ProducerTableBytes  uint32

	Incoming   []storage.BrokerID // targets of unconfirmed replica transfers
	Loss       *Loss              // data declared lost, or nil
	DeleteTime storage.Time       // when the start offset passed the segment, or 0
	Folded     *Folded            // set only in state SegmentFolded
	Compacted  *compaction.Segment
	// Unused counts the offsets without a record in an entry of a copied range, unless it is
	// compacted. It is an estimate after an Unfold. Use it only for statistics.
	Unused uint64
}

// isMinimal reports whether all fields other than DeleteTime are empty.
func (d *Details) isMinimal() bool {
	hasOpenState := d.PrimaryBoot != 0 || d.Header != nil
	hasNonces := !d.OpenNonce.IsZero() || !d.SealNonce.IsZero()
	hasProducerTable := d.ProducerTableDigest != 0 || d.ProducerTableBytes != 0
	if hasOpenState || hasNonces || hasProducerTable {
		return false
	}
	hasRepairState := d.Incoming != nil || d.Loss != nil
	isPlain := d.Folded == nil && d.Compacted == nil
	return !hasRepairState && isPlain && d.Unused == 0
}

// Details returns a copy of the segment's details. Use With to change them.
func (s *Segment) Details() Details { return *s.sharedDetails() }

// sharedDetails returns the details without copying them. They must not be modified.
func (s *Segment) sharedDetails() *Details {
	if s.details == nil {
		return &Details{}
	}
	return s.details
}

// With returns a copy of the segment with the given details.
func (s Segment) With(d Details) *Segment {
	switch {
	case d.isMinimal() && d.DeleteTime == 0:
		s.details = nil
	default:
		more := d // keeps d from escaping to the heap
		s.details = &more
	}
	return &s
}

// PrimaryBoot returns the only boot of the primary that may serve an open segment.
func (s *Segment) PrimaryBoot() storage.Boot { return s.sharedDetails().PrimaryBoot }

// Header returns the file header of an open segment.
func (s *Segment) Header() []byte { return s.sharedDetails().Header }

// Incoming returns the targets of unconfirmed replica transfers.
func (s *Segment) Incoming() []storage.BrokerID { return s.sharedDetails().Incoming }

// Loss returns the data that an operator declared lost, or nil.
func (s *Segment) Loss() *Loss { return s.sharedDetails().Loss }

// DeleteTime returns when the range's start offset passed the segment, or 0.
func (s *Segment) DeleteTime() storage.Time { return s.sharedDetails().DeleteTime }

// openedBy and sealedBy report whether the nonce matches. A cleared nonce never does.
func (s *Segment) openedBy(n Nonce) bool { return !n.IsZero() && s.sharedDetails().OpenNonce == n }
func (s *Segment) sealedBy(n Nonce) bool { return !n.IsZero() && s.sharedDetails().SealNonce == n }

// withSealed appends a sealed segment. Older versions of the range can share the array because
// there is one writer. It periodically copies the array and clears old nonces, keeping between
// remembered and twice that many. A duplicate command that arrives later gets OutcomeConflict and
// changes nothing.
func withSealed(closed []*Segment, sealed *Segment, remembered int) []*Segment {
	closed = append(closed, sealed)
	old := len(closed) - remembered
	if old <= 0 || sealed.ID.Seq%uint32(remembered) != 0 {
		return closed
	}
	closed = slices.Grow(slices.Clip(closed), remembered) // a copy
	for i := old - 1; i >= 0; i-- {
		d := closed[i].Details()
		if d.OpenNonce.IsZero() {
			break // earlier segments are already cleared
		}
		d.OpenNonce = Nonce{}
		d.SealNonce = Nonce{}
		d.PrimaryBoot = 0
		closed[i] = closed[i].With(d)
	}
	return closed
}

// maxInterned is the size at which an interner table is reset.
const maxInterned = 4096

// interner deduplicates values that many segments share. Only the state's writer uses it, and it
// affects nothing but memory use. A nil interner is a no-op.
type interner struct {
	sets    map[setKey][]storage.BrokerID
	places  map[locationKey]*Location
	deleted *Details
	// Consecutive lookups usually repeat.
	set   []storage.BrokerID
	place *Location
}

type setKey struct {
	n   int
	ids [MaxReplicas]storage.BrokerID
}

// locationKey is the comparable form of a Location.
type locationKey struct {
	bucket string
	origin Origin
}

func newInterner() *interner {
	return &interner{sets: map[setKey][]storage.BrokerID{}, places: map[locationKey]*Location{}}
}

// internReplicas returns a shared, read-only replica set.
func internReplicas[ID ~uint64](c *interner, ids []ID) []storage.BrokerID {
	same := func(b storage.BrokerID, id ID) bool { return b == storage.BrokerID(id) }
	if c != nil && c.set != nil && slices.EqualFunc(c.set, ids, same) {
		return c.set
	}
	set := make([]storage.BrokerID, len(ids))
	for i, id := range ids {
		set[i] = storage.BrokerID(id)
	}
	if c == nil || len(set) > MaxReplicas {
		return set
	}
	k := setKey{n: len(set)}
	copy(k.ids[:], set)
	c.set = intern(c.sets, k, set)
	return c.set
}

// internLocation returns a shared, read-only Location.
func (c *interner) internLocation(k locationKey) *Location {
	if c != nil && c.place != nil && c.place.Bucket == k.bucket && c.place.origin() == k.origin {
		return c.place
	}
	p := &Location{Bucket: k.bucket}
	if k.origin != (Origin{}) {
		p.Origin = &Origin{k.origin.Cluster, k.origin.Topic}
	}
	if c == nil {
		return p
	}
	c.place = intern(c.places, k, p)
	return c.place
}

func (p *Location) origin() Origin {
	if p.Origin == nil {
		return Origin{}
	}
	return *p.Origin
}

// intern returns the value stored under k, storing v if there is none.
func intern[K comparable, V any](known map[K]V, k K, v V) V {
	if old, ok := known[k]; ok {
		return old
	}
	if len(known) >= maxInterned {
		clear(known)
	}
	known[k] = v
	return v
}

// withDetails is like Segment.With, but segments deleted by one command share their details.
func (c *interner) withDetails(s Segment, d Details) *Segment {
	out := s.With(d)
	if c == nil || d.DeleteTime == 0 || !d.isMinimal() {
		return out
	}
	if c.deleted == nil || c.deleted.DeleteTime != d.DeleteTime {
		c.deleted = out.details
	}
	out.details = c.deleted
	return out
}
