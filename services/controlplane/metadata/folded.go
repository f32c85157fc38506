package metadata

import (
	"slices"
	"sort"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/page"
)

// Folded holds the details of a folded entry: an element of Range.Sealed, in state SegmentFolded,
// that stands for consecutive segments whose entries are in a page in the bucket.
//
// The entry's ID and Base are those of its first segment, End is that of its last, DataBytes is
// their sum and SealTime their maximum. CreateTime is 0 if they were restored. It has no Object and
// no replicas, and HasData is false. Range.Segment never returns it, but Range.SegmentAt does. A
// segment must be unfolded before any command can change it.
type Folded struct {
	page.Span
	*Location // of the page and of the segments' objects; never nil

	controls uint32 // see Segment.CountControls
}

// Folded returns the details of a folded entry, or nil for any other.
func (s *Segment) Folded() *Folded { return s.sharedDetails().Folded }

// Location returns the location of the entry's object or page, or nil if it has neither.
func (s *Segment) Location() *Location {
	if f := s.Folded(); f != nil {
		return f.Location
	}
	if s.Object != nil {
		return s.Object.Location
	}
	return nil
}

// LastSeq returns the seq of the last segment that the entry stands for.
func (s *Segment) LastSeq() uint32 {
	if f := s.Folded(); f != nil {
		return f.Last
	}
	if c := s.Compacted(); c != nil {
		return c.Last
	}
	return s.ID.Seq
}

// Count returns the number of segments that the entry stands for, including abandoned ones.
func (s *Segment) Count() int {
	if f := s.Folded(); f != nil {
		return int(f.Entries)
	}
	return 1
}

// CountWithData is like Count, but only for segments that have data.
func (s *Segment) CountWithData() int {
	if f := s.Folded(); f != nil {
		return int(f.Segments)
	}
	if s.HasData() {
		return 1
	}
	return 0
}

// CountSegments is like Len, but counts each segment of a folded entry.
func (r *Range) CountSegments() int {
	n := r.Len()
	for _, seg := range r.Sealed {
		n += seg.Count() - 1
	}
	return n
}

// CountSegments is like Segments, but counts each segment of a folded entry.
func (t *Topic) CountSegments() (n int) {
	for _, r := range t.ranges {
		n += r.CountSegments()
	}
	return n
}

// closedIndex returns the index of the first entry that does not end before seq.
func (r *Range) closedIndex(seq uint32) int {
	return sort.Search(len(r.Sealed), func(i int) bool { return r.Sealed[i].LastSeq() >= seq })
}

// FoldedAt returns the folded entry that covers a seq, or nil.
func (r *Range) FoldedAt(seq uint32) *Segment {
	i := r.closedIndex(seq)
	if i == len(r.Sealed) || r.Sealed[i].State != SegmentFolded || r.Sealed[i].ID.Seq > seq {
		return nil
	}
	return r.Sealed[i]
}

// FoldedAt returns the folded entry that covers a segment, or nil.
func (t *Topic) FoldedAt(id storage.SegmentID) *Segment {
	r := t.Range(id.Range)
	if r == nil {
		return nil
	}
	return r.FoldedAt(id.Seq)
}

// Foldable reports whether a plain entry is at rest: abandoned, or held only by an up-to-date
// object of this cluster.
func (s *Segment) Foldable() bool {
	d := s.sharedDetails()
	if d.DeleteTime != 0 || d.Loss != nil || len(d.Incoming) > 0 || d.Compacted != nil {
		return false
	}
	if s.State != SegmentSealed {
		return s.State == SegmentAbandoned
	}
	// A page has no fields for replicas or for an upload in progress, and only one attempt number.
	isEvicted := len(s.Replicas) == 0 && s.LocalWanted == 0
	return isEvicted && s.hasCurrentObject() && s.Object.Attempt == s.Attempt && !s.Uploading
}

// PageEntry converts an abandoned segment, or a sealed one with an object, to its form in a page.
func (s *Segment) PageEntry() page.Entry {
	e := page.Entry{
		Seq: s.ID.Seq, Base: s.Base, End: s.End, DataBytes: s.DataBytes, Digest: s.Digest, CreateTime: s.CreateTime,
		SealTime: s.SealTime, ReplicaVersion: s.ReplicaVersion, SealReason: uint8(s.SealReason), Quorum: s.Quorum,
		ReplicationFactor: s.ReplicationFactor,
	}
	if o := s.Object; o != nil {
		e.Attempt, e.ObjectBytes, e.ObjectTime = o.Attempt, o.Bytes, o.Time
	}
	return e
}

// Page is the content of a folded entry. Its methods allocate the segments that they return.
type Page struct {
	Folded  *Segment
	entries []page.Entry // not adjusted
}

// WithPage combines a folded entry with its verified page. It reports false if the page does not
// hold the entry's offsets.
func (s *Segment) WithPage(p *page.Page) (Page, bool) {
	entries := s.Folded().Select(p, s.ID.Seq)
	ok := len(entries) == s.Count() && entries[0].Base == s.Base && entries[len(entries)-1].End == s.End
	return Page{Folded: s, entries: entries}, ok
}

// Len returns the number of segments, including abandoned ones.
func (p Page) Len() int { return len(p.entries) }

// At returns the ith segment as the plain entry that Unfold would restore.
func (p Page) At(i int) *Segment {
	f, e := p.Folded.Folded(), p.entry(i)
	s := &Segment{
		ID: storage.SegmentID{Range: p.Folded.ID.Range, Seq: e.Seq}, State: SegmentAbandoned, Base: e.Base, End: e.End,
		DataBytes: e.DataBytes, Digest: e.Digest, CreateTime: e.CreateTime, SealTime: e.SealTime,
		ReplicaVersion: e.ReplicaVersion, SealReason: SealReason(e.SealReason), Quorum: e.Quorum,
		ReplicationFactor: e.ReplicationFactor, LocalWanted: MaxReplicas,
	}
	if e.HasData() {
		s.State, s.LocalWanted = SegmentSealed, 0
		s.Object = &Object{Attempt: e.Attempt, Bytes: e.ObjectBytes, Time: e.ObjectTime, Location: f.Location}
		if f.Origin == nil { // otherwise this cluster has not uploaded it
			s.Attempt = e.Attempt
		}
	}
	if at := p.Folded.DeleteTime(); at != 0 {
		s.details = &Details{DeleteTime: at}
	}
	return s
}

func (p Page) entry(i int) page.Entry {
	e := p.Folded.Folded().Adjust(p.entries[i], p.Folded.SealTime)
	if p.Folded.CreateTime == 0 { // retention counts from the restore
		e.CreateTime = 0
	}
	return e
}

// Segments returns all segments, by seq.
func (p Page) Segments() []*Segment {
	out := make([]*Segment, p.Len())
	for i := range out {
		out[i] = p.At(i)
	}
	return out
}

// Index returns the index of the first segment whose seq is at least seq, or Len.
func (p Page) Index(seq uint32) int {
	return sort.Search(p.Len(), func(i int) bool { return p.entries[i].Seq >= seq })
}

// Segment returns the segment of this seq, or nil.
func (p Page) Segment(seq uint32) *Segment {
	if i := p.Index(seq); i < p.Len() && p.entries[i].Seq == seq {
		return p.At(i)
	}
	return nil
}

// IndexAt returns the index of the first segment that ends after offset o, or Len.
func (p Page) IndexAt(o storage.Offset) int {
	return sort.Search(p.Len(), func(i int) bool { return p.entries[i].End.Holds(o) })
}

// Slice returns a folded entry for the segments from index i up to j, which must be greater.
func (p Page) Slice(i, j int) *Segment {
	entries := make([]page.Entry, 0, j-i)
	for k := i; k < j; k++ {
		entries = append(entries, p.entry(k))
	}
	f := p.Folded.Folded()
	return NewFolded(p.Folded.ID.Range, f.Page, f.Shift, f.Location, entries)
}

// NewFolded returns the folded entry for consecutive entries of a page. Their times must be the
// current ones, which exceed those in the page by shift.
func NewFolded(r storage.RangeID, ref page.Ref, shift storage.Time, at *Location, entries []page.Entry) *Segment {
	span, dataBytes, newest := page.Summarize(ref, shift, entries)
	first := entries[max(0, slices.IndexFunc(entries, func(e page.Entry) bool { return e.HasData() }))]
	return Segment{
		ID: storage.SegmentID{Range: r, Seq: entries[0].Seq}, State: SegmentFolded, Base: entries[0].Base,
		End: entries[len(entries)-1].End, DataBytes: dataBytes, CreateTime: first.CreateTime, SealTime: newest,
	}.With(Details{Folded: &Folded{Span: span, Location: at}})
}

// correctFoldedTimes applies a clock correction to a copy s of a folded entry, and returns its new
// details. If a forward jump affects only some of its segments, all are shifted, so that none
// expires early.
func correctFoldedTimes(s *Segment, f Folded, correct func(storage.Time) storage.Time) *Folded {
	if by := max(correct(f.FirstSeal)-f.FirstSeal, correct(s.SealTime)-s.SealTime); by > 0 {
		f.Shift += by
		f.FirstSeal += by
		s.SealTime += by
		if s.CreateTime != 0 {
			s.CreateTime += by
		}
		return &f
	}
	s.SealTime = correct(s.SealTime)
	s.CreateTime = min(s.CreateTime, s.SealTime)
	f.FirstSeal = min(f.FirstSeal, s.SealTime)
	return &f
}
