package metadata

import (
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/core/demand"
	"github.com/malachilog/malachi/storage"
)

// ReplaceRanges splits one range or merges two, atomically sealing their open segments. If
// Converts is true, it instead replaces one range by a single child with the same slice. A retry
// succeeds; a different replacement of the same range conflicts.
type ReplaceRanges struct {
	TopicName string
	Topic     storage.TopicUID
	Ranges    []storage.RangeID // one or two, by position
	Seals     []*SealSegment    // for the ranges' open segments, without Next
	AtMost    uint32            // limit on the resulting active ranges, or 0 for the maximum
	// Partitions, if set, is the number of partitions afterwards. 1 pins the only range of an
	// elastic topic, a higher number adds one partition, and 0 merges or unpins pinned ranges.
	Partitions *uint32
	// UnlessUpdatedAfter, if not 0, is a version of the topic. The command conflicts if an
	// UpdateTopic has been applied since, which lets transactions fence a delayed split. Other
	// changes, such as seals, do not count, so a busy topic can still be split.
	UnlessUpdatedAfter uint64
	// Time accompanies Partitions from storage.LevelPartitionerChoice on.
	Time storage.Time
	// Decision is set if the change is automatic. An automatic merge is refused unless it undoes an
	// automatic split and keeps the topic's MinRanges.
	Decision *demand.Decision
	// SetsDefaults, in a conversion to one partition, gives the topic the defaults of one that was
	// created with partitions.
	SetsDefaults bool
}

// IsOvertaken reports whether t violates UnlessUpdatedAfter. That is final, because a topic always
// remembers its last update.
func (c *ReplaceRanges) IsOvertaken(t *Topic) bool {
	return c.UnlessUpdatedAfter != 0 && len(t.updates) > 0 && t.updates[len(t.updates)-1].version > c.UnlessUpdatedAfter
}

func (c *ReplaceRanges) needsPartitionLevel() bool { return c.Partitions != nil }

func (c *ReplaceRanges) routingName() (string, bool) { return c.TopicName, true }

func (c *ReplaceRanges) encodeTo(p *intrav1.MetadataCommand) {
	body := &intrav1.ReplaceRanges{
		TopicName:          c.TopicName,
		TopicUid:           c.Topic[:],
		AtMost:             c.AtMost,
		Partitions:         c.Partitions,
		UnlessUpdatedAfter: c.UnlessUpdatedAfter,
		Time:               int64(c.Time),
		Decision:           decisionToProto(c.Decision),
		SetsDefaults:       c.SetsDefaults,
	}
	for _, id := range c.Ranges {
		body.Ranges = append(body.Ranges, rangeKey(id))
	}
	for _, seal := range c.Seals {
		body.Seals = append(body.Seals, seal.toProto())
	}
	p.Body = &intrav1.MetadataCommand_ReplaceRanges{ReplaceRanges: body}
}

func (d *decoder) decodeReplaceRanges(p *intrav1.ReplaceRanges) *ReplaceRanges {
	c := &ReplaceRanges{
		TopicName: p.TopicName, Topic: storage.TopicUID(d.id(p.TopicUid)), AtMost: p.AtMost, Partitions: p.Partitions,
		UnlessUpdatedAfter: p.UnlessUpdatedAfter, Time: storage.Time(p.Time),
		Decision: decisionFromProto(p.Decision), SetsDefaults: p.SetsDefaults,
	}
	for _, id := range p.Ranges {
		c.Ranges = append(c.Ranges, d.rangeID(id))
	}
	for _, seal := range p.Seals {
		c.Seals = append(c.Seals, d.decodeSealSegment(seal))
	}
	return c
}

func (c *ReplaceRanges) apply(s *state) Result {
	if len(c.Ranges) < 1 || len(c.Ranges) > 2 {
		return reject(OutcomeInvalid, "want one or two ranges")
	}
	var t *Topic
	old := make([]*Range, len(c.Ranges))
	for i, id := range c.Ranges {
		var refused Result
		if t, old[i], refused = s.findRange(c.TopicName, c.Topic, id); t == nil {
			return refused
		}
	}
	no := func(o Outcome, detail string) Result {
		return Result{Outcome: o, UID: t.UID, MetaVersion: t.MetaVersion, Detail: detail}
	}
	rules := rulesOf(max(s.level, storage.LevelRangeSplits)) // the vnode may not have adopted the level yet
	into, detail := successorSlices(old)
	if c.Converts() {
		into, detail = []storage.Slice{old[0].Slice}, ""
	}
	isReplaced := slices.ContainsFunc(old, func(r *Range) bool { return r.State == RangeSealed })
	activeAfter := len(t.owners) + len(into) - len(old)
	switch {
	case detail != "":
		return no(OutcomeInvalid, detail)
	case isReplaced && t.replacedBy(old, into):
		// A range is replaced only once, so its children identify a retry without a nonce.
		return topicResult(t, true)
	case isReplaced:
		return no(OutcomeConflict, "the range was already split or merged: see malachi range list "+t.Name)
	case slices.ContainsFunc(old, func(r *Range) bool { return r.State == RangeSealing }):
		return no(OutcomeConflict, describeSealing(old[0]))
	case t.State != TopicActive:
		return no(OutcomeConflict, "the topic is being deleted")
	case c.IsOvertaken(t):
		return no(OutcomeConflict, "the topic was updated meanwhile: retry")
	case t.checkPartitioning(c) != "":
		return no(OutcomeInvalid, t.checkPartitioning(c))
	case c.Decision != nil && len(old) == 2 && !t.mayMergeAutomatically(old[0], old[1]):
		return no(OutcomeInvalid, "these ranges were asked for, and do not merge automatically")
	case activeAfter > rules.maxActiveRanges:
		return no(OutcomeLimit, "the topic has reached the limit of active ranges: malachi topic update "+t.Name+
			" --ranges 1024 merges some")
	case c.AtMost > 0 && activeAfter > int(c.AtMost):
		return no(OutcomeLimit, "the topic already has the requested number of ranges")
	case len(t.ranges)+len(into) > rules.maxRanges:
		return no(OutcomeLimit, "the topic has reached its lifetime limit of ranges: "+
			"move its records to a new topic with malachi copy")
	}
	// The parents are sealed and the children added in one copy of the topic, which is published
	// only at the end. A refusal below thus changes nothing, and each position of the keyspace
	// always has exactly one owner (INV-C6).
	next := *t
	next.MetaVersion++
	next.ranges = slices.Clone(t.ranges)
	parents := make([]Parent, len(old))
	seq := t.lastSeq(old[0].ID.Timeline)
	for i, r := range old {
		ended, outcome, detail := rules.sealRange(r, c.Seals)
		if ended == nil {
			return no(outcome, detail)
		}
		// Consumers read a parent up to this end before its children, which keeps each key's order.
		parents[i] = Parent{Range: r.ID, Slice: r.Slice, End: ended.SealedEnd}
		for k := range into {
			ended.Children = append(ended.Children, storage.RangeID{
				Topic: t.UID, Timeline: r.ID.Timeline, Seq: seq + 1 + uint32(k),
			})
		}
		at, _ := t.rangeIndex(r.ID)
		next.ranges[at] = ended
	}
	added := make([]*Range, len(into))
	for k, slice := range into {
		id := storage.RangeID{Topic: t.UID, Timeline: old[0].ID.Timeline, Seq: seq + 1 + uint32(k)}
		at, _ := next.rangeIndex(id)
		added[k] = &Range{ID: id, Slice: slice, State: RangeActive, Parents: parents}
		added[k].AutomaticSplits = c.countAutomaticSplits(old)
		next.ranges = slices.Insert(next.ranges, at, added[k])
	}
	if !next.placeSuccessors(c, added) {
		return no(OutcomeLimit, "the topic has no Kafka offsets left: move its records with malachi copy")
	}
	next.owners = ownersOf(next.ranges)
	if c.Decision != nil {
		decision := *c.Decision
		decision.RangesAfter = activeAfter
		next.LastDecision = &decision
	}
	s.put(&next)
	return topicResult(&next, false)
}

func describeSealing(r *Range) string {
	if r.Partition.Copied {
		return "the mirror is being promoted or recovered: retry when that has finished"
	}
	return "the range is being sealed after a cluster recovery: retry with its successor"
}

// successorSlices returns the slices of the new ranges, or the reason why there are none.
func successorSlices(old []*Range) (into []storage.Slice, detail string) {
	if len(old) == 1 {
		if old[0].Slice.Depth >= storage.MaxDepth {
			return nil, "the range has the minimum width: split another one"
		}
		low, high := old[0].Slice.Halves()
		return []storage.Slice{low, high}, ""
	}
	whole, halves := old[0].Slice.MergeWith(old[1].Slice)
	if !halves || old[0].Slice.First() > old[1].Slice.First() || old[0].ID.Timeline != old[1].ID.Timeline {
		return nil, "only the two halves of one range can be merged, lower half first"
	}
	return []storage.Slice{whole}, ""
}

// replacedBy reports whether exactly the old ranges were replaced by ranges with these slices.
func (t *Topic) replacedBy(old []*Range, into []storage.Slice) bool {
	for _, r := range old {
		if len(r.Children) != len(into) || !slices.Equal(r.Children, old[0].Children) {
			return false
		}
	}
	for i, id := range old[0].Children {
		if c := t.Range(id); c == nil || c.Slice != into[i] || len(c.Parents) != len(old) {
			return false
		}
	}
	return true
}

// lastSeq is the highest seq of a timeline that has ranges.
func (t *Topic) lastSeq(line storage.Timeline) uint32 {
	at, found := t.rangeIndex(storage.RangeID{Topic: t.UID, Timeline: line, Seq: ^uint32(0)})
	if !found {
		at--
	}
	return t.ranges[at].ID.Seq
}

// sealRange returns the range sealed, along with its open segment.
func (r *rules) sealRange(old *Range, seals []*SealSegment) (ended *Range, why Outcome, detail string) {
	next := *old
	next.State, next.Children = RangeSealed, nil
	if old.Open == nil {
		return &next, OutcomeOK, ""
	}
	i := slices.IndexFunc(seals, func(c *SealSegment) bool { return c.Segment == old.Open.ID })
	if i < 0 {
		return nil, OutcomeConflict, "the range has another open segment"
	}
	c := seals[i]
	if c.Next != nil || len(c.DeclaredLost) > 0 {
		return nil, OutcomeInvalid, "a split or merge cannot open a segment or declare replicas lost"
	}
	if detail := r.malformedSeal(old.Open, c); detail != "" {
		return nil, OutcomeInvalid, detail
	}
	sealed := applySeal(old, old.Open, c)
	next.Open, next.SealedEnd = nil, sealed.End
	next.Sealed = withSealed(next.Sealed, sealed, r.rememberedSeals)
	return &next, OutcomeOK, ""
}

// withChildren rebuilds the child links, since a snapshot stores only parents.
func withChildren(ranges []*Range) {
	at := make(map[storage.RangeID]*Range, len(ranges))
	for _, r := range ranges {
		at[r.ID], r.Children = r, nil
	}
	for _, r := range ranges {
		for _, p := range r.Parents {
			if from := at[p.Range]; from != nil {
				from.Children = append(from.Children, r.ID)
			}
		}
	}
	for _, r := range ranges {
		slices.SortFunc(r.Children, func(a, b storage.RangeID) int {
			return comparePositions(at[a].Slice.First(), at[b].Slice.First())
		})
	}
}
