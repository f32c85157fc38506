package tiering

import (
	"reflect"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/testutil/testseed"
	"github.com/malachilog/malachi/storage"
)

const hour = storage.Time(time.Hour)

func rangeID(n uint32) storage.RangeID { return storage.RangeID{Topic: storage.TopicUID{1}, Seq: n} }

// sealed are segments of ten records and 100 bytes each, sealed an hour apart, the first at hour 1;
// then an open one.
func sealed(n int, change func(i int, s *Segment)) []Segment {
	var out []Segment
	for i := range n {
		s := Segment{
			Seq: uint32(i), Base: storage.Offset(10 * i), End: storage.End(10 * (i + 1)), Bytes: 100,
			SealTime: hour * storage.Time(i+1), Local: 3,
		}
		if change != nil {
			change(i, &s)
		}
		out = append(out, s)
	}
	return append(out, Segment{Seq: uint32(n), Base: storage.Offset(10 * n), Open: true, Bytes: 50, Local: 3})
}

func tiered(_ int, s *Segment) { s.Tiered = true }

func segment(r, seq uint32) storage.SegmentID { return storage.SegmentID{Range: rangeID(r), Seq: seq} }

func one(policy Policy, now storage.Time, segs []Segment) Input {
	policy.Resolved = true
	return Input{Now: now, ClockTrusted: true, Policy: policy, Ranges: []Range{{ID: rangeID(0), Segments: segs}}}
}

func check(t *testing.T, what string, in Input, want ...Action) {
	t.Helper()
	if got := NewPlan(in).Actions; !reflect.DeepEqual(got, want) && len(got)+len(want) > 0 {
		t.Errorf("%s:\ngot  %+v\nwant %+v", what, got, want)
	}
}

func TestPlanUploads(t *testing.T) {
	p := Policy{Tiering: true, Delay: 90 * time.Minute}
	up := func(seq uint32) Action { return Action{Kind: Upload, Segment: segment(0, seq)} }
	check(t, "two are old enough", one(p, 4*hour, sealed(4, nil)), up(0), up(1))
	check(t, "one has an object", one(p, 4*hour, sealed(4, func(i int, s *Segment) { s.Tiered = i == 0 })), up(1))
	check(t, "tiering is off", one(Policy{}, 9*hour, sealed(4, nil)))
	check(t, "an abandoned segment has nothing",
		one(p, 9*hour, sealed(1, func(_ int, s *Segment) { s.Abandoned, s.End = true, storage.EndBefore(s.Base) })))
	why := NewPlan(one(p, 4*hour, sealed(4, nil))).Reasons[segment(0, 3)]
	if why != "not uploaded before the policy's delay" {
		t.Errorf("why: %q", why)
	}
}

func TestPlanExpiry(t *testing.T) {
	inv.Covers(t, "INV-T5", "INV-O1")
	to := func(r uint32, at storage.Offset) Action { return Action{Kind: Advance, Range: rangeID(r), Start: at} }
	check(t, "off keeps all", one(Policy{}, 1000*hour, sealed(4, nil)))
	check(t, "zero keeps the open one", one(Policy{RetentionAge: Max(time.Duration(0))}, 4*hour, sealed(4, nil)),
		to(0, 40))
	check(t, "two are too old", one(Policy{RetentionAge: Max(2 * time.Hour)}, 4*hour, sealed(4, nil)), to(0, 20))
	check(t, "sealed in the future", one(Policy{RetentionAge: Max(time.Duration(0))}, 0, sealed(4, nil)))
	check(t, "300 bytes stay", one(Policy{RetentionBytes: Max(uint64(399))}, 0, sealed(4, nil)), to(0, 10))
	check(t, "400 bytes stay", one(Policy{RetentionBytes: Max(uint64(400))}, 0, sealed(4, nil)))
	deleted := func(i int, s *Segment) { s.Deleted = i < 2 }
	in := one(Policy{RetentionBytes: Max(uint64(200))}, 0, sealed(4, deleted))
	in.Ranges[0].Start = 20
	check(t, "what is deleted already does not count", in)

	two := one(Policy{RetentionBytes: Max(uint64(500))}, 0, sealed(4, nil))
	younger := sealed(3, func(_ int, s *Segment) { s.SealTime += 90 * storage.Time(time.Minute) })
	two.Ranges = append(two.Ranges, Range{ID: rangeID(1), Segments: younger})
	check(t, "the oldest seals of the topic go first", two, to(0, 20))

	skew := one(Policy{RetentionAge: Max(time.Duration(0)), RetentionBytes: Max(uint64(0))}, 1000*hour, sealed(4, nil))
	skew.ClockTrusted = false
	check(t, "a clock that is not trusted", skew)
	unknown := skew
	unknown.ClockTrusted, unknown.Policy.Resolved = true, false
	check(t, "a policy that cannot be told", unknown)
}

// Restored data is also exempt from the size limit for a day, unless newer data has to expire.
func TestRestoredSegmentsGetFullRetention(t *testing.T) {
	inv.Covers(t, "INV-T5", "INV-F2")
	to := func(r uint32, at storage.Offset) Action { return Action{Kind: Advance, Range: rangeID(r), Start: at} }
	back := func(_ int, s *Segment) { s.Restored = 100 * hour }
	age := Policy{RetentionAge: Max(2 * time.Hour)}
	check(t, "within its retention", one(age, 101*hour, sealed(4, back)))
	check(t, "beyond it", one(age, 102*hour, sealed(4, back)), to(0, 40))

	in := one(Policy{RetentionBytes: Max(uint64(200))}, 101*hour, sealed(4, back)[:4])
	check(t, "more than its size allows", in)
	in.Ranges = append(in.Ranges, Range{
		ID: rangeID(1), Segments: sealed(3, func(_ int, s *Segment) { s.SealTime += 100 * hour }),
	})
	check(t, "new data exceeds the limit", in, to(0, 40), to(1, 10))
	slices.Reverse(in.Ranges)
	check(t, "the restored range advances first", in, to(0, 40), to(1, 10))
	in.Policy.RetentionBytes.Value = 400
	check(t, "new data is within the limit", in)
	in.Now = 124 * hour
	check(t, "a day later all count", in, to(0, 30))
}

func TestPlanEvictions(t *testing.T) {
	inv.Covers(t, "INV-T2", "INV-O1")
	out := func(seq uint32) Action { return Action{Kind: Evict, Segment: segment(0, seq)} }
	age := Policy{LocalAge: Max(2 * time.Hour), ProducerExpiry: time.Hour}
	check(t, "off keeps all", one(Policy{}, 1000*hour, sealed(4, tiered)))
	check(t, "two are too old", one(age, 4*hour, sealed(4, tiered)), out(0), out(1))
	check(t, "without an object nothing goes", one(age, 1000*hour, sealed(4, nil)))
	check(t, "one is in use",
		one(age, 4*hour, sealed(4, func(i int, s *Segment) { s.Tiered, s.Pinned = true, i == 0 })), out(1))
	zero := Policy{LocalAge: Max(time.Duration(0)), ProducerExpiry: time.Hour}
	check(t, "the newest stays for the producers", one(zero, 4*hour, sealed(4, tiered)), out(0), out(1), out(2))
	check(t, "until their window has passed", one(zero, 5*hour, sealed(4, tiered)), out(0), out(1), out(2), out(3))
	check(t, "250 local bytes", one(Policy{LocalBytes: Max(uint64(250))}, 4*hour, sealed(4, tiered)), out(0), out(1))
	check(t, "what has no object stays, and counts", one(Policy{LocalBytes: Max(uint64(250))}, 4*hour,
		sealed(4, func(i int, s *Segment) { s.Tiered = i > 0 })), out(1), out(2))
	room := one(Policy{ProducerExpiry: time.Hour}, 4*hour, sealed(4, tiered))
	room.BytesToFree, room.ClockTrusted = 101, false
	check(t, "the disk needs room, whatever the clock", room, out(0), out(1))
	room.BytesToFree = 300
	check(t, "the older ones are enough", room, out(0), out(1), out(2))
	room.BytesToFree = 301
	check(t, "the newest goes last", room, out(0), out(1), out(2),
		Action{Kind: Evict, Segment: segment(0, 3), LastResort: true})
	newest := &room.Ranges[0].Segments[3]
	newest.HasLanes, newest.Replicas = true, 2
	check(t, "another replica has the lanes", room, out(0), out(1), out(2),
		Action{Kind: Evict, Segment: segment(0, 3), LastResort: true})
	newest.Replicas = 1
	check(t, "the last replica with lanes stays", room, out(0), out(1), out(2))
}

// draw is any topic.
func draw(t *rapid.T) Input {
	limit := func(name string) Limit[time.Duration] {
		return Limit[time.Duration]{
			rapid.Bool().Draw(t, name), time.Duration(rapid.IntRange(0, 12).Draw(t, name)) * time.Hour,
		}
	}
	bytes := func(name string) Limit[uint64] {
		return Limit[uint64]{rapid.Bool().Draw(t, name), uint64(rapid.IntRange(0, 1000).Draw(t, name))}
	}
	in := Input{
		Now:          hour * storage.Time(rapid.IntRange(0, 14).Draw(t, "now")),
		ClockTrusted: rapid.IntRange(0, 4).Draw(t, "clock") > 0,
		Policy: Policy{
			Resolved: rapid.IntRange(0, 4).Draw(t, "resolved") > 0, Tiering: rapid.Bool().Draw(t, "tiering"),
			RetentionAge: limit("age"), RetentionBytes: bytes("bytes"), LocalAge: limit("local age"),
			LocalBytes: bytes("local bytes"), ProducerExpiry: time.Hour,
		},
		BytesToFree: uint64(rapid.SampledFrom([]int{0, 0, 150}).Draw(t, "room")),
	}
	for r := range rapid.IntRange(1, 3).Draw(t, "ranges") {
		rng := Range{ID: rangeID(uint32(r))}
		at, when := storage.Offset(0), storage.Time(0)
		deleted := rapid.IntRange(0, 2).Draw(t, "deleted")
		for i := range rapid.IntRange(0, 5).Draw(t, "segments") {
			when += hour * storage.Time(rapid.IntRange(0, 3).Draw(t, "later"))
			s := Segment{
				Seq: uint32(i), Base: at, End: storage.EndAfter(at, 10),
				Bytes: uint64(rapid.IntRange(1, 200).Draw(t, "size")), SealTime: when,
				Restored: storage.Time(rapid.SampledFrom([]int{0, 0, 0, 7}).Draw(t, "restored")) * hour,
				Tiered:   rapid.Bool().Draw(t, "tiered"), Local: rapid.IntRange(0, 3).Draw(t, "local"),
				Pinned: rapid.IntRange(0, 5).Draw(t, "pinned") == 0,
			}
			if rapid.IntRange(0, 7).Draw(t, "abandoned") == 0 {
				s.Abandoned, s.Tiered, s.End = true, false, storage.EndBefore(at)
			}
			if i < deleted {
				s.Deleted = true
				rng.Start = s.End.Next()
			}
			if !s.Tiered && s.Local == 0 {
				s.Local = 1
			}
			at = s.End.Next()
			rng.Segments = append(rng.Segments, s)
		}
		if rapid.Bool().Draw(t, "open") {
			rng.Segments = append(rng.Segments, Segment{
				Seq: uint32(len(rng.Segments)), Base: at, Open: true, Bytes: 100, Local: 3,
			})
		}
		in.Ranges = append(in.Ranges, rng)
	}
	return in
}

// Random plans never delete open, interior or retained segments, or act on an unknown policy or
// untrusted clock. They never evict segments that are not uploaded or in use. Replanning finds
// nothing more to do.
func TestPlansAreSafe(t *testing.T) {
	inv.Covers(t, "INV-T2", "INV-T5", "INV-O2")
	kinds := map[Kind]int{}
	missing := func(k Kind) bool { return kinds[k] == 0 }
	all := []Kind{Upload, Evict, Advance}
	for round := 0; round < 1 || (round < 60 && slices.ContainsFunc(all, missing)); round++ { // some take luck
		testseed.StartRound(t, round)
		rapid.Check(t, func(rt *rapid.T) { planIsSafe(rt, kinds) })
	}
	for _, k := range all {
		if missing(k) {
			t.Errorf("no plan had an action of kind %d", k)
		}
	}
}

func planIsSafe(rt *rapid.T, kinds map[Kind]int) {
	in := draw(rt)
	plan := NewPlan(in)
	if !reflect.DeepEqual(plan, NewPlan(in)) {
		rt.Fatal("the same topic has two plans")
	}
	total, left := uint64(0), uint64(0)
	for _, r := range in.Ranges {
		for _, s := range r.Segments {
			if s.hasLiveData() {
				total += s.Bytes
			}
		}
	}
	left = total
	for _, a := range plan.Actions {
		kinds[a.Kind]++
		switch a.Kind {
		case Advance:
			if !in.Policy.Resolved || !in.ClockTrusted {
				rt.Fatal("deleted without a policy or a clock")
			}
			left -= advance(rt, &in, a)
		case Evict:
			s := &in.Ranges[a.Segment.Range.Seq].Segments[a.Segment.Seq]
			if s.Open || !s.Tiered || s.Pinned || s.Deleted {
				rt.Fatalf("evicted %+v", *s)
			}
			s.Local = a.Local
			in.BytesToFree -= min(in.BytesToFree, s.Bytes)
		case Upload:
			s := &in.Ranges[a.Segment.Range.Seq].Segments[a.Segment.Seq]
			if s.Open || s.Tiered || s.Abandoned || s.Deleted || !in.Policy.Tiering {
				rt.Fatalf("uploaded %+v", *s)
			}
			s.Tiered = true
		}
	}
	if b := in.Policy.RetentionBytes; left != total && !in.Policy.RetentionAge.On && b.On && left+200 <= b.Value {
		rt.Fatalf("%d bytes were left of %d, the limit is %d", left, total, b.Value)
	}
	for _, a := range NewPlan(in).Actions {
		if a.Kind == Advance || a.Kind == Upload {
			rt.Fatalf("actions remain after executing the plan: %+v", a)
		}
	}
}

// advance carries out a move of a start and returns how many bytes went.
func advance(t *rapid.T, in *Input, a Action) (bytes uint64) {
	r := &in.Ranges[a.Range.Seq]
	reached := false
	for i := range r.Segments {
		s := &r.Segments[i]
		if s.Open || s.End.Next() > a.Start {
			break
		}
		reached = s.End.Next() == a.Start
		if s.hasLiveData() {
			pol := in.Policy
			young := in.Now-s.retentionStart() < storage.Time(pol.RetentionAge.Value) || s.retentionStart() > in.Now
			if (!pol.RetentionAge.On || young) && !pol.RetentionBytes.On {
				t.Fatalf("a segment inside the limits was deleted: %+v", *s)
			}
			bytes += s.Bytes
		}
		s.Deleted = true
	}
	if !reached || a.Start <= r.Start {
		t.Fatalf("range %s from %d to %d: no segment ends there", r.ID, r.Start, a.Start)
	}
	r.Start = a.Start
	return bytes
}
