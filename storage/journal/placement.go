package journal

import (
	"hash/crc32"
	"slices"

	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/vfs"
)

// Run is all appends of one segment in a group.
type Run struct {
	Extent
	Segment storage.SegmentID
	Entries []*Entry
}

// Placer writes the bodies of runs to their segment files, and returns the runs whose body and file
// name are durable. The others are journaled in full. An error fails the journal permanently.
type Placer func(runs []*Run) (placed []*Run, err error)

// SetPlacer makes the writer offer large runs to place, before it writes their group. Call it
// before Run.
func (j *Journal) SetPlacer(place Placer) { j.place, j.shortBuf = place, vfs.AlignedBuffer(blockSize) }

// findRuns returns the runs whose body has at least minBytes, in the order of their first entries.
// Half as much suffices for a run that is most of its group, because it adds only one barrier.
func findRuns(g *group, minBytes int64) (runs []*Run) {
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
		return size < half || size < minBytes && 2*size <= g.bytes
	})
}

// describe returns the journal's record of a placed run.
func (r *Run) describe() Placed {
	p, body := Placed{Extent: r.Extent, Batches: uint32(len(r.Entries))}, r.Body()
	for _, e := range r.Entries {
		p.Head = append(p.Head, Span{r.From, body.From}.Clip(e.Data, e.Extent.From)...)
		p.BodyCRC = crc32.Update(p.BodyCRC, castagnoli, body.Clip(e.Data, e.Extent.From))
		p.Tail = append(p.Tail, Span{body.To, r.To}.Clip(e.Data, e.Extent.From)...)
	}
	return p
}

// placeRuns places the large runs of g, and returns the group to write for it, which is never
// larger. The bodies are durable first, so recovery can rely on every placed entry that it finds.
func (j *Journal) placeRuns(g *group) (*group, error) {
	runs := findRuns(g, j.cfg.PlaceBytes)
	if len(runs) == 0 {
		return g, nil
	}
	runs, err := j.place(runs)
	if err != nil || len(runs) == 0 {
		return g, err
	}
	placed := make(map[storage.SegmentID]*Run, len(runs))
	for _, r := range runs {
		placed[r.Segment] = r
	}
	g.placed = runs
	short := &group{buf: j.shortBuf, n: groupHeaderSize}
	for i, e := range g.entries {
		if r := placed[e.Segment]; r != nil && e.Extent.Len() > 0 {
			g.entries[i].Placed = r.Body()
			if e.Extent.From != r.From {
				continue
			}
			e.Kind, e.Data = KindPlaced, r.describe().encode()
		}
		short.add(e, entryHeaderSize+len(e.Data), roundUp(j.cfg.GroupBytes))
	}
	j.shortBuf = short.buf
	return short, nil
}
