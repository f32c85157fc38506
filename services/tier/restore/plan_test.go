package restore

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/services/tier/rebuild"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering"
	"github.com/malachilog/malachi/tiering/manifest"
)

var (
	cluster = storage.ClusterID{1}
	orders  = storage.TopicUID{2}
	halves  = []storage.Slice{{Prefix: 0, Depth: 1}, {Prefix: 1, Depth: 1}}
)

const bucket = "dir:/backup"

func rangeID(timeline storage.Timeline, seq uint32) storage.RangeID {
	return storage.RangeID{Topic: orders, Timeline: timeline, Seq: seq}
}

// sealed is a segment of ten offsets from base, with an object unless attempt is 0.
func sealed(seq uint32, base storage.Offset, attempt uint32) manifest.Segment {
	s := manifest.Segment{
		Seq: seq, State: manifest.SegmentSealed, Base: base, End: storage.EndAfter(base, 10), Bytes: 1000,
		Digest: storage.Digest(seq) + 7, SealTime: 50, Attempt: attempt,
	}
	if attempt > 0 {
		s.Object = &manifest.Object{Attempt: attempt, Bytes: 1100, Bucket: "s3://old", Time: 60}
	}
	return s
}

func open(seq uint32, base storage.Offset) manifest.Segment {
	return manifest.Segment{Seq: seq, State: manifest.SegmentOpen, Base: base, End: storage.EndBefore(base)}
}

func topic(ranges ...manifest.Range) *manifest.Topic {
	return &manifest.Topic{
		Cluster: cluster, UID: orders, Name: "orders", MetaVersion: 9, State: manifest.TopicActive, InitialRanges: 1,
		Ranges: ranges,
	}
}

// active is a range that takes appends, with these segments.
func active(id storage.RangeID, slice storage.Slice, segs ...manifest.Segment) manifest.Range {
	r := manifest.Range{ID: id, Slice: slice, State: manifest.RangeActive, Segments: segs}
	for _, s := range segs {
		r.SealedEnd, r.NextSegment = s.End, s.Seq+1
	}
	return r
}

func input(m *manifest.Topic, more ...rebuild.Object) Input {
	return Input{Manifest: m, Timeline: 77, UID: m.UID, Name: m.Name, Unlisted: more,
		Locate: func(storage.RangeID, *manifest.Segment) string { return bucket }}
}

func uploaded(seq uint32, base storage.Offset, attempt uint32) rebuild.Object {
	return rebuild.Object{
		Name:   tiering.Name{Segment: storage.SegmentID{Range: rangeID(0, 0), Seq: seq}, Base: base, Attempt: attempt},
		Bucket: bucket, Size: 1100, End: storage.EndAfter(base, 10), Bytes: 1000, Digest: storage.Digest(seq) + 7,
		Created: 52, Sealed: 55,
	}
}

func plan(t *testing.T, in Input) *Topic {
	t.Helper()
	out, err := Plan(in)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

// text is a range in a line: state, end, and for each segment whether it comes back.
func text(r manifest.Range) string {
	out := fmt.Sprintf("%s %d:", r.State, r.SealedEnd)
	for _, s := range r.Segments {
		what := "lost"
		if s.Object != nil {
			what = fmt.Sprintf("a%d", s.Object.Attempt)
		}
		out += fmt.Sprintf(" %d-%d=%s", s.Base, s.End, what)
	}
	return out
}

func TestPlan(t *testing.T) {
	inv.Covers(t, "INV-T14", "INV-C11", "INV-C12")
	whole := storage.Slice{}
	for name, c := range map[string]struct {
		m     *manifest.Topic
		more  []rebuild.Object
		want  []string
		holes int
	}{
		"all of it": {
			topic(active(rangeID(0, 0), whole, sealed(0, 0, 1), sealed(1, 10, 2), open(2, 20))), nil,
			[]string{"sealed 20: 0-10=a1 10-20=a2", "active 0:"}, 0,
		},
		"nothing": {topic(active(rangeID(0, 0), whole)), nil, []string{"stub 0:", "active 0:"}, 0},
		"a tail that was not sent": {
			topic(active(rangeID(0, 0), whole, sealed(0, 0, 1), sealed(1, 10, 0), open(2, 20))), nil,
			[]string{"sealed 20: 0-10=a1 10-20=lost", "active 0:"}, 1,
		},
		"sent after the manifest": {
			topic(active(rangeID(0, 0), whole, sealed(0, 0, 1), sealed(1, 10, 0), open(2, 20))),
			[]rebuild.Object{uploaded(1, 10, 3), uploaded(2, 20, 1), uploaded(3, 30, 1)},
			[]string{"sealed 40: 0-10=a1 10-20=a3 20-30=a1 30-40=a1", "active 0:"}, 0,
		},
		"one between is missing": {
			topic(active(rangeID(0, 0), whole, sealed(0, 0, 1), open(1, 10))), []rebuild.Object{uploaded(2, 20, 1)},
			[]string{"sealed 30: 0-10=a1 10-20=lost 20-30=a1", "active 0:"}, 1,
		},
		"one that follows nothing": {
			topic(active(rangeID(0, 0), whole, sealed(0, 0, 1), open(1, 10))), []rebuild.Object{uploaded(1, 20, 1)},
			[]string{"sealed 10: 0-10=a1", "active 0:"}, 1,
		},
		"one that never was anything": {
			topic(active(rangeID(0, 0), whole, sealed(0, 0, 1),
				manifest.Segment{Seq: 1, State: manifest.SegmentAbandoned, Base: 10, End: 10}, sealed(2, 10, 1))), nil,
			[]string{"sealed 20: 0-10=a1 10-20=a1", "active 0:"}, 0,
		},
		"a newer attempt of a known": {
			topic(active(rangeID(0, 0), whole, sealed(0, 0, 0))), []rebuild.Object{uploaded(0, 0, 1), uploaded(0, 0, 4)},
			[]string{"sealed 10: 0-10=a4", "active 0:"}, 0,
		},
	} {
		out := plan(t, input(c.m, c.more...))
		var got []string
		for _, r := range out.State.Ranges {
			got = append(got, text(r))
		}
		if !slices.Equal(got, c.want) || len(out.Holes) != c.holes {
			t.Errorf("%s: %q, holes %+v; want %q and %d", name, got, out.Holes, c.want, c.holes)
		}
	}
}

func TestHoleIsSealedBeforeTheRecordsThatFollowIt(t *testing.T) {
	next := uploaded(2, 20, 1)
	out := plan(t, input(topic(active(rangeID(0, 0), storage.Slice{}, sealed(0, 0, 1), open(1, 10))), next))
	if hole := out.State.Ranges[0].Segments[1]; hole.Loss == nil || hole.SealTime != next.Created {
		t.Errorf("got %+v, want a hole that was sealed at %d", hole, next.Created)
	}
}

// Lineage is preserved, and only unsealed ranges get successors.
func TestSplitAndMergedRangesAreRestored(t *testing.T) {
	inv.Covers(t, "INV-C5", "INV-C11")
	root := manifest.Range{
		ID: rangeID(0, 0), State: manifest.RangeSealed, SealedEnd: 10, NextSegment: 1,
		Segments: []manifest.Segment{sealed(0, 0, 1)},
	}
	child := func(seq uint32, slice storage.Slice) manifest.Range {
		r := active(rangeID(0, seq), slice, sealed(0, 0, 1))
		r.Parents = []manifest.Parent{{Range: root.ID, End: 10}}
		return r
	}
	low, high := child(1, halves[0]), child(2, halves[1])
	out := plan(t, input(topic(root, low, high)))
	if len(out.State.Ranges) != 5 || !slices.Equal(ended(out), []storage.RangeID{low.ID, high.ID}) {
		t.Fatalf("got %+v, want 5 ranges, with both halves ended", out)
	}
	for _, r := range out.State.Ranges {
		if (r.ID.Timeline == 77) != (r.State == manifest.RangeActive) {
			t.Errorf("range %s is %s", r.ID, r.State)
		}
	}
	low.State, high.State = manifest.RangeSealed, manifest.RangeSealed
	merged := active(rangeID(0, 3), storage.Slice{}, sealed(0, 0, 1))
	merged.Parents = []manifest.Parent{
		{Range: low.ID, Slice: low.Slice, End: 10}, {Range: high.ID, Slice: high.Slice, End: 10},
	}
	out = plan(t, input(topic(root, low, high, merged)))
	if len(out.State.Ranges) != 5 || !slices.Equal(ended(out), []storage.RangeID{merged.ID}) {
		t.Errorf("got %+v, want 5 ranges, with the merged one ended", out)
	}
	// What was restored once, and not copied, is restored again from where it lies.
	again := *out.State
	again.Cluster = storage.ClusterID{9}
	out = plan(t, Input{
		Manifest: &again, Timeline: 78, UID: storage.TopicUID{5}, Name: "new",
		Locate: func(storage.RangeID, *manifest.Segment) string { return "dir:/there" },
	})
	if len(ended(out)) != 2 {
		t.Errorf("the end set by the first restore is no longer reported: %v", ended(out))
	}
	first := out.State.Ranges[0].Segments[0].Object
	if first.Origin != (manifest.Origin{Cluster: cluster, Topic: orders}) || first.Bucket != "dir:/there" ||
		out.State.Ranges[0].ID.Topic != (storage.TopicUID{5}) {
		t.Errorf("got %+v, want the source's object in dir:/there, under the new UID", first)
	}
}

// ended are the ranges beyond whose ends something is lost.
func ended(t *Topic) (out []storage.RangeID) {
	for _, r := range t.State.Ranges {
		if r.Restored {
			out = append(out, r.ID)
		}
	}
	return out
}

func TestPlanDoesNotCountUnusedOffsets(t *testing.T) {
	jump := sealed(1, 10, 1)
	jump.End, jump.Unused = 10+1<<39, 1<<39-3
	out := plan(t, input(topic(active(rangeID(0, 0), storage.Slice{}, sealed(0, 0, 1), jump))))
	if out.Offsets != 13 {
		t.Errorf("%d offsets, want 13", out.Offsets)
	}
}

func TestDeletedStaysDeleted(t *testing.T) {
	inv.Covers(t, "INV-T14")
	m := topic(active(rangeID(0, 0), storage.Slice{}, sealed(0, 0, 1), sealed(1, 10, 1)))
	m.Ranges[0].Start = 10
	out := plan(t, input(m))
	if got := text(out.State.Ranges[0]); got != "sealed 20: 10-20=a1" || out.Offsets != 10 {
		t.Errorf("%s: retention had deleted the first segment", got)
	}
	m.State = manifest.TopicDeleting
	if _, err := Plan(input(m)); !errors.Is(err, storage.ErrInvalid) {
		t.Errorf("a deleted topic comes back: %v", err)
	}
}

// Each offset is in a segment with an object, or in a reported and recorded hole.
func TestEveryOffsetIsRestoredOrReported(t *testing.T) {
	inv.Covers(t, "INV-T14", "INV-C12")
	for seed := range uint64(2000) {
		rng := rand.New(rand.NewPCG(seed, 2))
		var segs []manifest.Segment
		var more []rebuild.Object
		known, all := 1+rng.IntN(5), 1+rng.IntN(8)
		there := map[storage.Offset]bool{}
		for i := range max(known, all) {
			base := storage.Offset(10 * i)
			has := rng.IntN(3) > 0
			there[base] = has
			switch {
			case i < known && has && rng.IntN(2) == 0:
				segs = append(segs, sealed(uint32(i), base, 1))
			case i < known:
				segs = append(segs, sealed(uint32(i), base, 0))
				fallthrough
			default:
				if has {
					more = append(more, uploaded(uint32(i), base, 1))
				}
			}
		}
		rng.Shuffle(len(more), func(i, k int) { more[i], more[k] = more[k], more[i] })
		out := plan(t, input(topic(active(rangeID(0, 0), storage.Slice{}, segs...)), more...))
		r := out.State.Ranges[0]
		reported := map[storage.Offset]bool{}
		for _, h := range out.Holes {
			for o := h.From; h.To.Holds(o); o++ {
				reported[o] = true
			}
		}
		for o := storage.Offset(0); r.SealedEnd.Holds(o); o++ {
			i := slices.IndexFunc(r.Segments, func(s manifest.Segment) bool { return s.Base <= o && s.End.Holds(o) })
			if i < 0 || (r.Segments[i].Object == nil) != reported[o] || reported[o] == there[o/10*10] {
				t.Fatalf("seed %d: offset %d of %s, reported %v, there %v",
					seed, o, text(r), reported[o], there[o/10*10])
			}
		}
		for base, has := range there {
			if has && !r.SealedEnd.Holds(base) {
				t.Fatalf("seed %d: the object from %d does not come back: %s", seed, base, text(r))
			}
		}
	}
}
