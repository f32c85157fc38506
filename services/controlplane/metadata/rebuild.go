package metadata

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/storage"
)

// Rebuild edits a vnode's state outside its Raft log. Only a cluster recovery
// may do that: the result is the snapshot from which the group restarts with
// one member. It is for one goroutine.
type Rebuild struct{ st state }

// Rebuild starts from a copy of v, at the cluster's level or higher. The level is at least the
// floor, because the edits can add anything that a broker of this version stores.
func (v *View) Rebuild(level storage.Level) *Rebuild {
	b := &Rebuild{st: v.st.clone()}
	b.st.level = max(b.st.level, level, storage.FloorLevel)
	b.st.recoverKafkaGroups(v)
	b.st.recoverDrains(v)
	b.st.transactions = v.st.transactions.AfterRecovery()
	return b
}

// WithArc returns a copy of v, which may be uninitialized, that owns exactly arc. That must include
// the hashes that v owns. Each added name gets its state from v's outgoing arc, or else from the
// first of older that holds it. Only a cluster recovery may do this, if no other vnode owns a part
// of arc.
func (v *View) WithArc(cluster storage.ClusterID, vnode uint32, ringVersion uint64, arc Arc, older ...*View) *View {
	st, unused := v.st.clone(), newState()
	st.cluster = cluster
	st.vnode = vnode
	st.ringVersion = ringVersion
	st.arcs = []Arc{arc}
	st.incoming = nil
	if st.outgoing != nil && st.ownsArc(st.outgoing.st.arcs[0]) {
		st.outgoing = nil
	}
	var holders []*View
	for _, view := range append([]*View{v}, older...) {
		holders = append(holders, view)
		if view.Outgoing() != nil {
			holders = append(holders, view.Outgoing())
		}
	}
	for i, from := range holders[1:] {
		st.level = max(st.level, from.st.level)
		from.st.copyFloors(&st)
		from.st.copyTopics(func(name string) *state {
			if st.owns(name) && !slices.ContainsFunc(holders[:i+1], func(h *View) bool { return h.Owns(name) }) {
				return &st
			}
			return &unused
		})
	}
	return &View{st: st}
}

// Owns reports whether a topic name belongs to the vnode.
func (v *View) Owns(name string) bool { return v.st.owns(name) }

// Topic returns the active topic of a name, or nil.
func (b *Rebuild) Topic(name string) *Topic {
	e, _ := b.st.byName.Get(nameEntry{name: name})
	return e.topic
}

// TopicByUID returns a topic in any state, or nil.
func (b *Rebuild) TopicByUID(uid storage.TopicUID) *Topic { return b.st.topic(uid) }

// Put adds or replaces a topic, whose name must not be another active topic's.
func (b *Rebuild) Put(t *Topic) {
	if old := b.st.topic(t.UID); old != nil && old.State == TopicActive {
		b.st.byName.Delete(nameEntry{name: old.Name})
	}
	b.st.put(t)
	if t.State == TopicDeleting {
		b.st.forgetGroups(t.UID)
		b.st.leaveFloor(t, true)
	}
	b.st.level = max(b.st.level, t.requiredLevel())
}

// PutGroup replaces a consumer group by the result of a group.Restore.
func (b *Rebuild) PutGroup(id GroupID, restore *group.Change) error {
	t := b.st.topic(id.Topic)
	g, err := group.Apply(nil, restore, Lineage{t})
	if err != nil {
		return err
	}
	g.Copied = g.IsKafka() && t.IsMirror() // as in an import
	if old, ok := b.st.groups.Get(groupEntry{GroupID: id}); ok {
		g.Origin = old.group.Origin // a committed transaction can still store its position
		g.Copied = g.Copied && old.group.Copied
	}
	b.st.storeGroup(groupEntry{GroupID: id, group: g})
	return nil
}

// Finish returns the state as a broker will load it, which proves that it loads.
func (b *Rebuild) Finish() (*View, error) {
	var image bytes.Buffer
	if err := (&View{st: b.st}).WriteSnapshot(&image); err != nil {
		return nil, err
	}
	m := New(storage.CurrentLevel)
	if err := m.Restore(&image); err != nil {
		return nil, fmt.Errorf("rebuild vnode %d: %w", b.st.vnode, err)
	}
	return m.View(), nil
}

// WithRecoveredRanges returns a copy of t that takes ownership of ranges, which
// are sorted by id. Each sealing range ends now if it has no open segment, and
// otherwise when that segment is sealed.
func (t Topic) WithRecoveredRanges(ranges []*Range, now storage.Time) *Topic {
	t.ranges = ranges
	t.segments = 0
	for _, r := range ranges {
		t.segments += r.Len()
	}
	withChildren(ranges)
	for _, r := range ownersOf(ranges) {
		if r.State == RangeSealing && r.Open == nil {
			t.endSealingRange(r, now)
		}
	}
	t.owners = ownersOf(t.ranges)
	return &t
}

// endSealingRange seals r and adds its successor in r.NextTimeline. It modifies
// t and r, which must not be published yet; the caller rebuilds t.owners.
//
// Lost brokers may have acknowledged more, as may the lost source of a mirror. The
// range then ends with a loss of unknown size that every consumer crosses. If there is
// no room for it, r.Restored still reports a gap to consumers that are past the end.
func (t *Topic) endSealingRange(r *Range, now storage.Time) {
	last := r.Last()
	hasLostTail := last != nil && last.Loss() != nil && !last.LossKnown()
	if !r.IsBeingPromoted() && !hasLostTail && r.Len() < MaxSegments {
		empty := Segment{ID: storage.SegmentID{Range: r.ID, Seq: r.NextSegment}, Base: r.SealedEnd.Next(),
			Quorum: 1, ReplicationFactor: 1, CreateTime: now}
		r.AppendLostTail(empty, Extent{End: r.SealedEnd}, now)
		t.segments++
	}
	id := storage.RangeID{Topic: t.UID, Timeline: r.NextTimeline}
	if t.Range(id) != nil {
		id.Seq = t.lastSeq(id.Timeline) + 1
	}
	r.State = RangeSealed
	r.NextTimeline = 0
	r.Children = []storage.RangeID{id}
	at, _ := t.rangeIndex(id)
	parents := []Parent{{Range: r.ID, Slice: r.Slice, End: r.SealedEnd}}
	t.ranges = slices.Insert(t.ranges, at, &Range{
		ID: id, Slice: r.Slice, State: RangeActive, Parents: parents,
		Partition: t.Partitions.Continue(r.Partition, r.SealedEnd),
	})
}

// AppendLostTail adds seg to an unpublished range as a sealed segment that has
// lost an unknown number of records after what is held.
func (r *Range) AppendLostTail(seg Segment, held Extent, now storage.Time) {
	loss := markTailLost(&seg, &SealSegment{End: held.End, DataBytes: held.DataBytes, Digest: held.Digest, Time: now})
	seg.SealTime = now
	seg.SealReason = SealOperator
	r.Sealed = append(slices.Clip(r.Sealed), seg.With(Details{Loss: loss}))
	r.SealedEnd = seg.End
	r.NextSegment = max(r.NextSegment, seg.ID.Seq+1)
}
