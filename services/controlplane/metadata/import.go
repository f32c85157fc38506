package metadata

import (
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// ImportTopic starts restoring a topic from a bucket, with its ranges but no segments. The topic is
// not visible by name until FinishImport. A retry with the same nonce is a no-op; a different nonce
// restarts the import. A UID of an existing or deleted topic is rejected.
type ImportTopic struct {
	// Only UID, Name, Nonce, CreateTime, RestoreTime, InitialRanges, Compaction, Partitions,
	// Adopts, Replaces and Settings are used.
	Topic  *Topic
	Ranges []*Range
}

func (c *ImportTopic) requiredLevel() storage.Level { return c.Topic.requiredLevel() }

func (c *ImportTopic) needsPartitionLevel() bool { return c.Topic.needsPartitionLevel() }

func (c *ImportTopic) routingName() (string, bool) { return c.Topic.Name, true }

// maxBytes leaves room for all ranges of a topic.
func (*ImportTopic) maxBytes() int { return maxImportBytes }

func (c *ImportTopic) encodeTo(p *intrav1.MetadataCommand) {
	t := *c.Topic
	t.State, t.ranges = TopicImporting, nil
	body := &intrav1.ImportTopic{Topic: topicToProto(&t)}
	for _, r := range c.Ranges {
		body.Ranges = append(body.Ranges, rangeToProto(r))
	}
	p.Body = &intrav1.MetadataCommand_ImportTopic{ImportTopic: body}
}

func (d *decoder) decodeImportTopic(p *intrav1.ImportTopic) *ImportTopic {
	if p.Topic == nil {
		d.bad = true
		return &ImportTopic{}
	}
	c := &ImportTopic{Topic: d.decodeTopic(p.Topic)}
	for _, r := range p.Ranges {
		if r == nil {
			d.bad = true
			break
		}
		c.Ranges = append(c.Ranges, d.decodeRange(r, c.Topic.UID))
	}
	return c
}

func (c *ImportTopic) apply(s *state) Result {
	t := c.Topic
	if t.Nonce.IsZero() || t.UID.IsZero() {
		return reject(OutcomeInvalid, "no nonce or uid")
	}
	for _, err := range []error{
		s.rules().validName("topic", t.Name), s.rules().validInitialRanges(t.InitialRanges),
		s.rules().validSettings(t.Settings),
	} {
		if err != nil {
			return reject(OutcomeInvalid, err.Error())
		}
	}
	if why := s.rules().validImport(t.UID, c.Ranges); why != "" {
		return reject(OutcomeInvalid, why)
	}
	// A tombstone permits the deletion of everything with its UID, so the UID must never return.
	if s.hasTombstone(t.UID) {
		return reject(OutcomeConflict, "the topic was deleted in this cluster: restore it under a new name")
	}
	old := s.topic(t.UID)
	switch {
	case old != nil && old.Nonce == t.Nonce:
		return topicResult(old, true)
	case old != nil && old.State != TopicImporting:
		return Result{
			Outcome: OutcomeExists, UID: t.UID, MetaVersion: old.MetaVersion, Detail: "the topic already exists",
		}
	case old == nil && s.byUID.Len() >= s.rules().maxTopics:
		return reject(OutcomeLimit, "the metadata shard has reached its topic limit")
	}
	if e, taken := s.byName.Get(nameEntry{name: t.Name}); taken && e.topic.UID != t.Replaces {
		return Result{
			Outcome: OutcomeExists, UID: e.topic.UID, MetaVersion: e.topic.MetaVersion, Detail: "the name is taken",
		}
	}
	// An unfinished import with this UID is replaced. It was never visible by name, so it has
	// accepted no records.
	s.forgetGroups(t.UID)
	withChildren(c.Ranges)
	next := &Topic{
		UID:           t.UID,
		Name:          t.Name,
		Nonce:         t.Nonce,
		CreateTime:    t.CreateTime,
		RestoreTime:   t.RestoreTime,
		Settings:      t.Settings,
		InitialRanges: t.InitialRanges,
		Compaction:    t.Compaction,
		Partitions:    t.Partitions,
		Adopts:        t.Adopts,
		Replaces:      t.Replaces,
		MetaVersion:   1,
		State:         TopicImporting,
		ranges:        c.Ranges,
		owners:        ownersOf(c.Ranges),
	}
	s.put(next)
	return topicResult(next, false)
}

// validImport returns why the ranges are invalid, or "". Each position must have one owner, and
// parents must match sealed ranges.
func (r *rules) validImport(uid storage.TopicUID, ranges []*Range) string {
	if len(ranges) == 0 || len(ranges) > r.maxRanges {
		return "no ranges, or too many"
	}
	find := func(id storage.RangeID) *Range {
		i, ok := slices.BinarySearchFunc(ranges, id, func(r *Range, id storage.RangeID) int {
			return compareRangeIDs(r.ID, id)
		})
		if !ok {
			return nil
		}
		return ranges[i]
	}
	for i, r := range ranges {
		switch {
		case r.ID.Topic != uid || (i > 0 && compareRangeIDs(ranges[i-1].ID, r.ID) >= 0):
			return "ranges of another topic, or out of order"
		case r.Len() > 0 || r.State == RangeSealing || storage.EndBefore(r.Start) > r.SealedEnd:
			return "a range with segments, without a decision, or with its start beyond its end"
		case r.State == RangeActive && (r.NextSegment > 0 || r.SealedEnd > 0):
			// The source may have written past the restored end. New records therefore go to new
			// ranges, so that no offset identifies two records (INV-C11).
			return "a restored range is not sealed"
		}
		for _, p := range r.Parents {
			if from := find(p.Range); from == nil || from.State != RangeSealed || from.Slice != p.Slice ||
				from.SealedEnd != p.End {
				return "a parent that is not a sealed range with this slice and end"
			}
		}
	}
	// The owners are sorted by position, so each must begin where the previous one ends (INV-C6).
	next := storage.Position(0)
	owners := ownersOf(ranges)
	for i, r := range owners {
		if r.Slice.First() != next || (i > 0 && next == 0) {
			return "the active ranges do not cover the keyspace once"
		}
		next = r.Slice.Last() + 1 // 0 at the end of the keyspace
	}
	if next != 0 || len(owners) == 0 {
		return "the active ranges do not reach the end of the keyspace"
	}
	return ""
}

// findImport finds a topic that is being imported.
func (s *state) findImport(name string, uid storage.TopicUID) (*Topic, Result) {
	t := s.topic(uid)
	switch {
	case t == nil:
		return nil, reject(OutcomeNotFound, "no import has this uid")
	case t.Name != name:
		return nil, reject(OutcomeTopicMismatch, "the uid belongs to a topic with a different name")
	}
	return t, Result{UID: t.UID, MetaVersion: t.MetaVersion}
}

// ImportSegments appends sealed or folded entries to a range that currently has Have entries. It is
// idempotent.
type ImportSegments struct {
	TopicName string
	Topic     storage.TopicUID
	Range     storage.RangeID
	Have      int
	Segments  []*Segment
}

func (c *ImportSegments) routingName() (string, bool) { return c.TopicName, true }

func (c *ImportSegments) encodeTo(p *intrav1.MetadataCommand) {
	body := &intrav1.ImportSegments{
		TopicName: c.TopicName,
		TopicUid:  c.Topic[:],
		Range:     rangeKey(c.Range),
		Have:      uint32(c.Have),
	}
	for _, seg := range c.Segments {
		body.Segments = append(body.Segments, segmentToProto(seg))
	}
	p.Body = &intrav1.MetadataCommand_ImportSegments{ImportSegments: body}
}

func (d *decoder) decodeImportSegments(p *intrav1.ImportSegments) *ImportSegments {
	c := &ImportSegments{
		TopicName: p.TopicName,
		Topic:     storage.TopicUID(d.id(p.TopicUid)),
		Range:     d.rangeID(p.Range),
		Have:      int(p.Have),
	}
	for _, seg := range p.Segments {
		if seg == nil {
			d.bad = true
			break
		}
		c.Segments = append(c.Segments, d.decodeSegment(seg, c.Range))
	}
	return c
}

func (c *ImportSegments) apply(s *state) Result {
	t, res := s.findImport(c.TopicName, c.Topic)
	if t == nil {
		return res
	}
	r := t.Range(c.Range)
	no := func(o Outcome, detail string) Result {
		res.Outcome, res.Detail = o, detail
		return res
	}
	switch {
	case r == nil || len(c.Segments) == 0:
		return no(OutcomeInvalid, "no such range, or nothing to import")
	case len(r.Sealed) >= c.Have+len(c.Segments) && r.Sealed[c.Have].ID == c.Segments[0].ID:
		res.Outcome, res.Already = OutcomeOK, true
		return res
	case t.State != TopicImporting || len(r.Sealed) != c.Have:
		return no(OutcomeConflict, "the range has another number of segments, or the import has finished")
	case t.segments+len(c.Segments) > s.rules().maxSegments:
		return no(OutcomeLimit, "the topic would have too many segments")
	}
	next := *r
	next.Sealed = slices.Clone(r.Sealed)
	for _, seg := range c.Segments {
		if why := checkImportedSegment(&next, seg); why != "" {
			return no(OutcomeInvalid, why)
		}
		next.Sealed = append(next.Sealed, seg)
	}
	t = t.withRange(&next)
	s.put(t)
	return topicResult(t, false)
}

// checkImportedSegment returns why a segment cannot be appended to a range, or "".
func checkImportedSegment(r *Range, seg *Segment) string {
	at, first := r.Start, true
	if n := len(r.Sealed); n > 0 {
		last := r.Sealed[n-1]
		if seg.ID.Seq <= last.LastSeq() {
			return "segments out of order"
		}
		at, first = last.End.Next(), false
	}
	switch {
	case seg.State == SegmentOpen || seg.LastSeq() >= r.NextSegment || seg.End > r.SealedEnd ||
		seg.End < storage.EndBefore(seg.Base):
		return "a segment that is open, or past the end of its range"
	case (first && seg.Base > at) || (!first && seg.Base != at):
		return "a hole between segments"
	case seg.HasData() && seg.Object == nil:
		return "a segment with data but no object"
	}
	return ""
}

// FinishImport activates an imported topic if its ranges are complete and its name is free, or held
// by the unused topic that it replaces. Abort discards it instead. Nonce identifies the import.
type FinishImport struct {
	TopicName string
	Topic     storage.TopicUID
	Nonce     Nonce
	Abort     bool
}

func (c *FinishImport) routingName() (string, bool) { return c.TopicName, true }

func (c *FinishImport) encodeTo(p *intrav1.MetadataCommand) {
	p.Body = &intrav1.MetadataCommand_FinishImport{FinishImport: &intrav1.FinishImport{
		TopicName: c.TopicName,
		TopicUid:  c.Topic[:],
		Nonce:     c.Nonce[:],
		Abort:     c.Abort,
	}}
}

func (d *decoder) decodeFinishImport(p *intrav1.FinishImport) *FinishImport {
	return &FinishImport{
		TopicName: p.TopicName,
		Topic:     storage.TopicUID(d.id(p.TopicUid)),
		Nonce:     Nonce(d.id(p.Nonce)),
		Abort:     p.Abort,
	}
}

func (c *FinishImport) apply(s *state) Result {
	t, res := s.findImport(c.TopicName, c.Topic)
	if t == nil && c.Abort && res.Outcome == OutcomeNotFound {
		return Result{Outcome: OutcomeOK, Already: true, UID: c.Topic}
	}
	if t == nil {
		return res
	}
	no := func(o Outcome, detail string) Result {
		res.Outcome, res.Detail = o, detail
		return res
	}
	switch {
	case t.Nonce != c.Nonce:
		return no(OutcomeConflict, "a newer import has started")
	case t.State != TopicImporting && !c.Abort:
		return topicResult(t, true)
	case t.State != TopicImporting:
		return no(OutcomeConflict, "the topic is active")
	case c.Abort:
		s.forgetGroups(t.UID)
		s.importing.Delete(uidEntry{uid: t.UID})
		s.byUID.Delete(uidEntry{uid: t.UID})
		return topicResult(t, false)
	}
	e, taken := s.byName.Get(nameEntry{name: t.Name})
	if taken && !t.canReplace(e.topic) {
		return Result{
			Outcome: OutcomeExists, UID: e.topic.UID, MetaVersion: e.topic.MetaVersion, Detail: "the name is taken",
		}
	}
	// ImportSegments has ruled out holes, so a range is complete if its entries reach its end.
	for _, r := range t.ranges {
		end := storage.EndBefore(r.Start)
		if n := len(r.Sealed); n > 0 {
			end = r.Sealed[n-1].End
		}
		if end != r.SealedEnd {
			return no(OutcomeConflict, "a range lacks segments")
		}
	}
	next := *t
	next.MetaVersion++
	next.State = TopicActive
	next.Replaces = storage.TopicUID{}
	if taken {
		s.replaceUnused(e.topic, &next)
	}
	if !s.resumesOffsets(t) {
		s.startAtFloor(&next, 0)
	}
	s.reuseName(t.Name)
	s.importing.Delete(uidEntry{uid: t.UID})
	s.put(&next)
	s.nonces.ReplaceOrInsert(nonceEntry{name: t.Name, nonce: t.Nonce, uid: t.UID})
	res = topicResult(&next, false)
	res.Replaced = t.Replaces
	return res
}
