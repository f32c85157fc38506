package manifests

import (
	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/manifest"
)

// FromTopic converts a topic's metadata to its manifest form.
func FromTopic(cluster storage.ClusterID, t *metadata.Topic) *manifest.Topic {
	m := &manifest.Topic{
		Cluster:       cluster,
		UID:           t.UID,
		Name:          t.Name,
		MetaVersion:   t.MetaVersion,
		State:         manifest.TopicActive,
		CreateTime:    t.CreateTime,
		Settings:      t.Settings,
		InitialRanges: t.InitialRanges,
		Compaction:    t.Compaction,
		Partitions:    t.Partitions,
	}
	if t.State == metadata.TopicDeleting {
		m.State = manifest.TopicDeleting
	}
	for _, r := range t.Ranges() {
		out := rangeOf(r)
		if t.Partitions.NeedsLevelChoice() { // the time alone must not raise the level of a restore
			out.ExpiredUntil = r.ExpiredUntil
		}
		m.Ranges = append(m.Ranges, out)
	}
	return m
}

func rangeOf(r *metadata.Range) manifest.Range {
	out := manifest.Range{
		ID:          r.ID,
		Slice:       r.Slice,
		Start:       r.Start,
		Trimmed:     r.Trimmed,
		SealedEnd:   r.SealedEnd,
		NextSegment: r.NextSegment,
		Restored:    r.Restored,
		Compaction:  r.Compaction,
		Partition:   r.Partition,
	}
	switch r.State {
	case metadata.RangeActive:
		out.State = manifest.RangeActive
	case metadata.RangeSealing:
		out.State = manifest.RangeSealing
	case metadata.RangeSealed:
		out.State = manifest.RangeSealed
		if r.Len() == 0 {
			out.State = manifest.RangeStub
		}
	}
	for _, p := range r.Parents {
		out.Parents = append(out.Parents, manifest.Parent(p))
	}
	for _, seg := range r.Sealed {
		out.Segments = append(out.Segments, FromSegment(seg))
	}
	if r.Open != nil {
		out.Segments = append(out.Segments, manifest.Segment{
			Seq: r.Open.ID.Seq, State: manifest.SegmentOpen, Base: r.Open.Base, End: storage.EndBefore(r.Open.Base),
		})
	}
	return out
}

// FromSegment converts an entry of Range.Sealed to its manifest form.
func FromSegment(seg *metadata.Segment) manifest.Segment {
	out := manifest.Segment{
		Seq:       seg.ID.Seq,
		State:     manifest.SegmentSealed,
		Base:      seg.Base,
		End:       seg.End,
		Bytes:     seg.DataBytes,
		Digest:    seg.Digest,
		SealTime:  seg.SealTime,
		Attempt:   seg.Attempt,
		Compacted: seg.Compacted(),
		Unused:    seg.Details().Unused,
	}
	if seg.State == metadata.SegmentAbandoned {
		return manifest.Segment{
			Seq: seg.ID.Seq, State: manifest.SegmentAbandoned, Base: seg.Base, End: seg.End, SealTime: seg.SealTime,
		}
	}
	if f := seg.Folded(); f != nil {
		out.State, out.Folded = manifest.SegmentFolded, &manifest.Folded{Span: f.Span, Bucket: f.Bucket}
		if f.Origin != nil {
			out.Folded.Origin = manifest.Origin(*f.Origin)
		}
	}
	if l := seg.Loss(); l != nil {
		out.Loss = &manifest.Loss{
			From: l.From, Bytes: l.DataBytes, Digest: l.Digest, Time: l.Time, CountUnknown: !seg.LossKnown(),
		}
		if !seg.HasData() { // the seal of an empty replica counts its header, which manifests refuse
			out.Loss.Bytes = 0
		}
	}
	if o := seg.Object; o != nil {
		out.Object = &manifest.Object{Attempt: o.Attempt, Bytes: o.Bytes, Bucket: o.Bucket, Time: o.Time}
		if o.Origin != nil {
			out.Object.Origin = manifest.Origin{Cluster: o.Origin.Cluster, Topic: o.Origin.Topic}
		}
	}
	return out
}
