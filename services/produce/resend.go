package produce

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strconv"

	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/produce/retrydedup"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

var (
	errOtherRecords = fmt.Errorf("%w, for other records: give every new request a higher sequence",
		storage.ErrStaleSequence)
	// errMovedCondition is no success, because a competing append can have missed the stored one.
	errMovedCondition = fmt.Errorf("%w, while the key's partition was changing: read the key again: %w",
		storage.ErrStaleSequence, storage.ErrOutcomeUnknown)
)

// resend is what earlier attempts have stored of a write. See package retrydedup.
type resend struct {
	parts  []retrydedup.Part
	stored map[int32]int // the index in parts, by the index of the record
	// copied has the keys whose home has got their tombstone already, before it became their home.
	copied map[string]bool
}

// purposeOf returns the purpose for derivePinnedID of a sequence's n-th part in a partition.
func purposeOf(n int) string {
	if n == 0 {
		return "partition"
	}
	return "partition" + strconv.Itoa(n)
}

// nextPurpose gives the missing records of a partition an ID that has not used their sequence. A
// broker that knows of more parts than another also knows the part that the other would write, so
// it has no records left for the partition.
func (r *resend) nextPurpose(number int32) string {
	n := 0
	for _, p := range r.parts {
		if p.Partition == number {
			n++
		}
	}
	return purposeOf(n)
}

func (r *resend) isStored(i int32) bool {
	_, ok := r.stored[i]
	return ok
}

// findResends sets Request.placedBy, and the resend of each idempotent write that
// the broker places.
func (s *Service) findResends(
	ctx context.Context, ticket *admission.Ticket, t *metadata.Topic, req *Request, writes []*write,
) error {
	if req.Transcoded != nil {
		return s.findKafkaResend(ctx, ticket, t, req, writes[0])
	}
	if s.deps.Former == nil || !slices.ContainsFunc(writes, (*write).dependsOnPlacement) {
		return nil
	}
	req.placedBy = t
	if isBecomingElastic(t) {
		return nil
	}
	marks, err := s.deps.Former.Load(ctx, t, req.named != nil)
	if marks.IsEmpty() {
		return err
	}
	for _, w := range writes {
		if err == nil && w.dependsOnPlacement() {
			err = s.findResend(ctx, ticket, marks, req, w)
		}
		if err == nil && w.dependsOnPlacement() && t.Partitions.Count > 1 {
			err = s.findCopies(ctx, ticket, marks, req, w)
		}
	}
	return err
}

// isJustConverted reports whether a Kafka batch can have an attempt from before a conversion.
func (s *Service) isJustConverted(t *metadata.Topic) bool {
	return s.deps.Former != nil && t.Partitions.Epoch > 0 && s.deps.Former.HasRecentConversion(t)
}

// findKafkaResend sets apart the records of a Kafka batch that were stored before a conversion. No
// primary recognizes them, because a conversion gives each producer another ID.
func (s *Service) findKafkaResend(
	ctx context.Context, ticket *admission.Ticket, t *metadata.Topic, req *Request, w *write,
) error {
	if req.FormerIDs == nil || !w.header.Kafka || !s.isJustConverted(t) {
		return nil
	}
	marks, err := s.deps.Former.Load(ctx, t, true)
	var parts []retrydedup.Part
	for _, id := range req.FormerIDs.ListFormerIDs(ticket.ProducerScope()) {
		parts = append(parts, marks.FindAs(&w.header, id)...)
	}
	if len(parts) == 0 {
		return err
	}
	if w.resend, _, err = s.matchParts(ctx, ticket, req, w, parts); err != nil || len(w.resend.stored) == 0 {
		return err
	}
	rest := bySlice
	if w.header.Pinned {
		rest = numberOf(&w.header)
	}
	// In a partition, the rest gets an ID of its own, or it would leave a gap in the sequences.
	purpose := func(int32) string { return "rest" + strconv.FormatUint(w.header.Sequence, 10) }
	divided, err := divideWrite(w, purpose, func(i int32, _ *batch.Record) []int32 {
		if w.resend.isStored(i) {
			return []int32{inFirstPart - int32(w.resend.stored[i])}
		}
		return []int32{rest}
	})
	if err == nil {
		w.adoptParts(divided, 0)
	}
	return err
}

// findCopies sets resend.copied. The other partitions recognize a repeated copy themselves.
func (s *Service) findCopies(
	ctx context.Context, ticket *admission.Ticket, marks retrydedup.Marks, req *Request, w *write,
) error {
	keys, _ := listDeleted(req, []*write{w})
	layout, seen := req.placedBy.Partitions, map[int32]bool{}
	w.resend.copied = map[string]bool{}
	for _, key := range keys {
		home := layout.HomeOf(key)
		if seen[home] {
			continue
		}
		seen[home] = true
		parts := marks.FindAs(&w.header, derivePinnedID(w.header.Producer, copyPurpose, home))
		if err := s.readParts(ctx, ticket, parts); err != nil {
			return err
		}
		for _, p := range parts {
			var d batch.Decoder
			_, _ = d.Open(p.Data) // the read has verified it
			for r := new(batch.Record); d.Next(r); {
				if layout.HomeOf(r.Key) == home {
					w.resend.copied[string(r.Key)] = true
				}
			}
		}
	}
	return nil
}

func (w *write) dependsOnPlacement() bool { return !w.header.Producer.IsZero() && !w.header.Pinned }

// isBecomingElastic reports whether a key's slice does not yet follow the partition that it was in.
func isBecomingElastic(t *metadata.Topic) bool {
	return t.IsPinned() && t.Partitions.Count == 0 && t.Partitions.Partitioner != partition.XXHash
}

func (s *Service) findResend(
	ctx context.Context, ticket *admission.Ticket, marks retrydedup.Marks, req *Request, w *write,
) error {
	parts, err := marks.Find(&w.header, func(number int32, n int) storage.ProducerID {
		return derivePinnedID(w.header.Producer, purposeOf(n), number)
	})
	if isSuperseded(err) {
		return cmp.Or(s.deps.Former.History.CheckDurable(ctx, parts[0].Location, metadata.MaxReplicas), err)
	}
	pins := req.pinsRecords(req.placedBy)
	if !pins { // the primaries recognize these
		parts = slices.DeleteFunc(parts, func(p retrydedup.Part) bool { return p.Partition == bySlice })
	}
	switch cond := req.conditional; {
	case err != nil || len(parts) == 0:
		return err
	case cond != nil && pins && parts[0].Partition == req.placedBy.Partitions.HomeOf(cond.key):
		return nil // its primary recognizes it
	case cond != nil:
		return errMovedCondition
	}
	found, differs, err := s.matchParts(ctx, ticket, req, w, parts)
	if differs && req.countRecords() > 0 { // a resent batch can leave out the records that are known to be stored
		return errOtherRecords
	}
	w.resend = found
	return err
}

// matchParts reads stored parts, and finds the records of a write in them: see retrydedup.Match.
func (s *Service) matchParts(
	ctx context.Context, ticket *admission.Ticket, req *Request, w *write, parts []retrydedup.Part,
) (_ resend, differs bool, _ error) {
	if err := s.readParts(ctx, ticket, parts); err != nil {
		return resend{}, false, err
	}
	stored, differs, err := retrydedup.Match(w.data, parts, func(i int32) *int32 { return req.namedPartition(w, i) })
	if err != nil {
		err = fmt.Errorf("compare a resent batch: %s: %w", storage.Text(err), storage.ErrOutcomeUnknown)
		return resend{}, false, err
	}
	return resend{parts: parts, stored: stored}, differs, nil
}

// readParts sets the data of the parts of one batch.
func (s *Service) readParts(ctx context.Context, ticket *admission.Ticket, parts []retrydedup.Part) (err error) {
	records, size := 0, 0
	for i := range parts {
		if parts[i].Data, err = s.deps.Former.History.ReadDurable(ctx, parts[i].Location); err != nil {
			return err
		}
		h, _ := batch.ParseHeader(parts[i].Data) // the read has verified it
		records, size = records+int(h.Records), size+int(h.PlainBytes)
		if records > storage.MaxBatchRecords || size > 2*storage.MaxBatchBytes { // more than one request
			return errOtherRecords
		}
		if err := ticket.Reserve(ctx, h.Size()+int(h.PlainBytes)); err != nil {
			return err
		}
	}
	return nil
}

// checkPlacement refuses to continue with a placement that has ended. t must have the segment that
// the write goes to, so that a broker with a later placement seals that segment.
func (c *call) checkPlacement(t *metadata.Topic) error {
	if c.placedBy != nil && c.s.deps.Former.HasMoved(c.placedBy, t, c.named) {
		return ErrConverted
	}
	return nil
}
