package restore

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"sort"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/manifests"
	"github.com/malachilog/malachi/services/tier/rebuild"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/tiering/manifest"
)

// mergeTopic plans a restore of the topic's newest known state, and then fills
// the plan's holes and ends from surviving replicas. The result therefore never
// has less than the restore. storage.ErrInvalid: the two do not make one topic.
func (m *merger) mergeTopic(own *metadata.Topic, found *backup) (_ *metadata.Topic, added Addition, err error) {
	state := cmp.Or(found.unfolded, found.newestState(m.survivor.Root.Cluster, own))
	if err := checkSameHistory(state, own, found.manifest); err != nil {
		return nil, added, err
	}
	if state.State == manifest.TopicDeleting {
		t := *own
		t.State = metadata.TopicDeleting
		t.DeleteNonce = t.Nonce // see metadata.Deletion.Recovered
		t.DeleteTime = m.Now
		t.Adopts = false
		t.MetaVersion = m.nextVersion(state.MetaVersion)
		return &t, Addition{Deleted: true}, nil
	}
	plan, err := Plan(Input{Manifest: state, Unlisted: found.more, Locate: trustManifest(found.more),
		Timeline: m.Timeline, UID: state.UID, Name: state.Name})
	if err != nil {
		return nil, added, err
	}
	t, ranges := toMetadata(plan)
	if added.New = own == nil; added.New {
		t.State = metadata.TopicActive
		t.Nonce = m.Nonce
		t.RestoreTime = m.Now
	} else {
		passes := t.Compaction
		*t = *own
		t.Compaction = passes
		t.Partitions = plan.State.Partitions
		t.Settings = state.Settings
	}
	t.MetaVersion = m.nextVersion(state.MetaVersion)
	// Later changes of the policies can reuse lost versions, and must still hold the topic.
	t.Hold.PolicyVersion = min(t.Hold.PolicyVersion, m.policyVersion())
	t.Hold.Inherited.PolicyVersion = min(t.Hold.Inherited.PolicyVersion, m.policyVersion())
	// The successors are added again once the ends of their parents are known.
	ranges = slices.DeleteFunc(ranges, func(r *metadata.Range) bool { return r.ID.Timeline == m.Timeline })
	for i, r := range ranges {
		rm := rangeMerger{merger: m, next: r, state: &state.Ranges[i], own: t.Range(r.ID), added: &added}
		if rm.own == nil {
			rm.own = &metadata.Range{}
			added.Ranges++
		}
		if rm.own.Keys.Version > 0 { // the index is built again, and the sweep deletes all earlier runs
			r.Keys.Version = t.MetaVersion
		}
		if t.Compaction.Attempt > 0 { // manifests do not say when objects were replaced
			r.Retired = compaction.RetireAll(m.Now)
		}
		if err := rm.mergeRange(); err != nil {
			return nil, added, fmt.Errorf("topic %s: %w", t.Name, err)
		}
	}
	if added.New { // no manifest says whether its adoption was declined
		markForAdoption(t, ranges)
	}
	t = t.WithRecoveredRanges(ranges, m.Now)
	if err := manifests.FromTopic(state.Cluster, t).Check(); err != nil {
		return nil, added, fmt.Errorf("topic %s: %w", t.Name, err)
	}
	return t, added, nil
}

// trustManifest is an Input.Locate that keeps each object unless a later upload has
// replaced it. The audit of the running cluster finds missing objects.
func trustManifest(more []rebuild.Object) func(storage.RangeID, *manifest.Segment) string {
	latest := indexObjects(more)
	return func(r storage.RangeID, s *manifest.Segment) string {
		if supersedes(latest[storage.SegmentID{Range: r, Seq: s.Seq}], s) {
			return ""
		}
		return s.Object.Bucket
	}
}

// supersedes reports whether o is a later upload, or an adopted copy, of a segment's object.
func supersedes(o rebuild.Object, s *manifest.Segment) bool {
	return matches(o, s) && (o.Name.Attempt > s.Object.Attempt || !s.Object.Origin.IsZero())
}

// checkSameHistory refuses a manifest that contradicts the survivor's metadata,
// as one written by a clone of the cluster does. Either may be nil. newest stands
// for the later of the two.
func checkSameHistory(newest *manifest.Topic, own *metadata.Topic, m *manifest.Topic) error {
	if own == nil || m == nil {
		return nil
	}
	older := m
	if m.MetaVersion > own.MetaVersion {
		older = manifests.FromTopic(m.Cluster, own)
	}
	for _, was := range older.Ranges {
		r := newest.Range(was.ID) // ranges are never removed
		if r == nil || r.Slice != was.Slice || slices.ContainsFunc(was.Segments, func(s manifest.Segment) bool {
			return contradicts(&s, findEntry(r, s.Seq)) || contradicts(&s, findEntry(r, s.LastSeq()))
		}) {
			return fmt.Errorf("topic %s has a different history in the bucket: %w", own.Name, storage.ErrInvalid)
		}
	}
	return nil
}

// contradicts reports whether two entries that share a seq cannot belong to one history. b may be
// nil.
func contradicts(a, b *manifest.Segment) bool {
	switch {
	case b == nil || a.State == manifest.SegmentOpen || b.State == manifest.SegmentOpen:
		return false
	case a.Folded == nil && b.Folded == nil && a.Compacted == nil && b.Compacted == nil:
		return a.End != b.End || a.Digest != b.Digest
	}
	// Segments can be folded and compacted in many ways, so only the order of the offsets must
	// agree.
	return a.End.Next() < b.Base || b.End.Next() < a.Base
}

// rangeMerger edits one range of a restore plan.
type rangeMerger struct {
	*merger
	next  *metadata.Range // from the plan
	state *manifest.Range // the newest known state
	own   *metadata.Range // the survivor's; empty if it has none
	added *Addition
}

func (m rangeMerger) mergeRange() (err error) {
	r := m.next
	for i, seg := range r.Sealed {
		if r.Sealed[i], err = m.mergeSegment(seg); err != nil {
			return err
		}
	}
	if r.Start == m.own.Start { // expired segments keep their deletion grace
		n := 0
		for n < len(m.own.Sealed) && m.own.Sealed[n].DeleteTime() != 0 {
			n++
		}
		r.Sealed = slices.Concat(m.own.Sealed[:n], r.Sealed)
	}
	if m.state.State.HasFinalEnd() {
		return nil
	}
	r.State = metadata.RangeSealing
	r.NextTimeline = m.Timeline
	tail := metadata.Segment{ID: storage.SegmentID{Range: r.ID, Seq: r.NextSegment}, Base: r.SealedEnd.Next(),
		Quorum: 1, ReplicationFactor: 1, CreateTime: m.Now}
	if r.SealedEnd == m.state.SealedEnd {
		tail.ID.Seq = m.firstUnsealed()
	}
	if open := m.own.Open; open != nil && open.ID == tail.ID && m.onOthers(open) {
		r.Open = open // only the seal protocol can ask the other replicas
		return nil
	}
	held, err := m.attachReplica(&tail, storage.EndAfter(storage.MaxOffset, 1))
	if held.DataBytes > 0 {
		r.AppendLostTail(tail, held, m.Now)
	}
	return err
}

// firstUnsealed returns the seq that follows the closed segments of m.state.
func (m rangeMerger) firstUnsealed() uint32 {
	if all := m.state.Segments; len(all) > 0 && all[len(all)-1].State == manifest.SegmentOpen {
		return all[len(all)-1].Seq
	}
	return m.state.NextSegment
}

// mergeSegment adds what the survivor knows to a planned segment.
func (m rangeMerger) mergeSegment(planned *metadata.Segment) (*metadata.Segment, error) {
	folded := m.own.FoldedAt(planned.ID.Seq)
	if !m.added.New && (folded == nil || folded.CreateTime != 0) {
		planned.CreateTime = planned.SealTime // retention and deduplication continue
	}
	if planned.Folded() != nil {
		return m.mergeFolded(planned), nil
	}
	if planned.Compacted() != nil {
		return m.mergeCompacted(planned), nil
	}
	if planned.Object == nil && planned.Base == m.state.SealedEnd.Next() {
		planned.ID.Seq = m.firstUnsealed() // a hole before a later object
	}
	own := m.own.Segment(planned.ID.Seq)
	seg := m.findSeal(planned, own)
	o := planned.Object
	if o == nil {
		return m.fillHole(planned, seg)
	}
	if m.isOwn(o.Location) {
		o.Origin = nil
		seg.Attempt = max(seg.Attempt, o.Attempt)
	}
	if folded == nil && (own == nil || own.Object == nil) {
		m.added.Segments++
	}
	seg.Object = o
	return seg, nil
}

// isOwn reports whether the recovered topic itself wrote the objects in a planned place.
func (m rangeMerger) isOwn(at *metadata.Location) bool {
	return *at.Origin == metadata.Origin{Cluster: m.survivor.Root.Cluster, Topic: m.next.ID.Topic}
}

// mergeCompacted turns a planned compacted segment back into the cluster's own, if the cluster
// wrote it. The survivor's replicas are of the segments that it replaced.
func (m rangeMerger) mergeCompacted(planned *metadata.Segment) *metadata.Segment {
	if o := planned.Object; o != nil && m.isOwn(o.Location) {
		o.Origin, planned.Attempt = nil, o.Attempt
	}
	if own := m.own.SegmentAt(planned.Base); own != nil {
		planned.CreateTime = own.CreateTime
	}
	if planned.End > m.own.SealedEnd {
		m.added.Segments++
	}
	return planned
}

// mergeFolded turns a planned folded entry back into the cluster's own, if the cluster wrote it.
func (m rangeMerger) mergeFolded(planned *metadata.Segment) *metadata.Segment {
	f := planned.Folded()
	if m.isOwn(f.Location) {
		f.Origin = nil
	}
	planned.CreateTime = min(planned.CreateTime, f.FirstSeal)
	if own := m.own.SegmentAt(planned.Base); own != nil && own.CreateTime == 0 {
		planned.CreateTime = 0 // retention counts from an earlier restore
	}
	// Count the segments of which the survivor knew no object. Abandoned ones make it an estimate.
	added, rest := int(f.Segments), m.own.Sealed
	rest = rest[sort.Search(len(rest), func(i int) bool { return rest[i].LastSeq() >= planned.ID.Seq }):]
	for _, own := range rest {
		if own.ID.Seq > f.Last {
			break
		}
		if own.Location() != nil {
			added -= int(min(own.LastSeq(), f.Last)-max(own.ID.Seq, planned.ID.Seq)) + 1
		}
	}
	m.added.Segments += max(added, 0)
	return planned
}

// findSeal returns a copy of the segment as it was sealed, with the replicas that
// the survivor knows. It returns planned if only objects describe the segment.
func (m rangeMerger) findSeal(planned, own *metadata.Segment) *metadata.Segment {
	i, ok := slices.BinarySearchFunc(m.state.Segments, planned.ID.Seq, func(s manifest.Segment, seq uint32) int {
		return cmp.Compare(s.Seq, seq)
	})
	if !ok || m.state.Segments[i].State != manifest.SegmentSealed {
		return planned
	}
	saved := &m.state.Segments[i]
	seg := restoredSegment(m.state, saved)
	seg.CreateTime = planned.CreateTime
	switch {
	case own == nil:
	case own.State == metadata.SegmentSealed && remainingOf(own) == remainingOf(seg):
		*seg = *own
		seg.Object = nil
	case planned.Object == nil && m.onOthers(own):
		seg.Replicas = own.Replicas
	}
	if planned.Object == nil {
		seg.LocalWanted = metadata.MaxReplicas
	}
	seg.Attempt = saved.Attempt
	return seg
}

func remainingOf(seg *metadata.Segment) (h metadata.Extent) {
	h.End, h.DataBytes, h.Digest = seg.Remaining()
	return h
}

// fillHole returns seg if a replica of it remains, and otherwise the hole, less
// the records that the survivor's disk holds.
func (m rangeMerger) fillHole(hole, seg *metadata.Segment) (*metadata.Segment, error) {
	end := hole.End
	if seg != hole {
		end = remainingOf(seg).End
		if !seg.HasData() || m.onOthers(seg) || m.onDisk(seg, end) {
			return seg, nil
		}
		// A bucket that could not be read may hold the object. A recorded loss is final, so none is
		// recorded then.
		if m.partial && len(seg.Replicas) > 0 {
			return seg, nil
		}
	}
	hole.Attempt = seg.Attempt
	held, err := m.attachReplica(hole, end)
	if held.End == hole.End {
		hole.DataBytes = held.DataBytes
		hole.Digest = held.Digest
		return hole.With(metadata.Details{}), err
	}
	loss := &metadata.Loss{From: held.End.Next(), DataBytes: held.DataBytes, Digest: held.Digest, Time: m.Now}
	return hole.With(metadata.Details{Loss: loss}), err
}

func (m *merger) onOthers(seg *metadata.Segment) bool {
	return slices.ContainsFunc(seg.Replicas, func(b storage.BrokerID) bool { return slices.Contains(m.Others, b) })
}

// onDisk reports whether the survivor is a replica of seg that is neither missing
// nor short. A damaged one counts: `segment resolve` saves more than its prefix.
func (m *merger) onDisk(seg *metadata.Segment, end storage.End) bool {
	listed := slices.Contains(seg.Replicas, m.Self)
	if !listed || m.Disk == nil {
		return listed
	}
	info, err := m.Disk.Info(seg.ID)
	if err != nil {
		return !errors.Is(err, storage.ErrUnknownSegment)
	}
	return info.End >= end
}

// attachReplica makes the survivor the only replica of seg if its disk has
// verified records of it below limit, and returns their extent.
func (m *merger) attachReplica(seg *metadata.Segment, limit storage.End) (metadata.Extent, error) {
	none := metadata.Extent{End: storage.EndBefore(seg.Base)}
	if m.Disk == nil {
		return none, nil
	}
	if info, err := m.Disk.Info(seg.ID); err == nil && info.Base != seg.Base {
		return none, nil
	}
	have, _, err := m.Disk.ValidPrefix(seg.ID, limit)
	if err != nil && !errors.Is(err, storage.ErrUnknownSegment) {
		return none, err
	}
	if have.End <= none.End {
		return none, nil
	}
	seg.Replicas = []storage.BrokerID{m.Self}
	seg.LocalWanted = metadata.MaxReplicas
	return metadata.Extent{End: have.End, DataBytes: uint64(have.Bytes), Digest: have.Digest}, nil
}
