package metadata

import (
	"reflect"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/page"
)

func ordersRange(m *Machine) *Range {
	t, _ := m.View().Topic("orders")
	return t.ranges[0]
}

// evictedLog returns a machine with five segments, of which the first four are held only by their
// objects, and the commands that led there.
func evictedLog(t *testing.T) (m *Machine, log []Command) {
	t.Helper()
	m = New(storage.CurrentLevel)
	do := func(c Command) { must(t, m, c); log = append(log, c) }
	do(initCommand(everything))
	do(create("orders", 1))
	for i := range uint32(5) {
		do(open("orders", 1, i, storage.Offset(10*i), byte(10+2*i)))
		sealed := seal("orders", 1, i, storage.End(10*(i+1)), byte(11+2*i))
		sealed.Time = storage.Time(1000 * (i + 1))
		do(sealed)
		if i == 4 {
			break
		}
		do(raise(i, 0))
		do(mark(segmentOf(m, i), 1))
		do(&DropLocal{TopicName: "orders", Topic: uid(1), Segment: sealed.Segment})
		for _, b := range segmentOf(m, i).Replicas {
			do(&UpdateReplicas{
				TopicName: "orders", Topic: uid(1), Segment: sealed.Segment, Change: ReplicaDrop, Broker: b,
				ExpectVersion: uint64(segmentOf(m, i).ReplicaVersion),
			})
		}
	}
	return m, log
}

func foldOf(t *testing.T, entries ...*Segment) (*Fold, *page.Page) {
	t.Helper()
	p := &page.Page{Range: rangeID(1, 0)}
	for _, seg := range entries {
		p.Entries = append(p.Entries, seg.PageEntry())
	}
	_, ref, err := p.Encode()
	if err != nil {
		t.Fatal(err)
	}
	return &Fold{
		TopicName: "orders", Topic: uid(1), Range: p.Range, Expect: HashEntries(entries...),
		Entry: NewFolded(p.Range, ref, 0, &Location{Bucket: "dir:/b"}, p.Entries),
	}, p
}

func unfoldOf(folded *Segment, entries ...*Segment) *Unfold {
	return &Unfold{
		TopicName: "orders", Topic: uid(1), Range: folded.ID.Range, Seq: folded.ID.Seq, Expect: HashEntries(folded),
		Entries: entries,
	}
}

func contentOf(t *testing.T, folded *Segment, p *page.Page) Page {
	t.Helper()
	content, ok := folded.WithPage(p)
	if !ok {
		t.Fatalf("the page does not hold %+v", folded)
	}
	return content
}

func TestGoldenFoldLog(t *testing.T) {
	inv.Covers(t, "INV-M1")
	m, log := evictedLog(t)
	fold, p := foldOf(t, ordersRange(m).Sealed[:4]...)
	content := contentOf(t, fold.Entry, p)
	unfold := unfoldOf(fold.Entry, content.Slice(0, 2), content.At(2), content.Slice(3, 4))
	golden(t, "testdata/level5-fold.golden", append(log, fold, fold, raise(1, 1), unfold, unfold,
		&AdvanceStart{TopicName: "orders", Topic: uid(1), Range: rangeID(1, 0), Start: 20, Time: 9000}))
}

// Times are corrected in between, in both directions.
func TestUnfoldRestoresTheEntries(t *testing.T) {
	m, _ := evictedLog(t)
	twin, _ := evictedLog(t)
	fold, p := foldOf(t, ordersRange(m).Sealed[:4]...)
	must(t, m, fold)
	for _, c := range []CorrectTimes{{Until: 6000, By: 500}, {Beyond: 3000, Now: 3000}, {Until: 7000, By: 70}} {
		for _, each := range []*Machine{m, twin} {
			topic, _ := each.View().Topic("orders")
			c.TopicName, c.Topic, c.ExpectVersion = "orders", uid(1), topic.MetaVersion
			must(t, each, &c)
		}
	}
	folded := ordersRange(m).Sealed[0]
	must(t, m, unfoldOf(folded, contentOf(t, folded, p).Segments()...))
	for i, want := range ordersRange(twin).Sealed[:4] {
		got, want := *ordersRange(m).Sealed[i], *want.With(Details{})
		if !reflect.DeepEqual(got, want) {
			t.Errorf("got %+v\nwant %+v", got, want)
		}
	}
}

// A footer repair replaces an object between the write of the page and the command.
func TestFoldRefusesChangedEntries(t *testing.T) {
	m, _ := evictedLog(t)
	withReplica, _ := foldOf(t, ordersRange(m).Sealed[:4]...)
	withReplica.Entry.Folded().Last, withReplica.Entry.Folded().Page.Last, withReplica.Entry.End = 4, 4, 50
	withReplica.Expect = HashEntries(ordersRange(m).Sealed...)
	refused(t, m, withReplica, OutcomeConflict)

	fold, _ := foldOf(t, ordersRange(m).Sealed[:4]...)
	renew := raise(1, 1)
	renew.Renew = true
	must(t, m, renew)
	refused(t, m, fold, OutcomeConflict)
	must(t, m, mark(segmentOf(m, 1), 2))
	refused(t, m, fold, OutcomeConflict)

	fold, _ = foldOf(t, ordersRange(m).Sealed[:4]...)
	fold.Entry.Folded().Bucket = "dir:/other"
	refused(t, m, fold, OutcomeConflict)
}

func TestUnfoldMustCoverTheOffsets(t *testing.T) {
	m, _ := evictedLog(t)
	fold, p := foldOf(t, ordersRange(m).Sealed[:4]...)
	must(t, m, fold)
	c := contentOf(t, fold.Entry, p)
	for _, entries := range [][]*Segment{
		nil, {c.Slice(0, 3)}, {c.Slice(1, 4)}, {c.At(0), c.Slice(2, 4)}, {c.Slice(0, 2), c.Slice(1, 4)},
	} {
		refused(t, m, unfoldOf(fold.Entry, entries...), OutcomeInvalid)
	}
	must(t, m, &AdvanceStart{TopicName: "orders", Topic: uid(1), Range: rangeID(1, 0), Start: 40, Time: 9000})
	refused(t, m, unfoldOf(fold.Entry, c.Segments()...), OutcomeConflict)
}

func TestFoldedSegmentsAndPagesAreNotObsolete(t *testing.T) {
	inv.Covers(t, "INV-T19")
	m, _ := evictedLog(t)
	fold, p := foldOf(t, ordersRange(m).Sealed[:4]...)
	must(t, m, fold)
	check := func(wantSegments, wantPages uint32) {
		t.Helper()
		for seq := range uint32(6) {
			id := storage.SegmentID{Range: rangeID(1, 0), Seq: seq}
			if why, _ := m.View().ObsoleteReason(Name{Segment: id, Attempt: 1}); why != "" != (seq < wantSegments) {
				t.Errorf("object of segment %d: %q", seq, why)
			}
			if why, _ := m.View().ObsoleteReason(Name{Segment: id, OfPage: true}); why != "" != (seq < wantPages) {
				t.Errorf("page that ends with segment %d: %q", seq, why)
			}
		}
	}
	check(0, 0)
	c := contentOf(t, fold.Entry, p)
	must(t, m, unfoldOf(fold.Entry, c.Slice(0, 2), c.Slice(2, 4)))
	must(t, m, &AdvanceStart{TopicName: "orders", Topic: uid(1), Range: rangeID(1, 0), Start: 20, Time: 9000})
	check(2, 0)
	must(t, m, &ForgetSegments{TopicName: "orders", Topic: uid(1), Range: rangeID(1, 0), BeforeSeq: 2})
	check(2, 2)
}

// A coordinator that was paused can propose a seal very late. "Not found" would tell the producer
// that waits for it that the topic does not exist.
func TestLateSealOfFoldedOrRemovedSegmentConflicts(t *testing.T) {
	m, _ := evictedLog(t)
	fold, _ := foldOf(t, ordersRange(m).Sealed[:4]...)
	must(t, m, fold)
	late := seal("orders", 1, 1, 20, 99)
	refused(t, m, late, OutcomeConflict)
	must(t, m, &AdvanceStart{TopicName: "orders", Topic: uid(1), Range: fold.Range, Start: 40, Time: 9000})
	must(t, m, &ForgetSegments{TopicName: "orders", Topic: uid(1), Range: fold.Range, BeforeSeq: 4})
	refused(t, m, late, OutcomeConflict)
}
