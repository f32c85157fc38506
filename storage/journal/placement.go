package journal

import (
	"hash/crc32"
	"slices"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/batch"
)

// Run is all appends of one segment in a group.
type Run struct {
	Extent
	Segment storage.SegmentID
	Entries []*Entry
}

// Placer writes the bodies of runs to their segment files, and returns the runs whose body and file
// name are durable. The others are journaled in full. An error fails the journal permanently.
// Calls overlap, also for one segment, but their bodies share no block.
type Placer func(runs []*Run) (placed []*Run, err error)

// SetPlacer makes the builders offer large runs to place. Call it before Run.
func (j *Journal) SetPlacer(place Placer) { j.place = place }

// countRun adds an entry to the estimate of the bytes in runs of minBytes or more. It ignores small
// entries, for which the lookup would be a large part of an append's cost.
func (g *group) countRun(e *Entry, minBytes int64) {
	size := e.Extent.Len()
	if size <= minBytes/16 {
		return
	}
	if g.segmentBytes == nil {
		g.segmentBytes = map[storage.SegmentID]int64{}
	}
	before := g.segmentBytes[e.Segment]
	g.segmentBytes[e.Segment] += size
	if before >= minBytes {
		g.runBytes += size
	} else if before+size >= minBytes {
		g.runBytes += before + size
	}
}

// isMostlyRuns reports whether most of the group's bytes are likely to be placed.
func (g *group) isMostlyRuns() bool { return 2*g.runBytes > g.bytes }

// findRuns returns the runs whose body has at least minBytes, in the order of their first entries.
// Half as much suffices for a run that is most of its group, because it adds only one barrier.
func findRuns(g *group, minBytes int64) (runs []*Run) {
	if g.placesSmallRuns {
		minBytes = (minBytes + 7) / 8
	}
	half := (minBytes + 1) / 2
	if g.bytes < half {
		return nil
	}
	bySegment := map[storage.SegmentID]*Run{}
	for i := range g.entries {
		e := &g.entries[i]
		if e.Extent.Len() == 0 {
			continue
		}
		r := bySegment[e.Segment]
		if r == nil {
			r = &Run{Segment: e.Segment, Extent: e.Extent}
			bySegment[e.Segment] = r
			runs = append(runs, r)
		}
		r.To, r.End, r.Digest = e.Extent.To, e.Extent.End, e.Extent.Digest
		r.Entries = append(r.Entries, e)
	}
	return slices.DeleteFunc(runs, func(r *Run) bool {
		size := r.Body().Len()
		return size < half || (size < minBytes && 2*size <= g.bytes)
	})
}

// summarize returns the entry that replaces the entries of a placed run.
func (r *Run) summarize() Entry {
	p, body := PlacedAppend{Extent: r.Extent, Batches: uint32(len(r.Entries))}, r.Body()
	headers := make([]byte, 0, len(r.Entries)*batch.HeaderSize)
	for _, e := range r.Entries {
		headers = append(headers, e.Data[:batch.HeaderSize]...)
		p.Head = append(p.Head, Span{r.From, body.From}.Clip(e.Data, e.Extent.From)...)
		p.BodyCRC = crc32.Update(p.BodyCRC, castagnoli, body.Clip(e.Data, e.Extent.From))
		p.Tail = append(p.Tail, Span{body.To, r.To}.Clip(e.Data, e.Extent.From)...)
	}
	return Entry{Kind: KindPlaced, Segment: r.Segment, Data: p.encode(), Headers: headers}
}

// placeRuns places the large runs of g and replaces their entries, which never makes g larger. The
// bodies are durable first, so recovery can rely on every placed entry that it finds.
func (j *Journal) placeRuns(g *group) error {
	runs := findRuns(g, j.cfg.PlaceBytes)
	if len(runs) == 0 {
		return nil
	}
	runs, err := j.place(runs)
	if err != nil {
		return err
	}
	for _, r := range runs {
		g.placedRuns++
		g.placedBytes += r.Body().Len()
		*r.Entries[0] = r.summarize()
		for _, e := range r.Entries[1:] {
			*e = Entry{}
		}
	}
	g.entries = slices.DeleteFunc(g.entries, func(e Entry) bool { return !e.Kind.valid() })
	return nil
}
