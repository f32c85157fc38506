package page

import (
	"sort"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/storage"
)

// Span describes consecutive entries of one page. It is what a folded entry stores, in the metadata
// and in manifests, beside the seq, offsets, data bytes and newest seal time that every entry has.
// Several spans can refer to one page.
type Span struct {
	Page        Ref
	Last        uint32 // seq of the last entry
	Entries     uint32 // including abandoned segments
	Segments    uint32 // with data
	ObjectBytes uint64 // of all objects
	// FirstSeal is the seal time of the first segment with data, or else the newest seal time.
	FirstSeal storage.Time
	// Shift is added to the times in the page. It accumulates the corrections of clock jumps.
	Shift storage.Time
}

// Valid reports whether the span is consistent with a folded entry that begins at seq first.
func (s *Span) Valid(first uint32, hasData bool) bool {
	isWithinPage := s.Page.First <= first && first <= s.Last && s.Last <= s.Page.Last
	// Each entry has its own seq from first to Last, but some seqs can be unused.
	areEntriesValid := s.Entries > 0 && s.Entries <= MaxEntries && s.Entries-1 <= s.Last-first
	areSegmentsValid := s.Segments <= s.Entries && hasData == (s.Segments > 0)
	return isWithinPage && areEntriesValid && areSegmentsValid && s.Shift >= 0
}

// Select returns the span's entries in its page p. first is the folded entry's seq. The entries are
// shared, and their times must be passed through Adjust.
func (s *Span) Select(p *Page, first uint32) []Entry {
	from := sort.Search(len(p.Entries), func(i int) bool { return p.Entries[i].Seq >= first })
	to := sort.Search(len(p.Entries), func(i int) bool { return p.Entries[i].Seq > s.Last })
	return p.Entries[from:to:to]
}

// Adjust applies the clock corrections since the fold to an entry of the span. newest is the folded
// entry's seal time, which a correction may have lowered.
func (s *Span) Adjust(e Entry, newest storage.Time) Entry {
	if e.CreateTime != 0 {
		e.CreateTime = min(e.CreateTime+s.Shift, newest)
	}
	e.SealTime = min(e.SealTime+s.Shift, newest)
	return e
}

// Summarize returns the span of adjusted, consecutive entries of a page, with their total data
// bytes and newest seal time. entries must not be empty.
func Summarize(ref Ref, shift storage.Time, entries []Entry) (s Span, dataBytes uint64, newest storage.Time) {
	s = Span{Page: ref, Last: entries[len(entries)-1].Seq, Entries: uint32(len(entries)), Shift: shift}
	for i := range entries {
		e := &entries[i]
		newest = max(newest, e.SealTime)
		if s.Segments == 0 {
			s.FirstSeal = newest
		}
		if e.HasData() {
			if s.Segments++; s.Segments == 1 {
				s.FirstSeal = e.SealTime
			}
			s.ObjectBytes += e.ObjectBytes
			dataBytes += e.DataBytes
		}
	}
	return s, dataBytes, newest
}

// ToProto encodes the span.
func (s *Span) ToProto() *intrav1.PageSpan {
	return &intrav1.PageSpan{
		PageFirst: s.Page.First, PageLast: s.Page.Last, PageHash: s.Page.Hash[:], Last: s.Last, Entries: s.Entries,
		Segments: s.Segments, ObjectBytes: s.ObjectBytes, FirstSealTime: int64(s.FirstSeal), Shift: int64(s.Shift),
	}
}

// SpanFromProto decodes a span. The caller must also check Valid.
func SpanFromProto(p *intrav1.PageSpan) (s Span, ok bool) {
	s = Span{
		Page: Ref{First: p.GetPageFirst(), Last: p.GetPageLast()}, Last: p.GetLast(), Entries: p.GetEntries(),
		Segments: p.GetSegments(), ObjectBytes: p.GetObjectBytes(), FirstSeal: storage.Time(p.GetFirstSealTime()),
		Shift: storage.Time(p.GetShift()),
	}
	copy(s.Page.Hash[:], p.GetPageHash())
	return s, len(p.GetPageHash()) == len(s.Page.Hash)
}
