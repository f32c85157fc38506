package rebuild

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/malachilog/malachi/services/controlplane/metadata"
	"github.com/malachilog/malachi/services/tier/buckets"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/compaction"
	"github.com/malachilog/malachi/storage/segment"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/objectstore"
)

// Object describes a complete segment object, based on its key, header and footer.
type Object struct {
	Name  tiering.Name
	Size  int64
	End   storage.End
	Bytes uint64 // header and batches
	// Records does not count control batches.
	Records uint64
	// Digest and Sealed (the last append time) are the footer's, and Created is the header's.
	Digest          storage.Digest
	Created, Sealed storage.Time
	Bucket          string           // URL
	Origin          *metadata.Origin // as in metadata.Location
	Transactional   bool             // as in segment.Summary
}

// ReadObject reads an object's header and footer. It returns storage.ErrCorrupt unless the object
// is the complete segment n.
func ReadObject(ctx context.Context, b objectstore.Bucket, o objectstore.Info, n tiering.Name) (Object, error) {
	f := buckets.NewFile(ctx, b, o.Key, o.Size)
	h, raw, err := segment.ReadHeader(f)
	if err != nil {
		return Object{}, err
	}
	t, err := segment.ReadFooter(f, o.Size, int64(len(raw)))
	size := o.Size
	if errors.Is(err, storage.ErrCorrupt) { // the records may be intact, so scan the whole object
		var pos int64
		var footer []byte
		f.ReadAhead()
		if pos, footer, err = segment.RebuildFooter(f, o.Size, nil); err == nil {
			t, err = segment.ParseFooter(footer, int64(len(raw)))
			size = pos + int64(len(footer)) // the stored footer may be truncated
		}
	}
	if err != nil {
		return Object{}, err
	}
	if h.ID != n.Segment || h.Base != n.Base || t.Base != n.Base {
		return Object{}, fmt.Errorf("object %s holds segment %s from %d: %w", o.Key, h.ID, h.Base, storage.ErrCorrupt)
	}
	return Object{
		Name: n, Size: size, End: t.End, Bytes: uint64(t.Pos), Digest: t.Digest, Created: h.CreateTime,
		Sealed: t.LastAppend, Transactional: t.Transactional, Records: t.DataRecords,
	}, nil
}

// FindObjects returns the complete objects within a folded entry's offsets, among those that origin
// wrote. A nil origin is the entry's own topic in the given cluster. It skips corrupt and compacted
// objects, and does not set their Bucket. Errors: objectstore's.
func FindObjects(
	ctx context.Context, w *objectstore.Window, cluster storage.ClusterID, origin *metadata.Origin,
	folded *metadata.Segment,
) ([]Object, error) {
	return FindAttempts(ctx, w, cluster, origin, folded, compaction.FirstAttempt)
}

// FindAttempts is FindObjects for the offsets of any entry, and for the attempts below a limit.
func FindAttempts(
	ctx context.Context, w *objectstore.Window, cluster storage.ClusterID, origin *metadata.Origin,
	entry *metadata.Segment, below uint32,
) ([]Object, error) {
	r := entry.ID.Range
	if origin != nil {
		cluster, r.Topic = origin.Cluster, origin.Topic
	}
	var found []Object
	footers := objectstore.NewPipeline(ctx)
	defer footers.Stop()
	err := w.Each(ctx, tiering.TopicPrefix(cluster, r.Topic), tiering.OffsetPrefix(cluster, r, entry.Base),
		tiering.OffsetPrefix(cluster, r, entry.End.Next()), func(listed objectstore.Info) error {
			n, err := tiering.ParseKey(cluster, listed.Key)
			if err != nil || n.Attempt >= below {
				return nil
			}
			return footers.Add(0, func(ctx context.Context) func() error {
				o, err := ReadObject(ctx, w.Bucket, listed, n)
				return func() error {
					if errors.Is(err, storage.ErrCorrupt) || errors.Is(err, objectstore.ErrNotFound) {
						return nil // it leaves a gap, unless another attempt is complete
					}
					o.Origin = origin
					found = append(found, o)
					return err
				}
			})
		})
	if err == nil {
		err = footers.Wait()
	}
	if err != nil {
		return nil, err
	}
	return found, nil
}

// rebuiltVersion is the replica version of a rebuilt entry. The real one is unknown, and a delayed
// command must not match.
const rebuiltVersion = 1 << 24

// Entries returns entries that cover a folded entry's offsets exactly: a plain one for the latest
// attempt of each object that fits, and a Gap wherever there is none. It does no I/O.
//
// Footers have no seal time. A segment is taken as sealed when the next one was created, which is
// the latest possible time, so that retention does not delete it early.
func Entries(folded *metadata.Segment, objects []Object) (out []*metadata.Segment) {
	f := folded.Folded()
	objects = slices.SortedStableFunc(slices.Values(objects), func(a, b Object) int {
		return cmp.Or(cmp.Compare(a.Name.Segment.Seq, b.Name.Segment.Seq), cmp.Compare(b.Name.Attempt, a.Name.Attempt))
	})
	seq, at := folded.ID.Seq, folded.Base // where the next entry may begin
	for _, o := range objects {
		n := o.Name
		// The latest attempt of a seq sorts first. Once it is taken, earlier attempts are below
		// seq.
		hasFreeSeq := n.Segment.Seq >= seq && n.Segment.Seq <= f.Last
		hasFreeOffsets := n.Base >= at && o.End <= folded.End && o.End.Holds(n.Base)
		// Offsets that remain before or after the object need a gap entry, which needs its own seq.
		lacksSeqBefore := n.Base > at && n.Segment.Seq == seq
		lacksSeqAfter := o.End < folded.End && n.Segment.Seq == f.Last
		if !hasFreeSeq || !hasFreeOffsets || lacksSeqBefore || lacksSeqAfter {
			continue
		}
		if n.Base > at {
			out = append(out, Gap(folded, seq, n.Segment.Seq-1, at, storage.EndBefore(n.Base)))
		}
		if len(out) > 0 {
			out[len(out)-1].SealTime = min(max(o.Created+f.Shift, f.FirstSeal), folded.SealTime)
		}
		out = append(out, plainEntry(folded, o))
		seq, at = n.Segment.Seq+1, o.End.Next()
	}
	if folded.End.Holds(at) {
		out = append(out, Gap(folded, seq, f.Last, at, folded.End))
	}
	return out
}

func plainEntry(folded *metadata.Segment, o Object) *metadata.Segment {
	s := &metadata.Segment{
		ID: storage.SegmentID{Range: folded.ID.Range, Seq: o.Name.Segment.Seq}, State: metadata.SegmentSealed,
		Base: o.Name.Base, End: o.End, DataBytes: o.Bytes, Digest: o.Digest, SealTime: folded.SealTime,
		SealReason: metadata.SealSize, Quorum: 1, ReplicationFactor: 1, ReplicaVersion: rebuiltVersion,
		Object: &metadata.Object{
			Attempt: o.Name.Attempt, Bytes: uint64(o.Size), Time: folded.SealTime,
			Location: &metadata.Location{Bucket: folded.Folded().Bucket, Origin: o.Origin},
		},
	}
	if folded.CreateTime != 0 { // otherwise retention counts from the restore
		s.CreateTime = min(max(o.Created+folded.Folded().Shift, folded.CreateTime), folded.SealTime)
	}
	if o.Origin == nil {
		s.Attempt = o.Name.Attempt
	}
	return s
}

// Gap returns a folded entry for some seqs and offsets of another whose page is unreadable. It
// refers to the same page, so it records no loss, and is readable again if the page returns. Its
// sizes are estimates.
func Gap(folded *metadata.Segment, first, last uint32, base storage.Offset, end storage.End) *metadata.Segment {
	s, f := *folded, *folded.Folded()
	share := float64(end.Next()-base) / float64(folded.End.Next()-folded.Base)
	s.ID.Seq, s.Base, s.End, s.DataBytes = first, base, end, uint64(share*float64(s.DataBytes))
	f.Last, f.ObjectBytes = last, uint64(share*float64(f.ObjectBytes))
	f.Entries = min(f.Entries, last-first+1)
	f.Segments = min(f.Segments, f.Entries)
	return s.With(metadata.Details{Folded: &f})
}
