package compaction

import (
	"maps"
	"slices"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// Zero values are encoded as nil, so that a topic without compaction is stored as at earlier
// feature levels.

// ToProto encodes t.
func (t *Topic) ToProto() *intrav1.TopicCompaction {
	if t.Attempt == 0 {
		return nil
	}
	p := &intrav1.TopicCompaction{Attempt: t.Attempt, Finished: t.Finished, FinishTime: int64(t.FinishTime)}
	p.Failed = t.Failed
	for i := range t.Erasures {
		p.Erasures = append(p.Erasures, t.Erasures[i].ToProto())
	}
	for i := range t.Markers {
		p.Markers = append(p.Markers, t.Markers[i].toProto())
	}
	return p
}

// TopicFromProto is the inverse of Topic.ToProto.
func TopicFromProto(p *intrav1.TopicCompaction) Topic {
	t := Topic{Attempt: p.GetAttempt(), Finished: p.GetFinished(), FinishTime: storage.Time(p.GetFinishTime())}
	t.Failed = p.GetFailed()
	for _, e := range p.GetErasures() {
		t.Erasures = append(t.Erasures, ErasureFromProto(e))
	}
	for _, s := range p.GetMarkers() {
		t.Markers = append(t.Markers, markerSetFromProto(s))
	}
	return t
}

func (s *MarkerSet) toProto() *intrav1.MarkerSet {
	p := &intrav1.MarkerSet{Through: s.Through, RequestTime: int64(s.RequestTime), Pass: s.Pass, Time: int64(s.Time)}
	p.Retention = int64(s.Retention)
	for _, r := range s.Ranges {
		out := &intrav1.RangeMarkers{Timeline: uint64(r.Timeline), RangeSeq: r.RangeSeq}
		for _, o := range r.Offsets {
			out.Offsets = append(out.Offsets, uint64(o))
		}
		p.Ranges = append(p.Ranges, out)
	}
	return p
}

func markerSetFromProto(p *intrav1.MarkerSet) MarkerSet {
	s := MarkerSet{
		Through: p.GetThrough(), RequestTime: storage.Time(p.GetRequestTime()),
		Pass: p.GetPass(), Time: storage.Time(p.GetTime()), Retention: storage.Time(p.GetRetention()),
	}
	for _, r := range p.GetRanges() {
		out := RangeMarkers{Timeline: storage.Timeline(r.GetTimeline()), RangeSeq: r.GetRangeSeq()}
		for _, o := range r.GetOffsets() {
			out.Offsets = append(out.Offsets, storage.Offset(o))
		}
		s.Ranges = append(s.Ranges, out)
	}
	return s
}

// ToProto encodes e.
func (e *Erasure) ToProto() *intrav1.ErasureRecord {
	return &intrav1.ErasureRecord{
		Id: e.ID, Digest: e.Key.Sum[:], Position: uint64(e.Key.Position), Timeline: uint64(e.Timeline),
		RangeSeq: e.RangeSeq, Marker: uint64(e.Marker), RequestTime: int64(e.RequestTime), Rewritten: e.Rewritten,
		CompleteTime: int64(e.CompleteTime), KeptObjects: e.KeptObjects, UnreachedBuckets: e.UnreachedBuckets,
		MarkerState: uint32(e.MarkerState), MarkerRetention: int64(e.MarkerRetention),
		Request: e.Request, Removed: e.Removed, Search: uint32(e.Search), IsAtEnd: e.IsAtEnd,
	}
}

// ErasureFromProto is the inverse of Erasure.ToProto.
func ErasureFromProto(p *intrav1.ErasureRecord) Erasure {
	e := Erasure{
		ID: p.GetId(), Key: KeyDigest{Position: storage.Position(p.GetPosition())},
		Timeline: storage.Timeline(p.GetTimeline()), RangeSeq: p.GetRangeSeq(), Marker: storage.Offset(p.GetMarker()),
		RequestTime: storage.Time(p.GetRequestTime()), Rewritten: p.GetRewritten(),
		CompleteTime: storage.Time(p.GetCompleteTime()), Remains: Remains{p.GetKeptObjects(), p.GetUnreachedBuckets()},
		MarkerState: MarkerState(p.GetMarkerState()), MarkerRetention: storage.Time(p.GetMarkerRetention()),
		Request: p.GetRequest(), Removed: p.GetRemoved(), Search: SearchState(p.GetSearch()), IsAtEnd: p.GetIsAtEnd(),
	}
	copy(e.Key.Sum[:], p.GetDigest())
	return e
}

// ToProto encodes r.
func (r *Range) ToProto() *intrav1.RangeCompaction {
	if *r == (Range{}) {
		return nil
	}
	return &intrav1.RangeCompaction{
		Clean: uint64(r.Clean), Wanted: uint64(r.Wanted), Aging: r.Aging.ToProto(), Purged: r.Purged.ToProto(),
		Plain: uint64(r.Plain),
	}
}

// RangeFromProto is the inverse of Range.ToProto.
func RangeFromProto(p *intrav1.RangeCompaction) Range {
	return Range{
		Clean: storage.Offset(p.GetClean()), Wanted: storage.Offset(p.GetWanted()),
		Aging: MarkFromProto(p.GetAging()), Purged: MarkFromProto(p.GetPurged()), Plain: storage.Offset(p.GetPlain()),
	}
}

// ToProto encodes m.
func (m Mark) ToProto() *intrav1.TombstoneMark {
	if m == (Mark{}) {
		return nil
	}
	return &intrav1.TombstoneMark{Before: uint64(m.Before), Pass: m.Pass, Time: int64(m.Time)}
}

// MarkFromProto is the inverse of Mark.ToProto.
func MarkFromProto(p *intrav1.TombstoneMark) Mark {
	return Mark{storage.Offset(p.GetBefore()), p.GetPass(), storage.Time(p.GetTime())}
}

// ToProto encodes s, which may be nil.
func (s *Segment) ToProto() *intrav1.CompactedSegment {
	if s == nil {
		return nil
	}
	return &intrav1.CompactedSegment{Last: s.Last, Pass: s.Pass, Records: s.Records, ReplacedBytes: s.ReplacedBytes}
}

// SegmentFromProto is the inverse of Segment.ToProto.
func SegmentFromProto(p *intrav1.CompactedSegment) *Segment {
	if p == nil {
		return nil
	}
	return &Segment{p.GetLast(), p.GetPass(), p.GetRecords(), p.GetReplacedBytes()}
}

// ToProto encodes r.
func (r Retired) ToProto() (out []*intrav1.RetiredObjects) {
	for _, o := range r {
		out = append(out, &intrav1.RetiredObjects{
			First: o.First, Last: o.Last, MinAttempt: o.MinAttempt, MaxAttempt: o.MaxAttempt, Time: int64(o.Time),
		})
	}
	return out
}

// RetiredFromProto is the inverse of Retired.ToProto.
func RetiredFromProto(all []*intrav1.RetiredObjects) (r Retired) {
	for _, p := range all {
		r = append(r, RetiredObjects{
			p.GetFirst(), p.GetLast(), p.GetMinAttempt(), p.GetMaxAttempt(), storage.Time(p.GetTime()),
		})
	}
	return r
}

// ToProto encodes r in the order of the requests.
func (r Removals) ToProto() (out []*intrav1.ErasedRecords) {
	for _, request := range slices.Sorted(maps.Keys(r)) {
		out = append(out, &intrav1.ErasedRecords{Request: request, Records: r[request]})
	}
	return out
}

// RemovalsFromProto is the inverse of Removals.ToProto.
func RemovalsFromProto(all []*intrav1.ErasedRecords) (r Removals) {
	for _, p := range all {
		r.Add(p.GetRequest(), p.GetRecords())
	}
	return r
}
