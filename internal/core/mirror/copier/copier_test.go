package copier

import (
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	v1 "github.com/malachilog/malachi/gen/go/malachi/v1"
	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/internal/testutil/testseed"
	"github.com/malachilog/malachi/storage"
)

// model has a source and its mirror. A record is a unique number, and 0 is an unused offset.
type model struct {
	log, copied []uint64
	start       int64
	removed     map[uint64]bool // by compaction
	stored      Stored
}

type process struct {
	*Machine
	spans   []Span
	records [][]uint64
}

func findLast(log []uint64, from, to int64) Mark {
	for o := to - 1; o >= from; o-- {
		if log[o] != 0 {
			return Mark{Offset: o, Digest: log[o]}
		}
	}
	return NoMark
}

func (w *model) read(t *testing.T, p *process, most int64) {
	step, high := p.Next(), int64(len(w.log))
	bounds := Bounds{w.start, high, high}
	var span Span
	switch step.Action {
	case ReadEnd:
		w.stored.End = int64(len(w.copied))
		p.SetEnd(w.stored)
	case ReadLast:
		p.SetLast(step, findLast(w.copied, 0, step.From))
	case ReadBounds:
		span = p.SetBounds(step, bounds)
	case Fetch:
		f := Fetched{Sent: 1, Bounds: bounds, End: min(step.Offset()+most, high), Found: NoMark}
		f.Last = findLast(w.log, step.From, f.End)
		if o := step.Check.Offset; o >= 0 && o < f.End {
			f.Found = findLast(w.log, o, o+1)
		}
		span = p.SetFetched(step, f)
	}
	if span.IsEmpty() {
		return
	}
	if span.From < w.start {
		t.Fatalf("span %v crosses the gap before %d", span, w.start)
	}
	if last := findLast(w.copied, w.start, min(span.From, int64(len(w.copied)))); last == step.Check {
		if last != NoMark && w.log[last.Offset] != 0 && w.log[last.Offset] != last.Digest {
			t.Fatalf("span %v follows another record at %d", span, last.Offset)
		}
	}
	p.spans, p.records = append(p.spans, span), append(p.records, slices.Clone(w.log[span.From:span.To]))
}

func (w *model) appendSpan(p *process, isLost bool) {
	if len(p.spans) == 0 {
		return
	}
	isAccepted := p.spans[0].From == int64(len(w.copied))
	if isAccepted {
		w.copied = append(w.copied, p.records[0]...)
	}
	if !isAccepted || isLost {
		p.Restart()
		p.spans, p.records = nil, nil
		return
	}
	p.Appended(p.spans[0])
	p.spans, p.records = p.spans[1:], p.records[1:]
}

func start() *process {
	p := &process{Machine: New(Config{})}
	p.SetSource(Source{IsKnown: true})
	return p
}

func TestMirrorHasTheSourcesRecordsOrStops(t *testing.T) {
	inv.Covers(t, "INV-B5")
	rng, stops := rand.New(rand.NewPCG(testseed.For(t), 0)), map[v1.MirrorReport_Stop]int{}
	for range 2000 {
		w := &model{removed: map[uint64]bool{}, stored: Stored{IsReported: true}}
		copiers, isTruncated := []*process{start(), start()}, false
		for id := uint64(1); id < 300; id++ {
			i, offset := rng.IntN(2), w.start+rng.Int64N(int64(len(w.log))-w.start+1)
			switch n := rng.IntN(400); {
			case n < 60:
				w.log = append(w.log, id*min(rng.Uint64N(4), 1)) // or an aborted record
			case n < 68 && offset < int64(len(w.log)):
				w.removed[w.log[offset]], w.log[offset] = true, 0
			case n == 68:
				w.start = offset
			case n == 69:
				w.log, isTruncated = w.log[:offset], true
				copiers[0].Suspect()
				copiers[1].Suspect()
			case n < 75:
				copiers[i] = start()
			case n < 300:
				w.read(t, copiers[i], 1+rng.Int64N(5))
			default:
				w.appendSpan(copiers[i], rng.IntN(8) == 0)
			}
			if r, ok := copiers[i].Report(); ok {
				w.stored.Report = r
			}
		}
		p := start()
		for range 200 {
			w.read(t, p, 5)
			w.appendSpan(p, false)
		}
		r, _ := p.Report()
		stops[r.Stop]++
		switch hasGap := w.start > int64(len(w.copied)); {
		case r.Stop == Running && len(w.copied) != len(w.log):
			t.Fatalf("it runs, but ends at %d of %d", len(w.copied), len(w.log))
		case r.Stop != Running && !isTruncated && !hasGap:
			t.Fatalf("it has stopped without a cause: %v", r.Stop)
		}
		for o, got := range w.copied {
			if !isTruncated && got != w.log[o] && (w.log[o] != 0 || !w.removed[got]) {
				t.Fatalf("offset %d has %d, want %d", o, got, w.log[o])
			}
		}
	}
	if len(stops) != 4 {
		t.Errorf("the runs ended only with %v", slices.Collect(maps.Keys(stops)))
	}
}

func TestLagBeyondTheTombstoneRetentionStops(t *testing.T) {
	m, bounds := New(Config{}), Bounds{0, 9, 9}
	m.SetSource(Source{IsKnown: true, IsCompacted: true, TombstoneRetention: 60 * second})
	m.SetEnd(Stored{End: 1, IsReported: true})
	m.SetLast(m.Next(), Mark{})
	for _, c := range []struct {
		accepted, sent storage.Time
		copies         bool
	}{{0, 61, false}, {100, 110, true}, {100, 160, true}, {100, 161, false}, {100, 170, false}, {200, 210, true}} {
		m.SetEnd(Stored{End: m.End(), IsReported: true, Accepted: mirror.Acceptance{LagTime: c.accepted * second}})
		if step := m.Next(); step.Action == ReadBounds {
			m.SetBounds(step, bounds)
		}
		var span Span
		if step := m.Next(); step.Action == Fetch {
			span = m.SetFetched(step, Fetched{Sent: c.sent * second, Bounds: bounds, End: m.End() + 1})
		}
		if r, _ := m.Report(); span.IsEmpty() == c.copies || (r.Stop == Running) != c.copies {
			t.Fatalf("%+v: got the span %v and the stop %v", c, span, r.Stop)
		}
		if c.copies {
			m.Appended(span)
		}
	}
}

func TestGroupsAreCopiedOnlyFromACheckedSource(t *testing.T) {
	for _, high := range []int64{4, 5} {
		m, bounds := start(), Bounds{0, high, high}
		m.SetEnd(Stored{End: 5, IsReported: true})
		m.SetLast(m.Next(), NoMark)
		if m.CanCopyGroups() {
			t.Fatal("groups are copied before the source is checked")
		}
		m.SetBounds(m.Next(), bounds)
		if step := m.Next(); step.Action == Fetch {
			m.SetFetched(step, Fetched{Bounds: bounds, End: 5, Last: NoMark})
		}
		if got := m.CanCopyGroups(); got != (high == 5) {
			t.Errorf("the source ends at %d: CanCopyGroups is %v", high, got)
		}
	}
}

func TestAnotherStopDoesNotHideALoss(t *testing.T) {
	m := start()
	m.SetEnd(Stored{End: 5, IsReported: true})
	m.SetLast(m.Next(), NoMark)
	m.SetBounds(m.Next(), Bounds{0, 3, 3})
	m.SetSource(Source{IsKnown: true, Stop: v1.MirrorReport_SOURCE_DENIED})
	if r, _ := m.Report(); r.Stop != v1.MirrorReport_SOURCE_BEHIND || r.StopOffset != 3 {
		t.Errorf("the report is %+v", r)
	}
}

func TestPromotionWaitsForEqualEndsThatStandStill(t *testing.T) {
	var p Promotion
	for _, c := range []struct {
		at                storage.Time
		end, stable, high int64
		want              Verdict
	}{
		{0, 5, 5, 5, Settling}, {5, 5, 5, 5, Ready}, {6, 5, 5, 6, Moving}, {11, 5, 5, 6, InTransaction},
		{12, 5, 6, 6, Lagging}, {13, 6, 6, 6, Ready}, {14, 6, 4, 4, Ahead},
	} {
		if got := p.Observe(c.at*second, c.at*second, c.end, Bounds{0, c.stable, c.high}); got != c.want {
			t.Errorf("%+v: got %d", c, got)
		}
	}
}

func TestLaterGapIsCrossedOnlyWithConsent(t *testing.T) {
	m := start()
	m.SetEnd(Stored{End: 5, IsReported: true})
	m.SetLast(m.Next(), NoMark)
	for _, c := range []struct {
		accepted, start int64
		want            Span
	}{{0, 8, Span{}}, {7, 8, Span{}}, {8, 8, Span{5, 8}}, {8, 9, Span{}}} {
		m.SetEnd(Stored{End: m.End(), IsReported: true, Accepted: mirror.Acceptance{Start: c.accepted}})
		m.Suspect()
		span := m.SetBounds(m.Next(), Bounds{c.start, 20, 20})
		if r, _ := m.Report(); span != c.want || (r.Stop == Running) == span.IsEmpty() {
			t.Fatalf("%+v: got the span %v and the stop %v", c, span, r.Stop)
		}
		if !span.IsEmpty() {
			m.Appended(span)
		}
	}
}

func TestPurgedRecordsAreLeftOutUnlessAGroupHasMoved(t *testing.T) {
	for _, hasMoved := range []bool{false, true} {
		m := New(Config{})
		m.SetSource(Source{IsKnown: true, IsPurged: true})
		m.SetEnd(Stored{End: 5, IsReported: true, HasMovedGroup: hasMoved})
		m.SetLast(m.Next(), NoMark)
		if span := m.SetBounds(m.Next(), Bounds{8, 9, 9}); span.IsEmpty() != hasMoved {
			t.Errorf("a group has moved: %t, and the span is %v", hasMoved, span)
		}
	}
}

func TestOnlyAFirstCopyWithoutConsumersFollowsTheSourcesStart(t *testing.T) {
	inv.Covers(t, "INV-B5")
	first := mirror.Report{IsFirstCopy: true}
	for name, c := range map[string]struct {
		stored  Stored
		high    int64
		follows bool
	}{
		"new":              {Stored{End: 1}, 9, true},
		"restarted":        {Stored{End: 1, IsReported: true, Report: first}, 9, true},
		"consumed":         {Stored{End: 1, IsReported: true, Report: first, HasMovedGroup: true}, 9, false},
		"caught up":        {Stored{End: 1, IsReported: true, Report: first}, 5, false},
		"caught up before": {Stored{End: 1, IsReported: true}, 9, false},
	} {
		m, bounds := start(), Bounds{0, c.high, c.high}
		m.SetEnd(c.stored)
		m.SetLast(m.Next(), NoMark)
		m.SetBounds(m.Next(), bounds)
		m.Appended(m.SetFetched(m.Next(), Fetched{Bounds: bounds, End: 5, Found: NoMark, Last: NoMark}))
		m.Suspect()
		if span := m.SetBounds(m.Next(), Bounds{8, 9, 9}); span.IsEmpty() == c.follows {
			t.Errorf("%s: the span is %v", name, span)
		}
	}
}

func TestClampedTimestampsAreReportedBeforeTheyAreCopied(t *testing.T) {
	m := start()
	m.SetEnd(Stored{IsReported: true})
	m.SetLast(m.Next(), NoMark)
	fetched := Fetched{Bounds: Bounds{0, 5, 5}, End: 5, HasClamped: true}
	m.SetBounds(m.Next(), fetched.Bounds)
	span := m.SetFetched(m.Next(), fetched)
	r, ok := m.Report()
	if !span.IsEmpty() || !ok || !r.HasClamped || m.Next().Action != Wait {
		t.Fatalf("got the span %v, the report %+v and the step %+v, want only the report", span, r, m.Next())
	}
	m.Reported(r)
	if span := m.SetFetched(m.Next(), fetched); span != (Span{0, 5}) {
		t.Errorf("after the report, got the span %v, want all records", span)
	}
}
