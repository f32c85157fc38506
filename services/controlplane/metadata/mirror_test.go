package metadata

import (
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/core/group"
	"github.com/malachilog/malachi/internal/core/mirror"
	"github.com/malachilog/malachi/internal/core/partition"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/tiering/policy/topicconfig"
)

func createMirror(bases ...int64) *CreateTopic {
	c := createPartitioned("orders", 1, len(bases))
	c.Mirror = partition.Mirror{State: partition.Copying, Cluster: "source", TopicID: "id"}
	c.Bases = bases
	return c
}

// withMirror returns a machine whose mirror starts at 5,000 and 70, and has an open segment in its
// first partition.
func withMirror(t *testing.T) *Machine {
	m := newMachine(t)
	must(t, m, &AdoptLevel{Level: 21})
	must(t, m, createMirror(5000, 70))
	must(t, m, open("orders", 1, 0, 0, 10))
	return m
}

func TestPromotionContinuesAtTheSealedEnds(t *testing.T) {
	inv.Covers(t, "INV-B5")
	m := withMirror(t)
	promote := &PromoteMirror{Name: "orders", UID: uid(1), Time: 400}
	must(t, m, promote)
	m = reload(t, m.View())
	if topic := topicOf(t, m, 1); topic.IsMirror() || !topic.Partition(0).Head().IsBeingPromoted() {
		t.Fatalf("the mirror is %+v, and its head %+v", topic.Partitions, topic.Partition(0).Head())
	}
	if r := refused(t, m, promote, OutcomeOK); !r.Already {
		t.Error("a repeated promotion is not recognized")
	}
	last := seal("orders", 1, 0, 42, 11)
	last.Unused, last.Next = 30, open("orders", 1, 1, 42, 12)
	if r := must(t, m, last); r.Next != nil || r.Segment.CountControls() != 30 {
		t.Errorf("the seal gives %+v, and opens %+v", r.Segment, r.Next)
	}
	topic := topicOf(t, reload(t, m.View()), 1)
	for number, want := range []int64{5042, 70} {
		p := topic.Partition(int32(number))
		if len(p) != 2 || p.Head().Partition.Copied || p.SealedEnd() != want || p.Head().ID.Timeline != 0 {
			t.Errorf("partition %d ends at %d with %+v, want %d", number, p.SealedEnd(), p.Head(), want)
		}
	}
	if got := topic.Partition(0)[0].Last().CountControls(); got != 30 {
		t.Errorf("the snapshot has %d unused offsets", got)
	}
}

func TestPromotionWithoutTheSourceSkipsItsOffsets(t *testing.T) {
	inv.Covers(t, "INV-B5")
	m := withMirror(t)
	must(t, m, &PromoteMirror{Name: "orders", UID: uid(1), LostTimeline: 7, Time: 400})
	must(t, m, seal("orders", 1, 0, 42, 11))
	topic := topicOf(t, reload(t, m.View()), 1)
	for number := range int32(2) {
		p := topic.Partition(number)
		if p.SealedEnd() < 5042+lostOffsetGap || p[0].Last().LossKnown() || p.Head().Partition.Copied {
			t.Errorf("partition %d ends at %d, after %+v", number, p.SealedEnd(), p[0].Last())
		}
	}
	if topic.Partitions.Floor < lostOffsetGap {
		t.Errorf("a new partition would start at %d", topic.Partitions.Floor)
	}
}

func TestLossOfUnknownSizeInterruptsAMirror(t *testing.T) {
	inv.Covers(t, "INV-B5")
	m := withMirror(t)
	lost := seal("orders", 1, 0, 0, 11)
	lost.Reason, lost.Holders, lost.DeclaredLost = SealOperator, nil, []storage.BrokerID{brokerA}
	must(t, m, lost)
	refused(t, m, &PromoteMirror{Name: "orders", UID: uid(1)}, OutcomeConflict)
	must(t, m, &PromoteMirror{Name: "orders", UID: uid(1), LostTimeline: 7})
}

func TestMirrorOnlyGainsCopiedPartitions(t *testing.T) {
	m := newMachine(t)
	must(t, m, &AdoptLevel{Level: 21})
	must(t, m, createMirror(5000))
	resize := func(partitions uint32) *ReplaceRanges {
		return &ReplaceRanges{
			TopicName: "orders", Topic: uid(1), Partitions: &partitions, Ranges: []storage.RangeID{rangeID(1, 0)},
		}
	}
	refused(t, m, resize(0), OutcomeInvalid)
	refused(t, m, &UpdateTopic{
		Name: "orders", UID: uid(1), Nonce: nonce(2), ExpectVersion: 1,
		Update: topicconfig.Update{Transactions: topicconfig.Output},
	}, OutcomeInvalid)
	must(t, m, resize(2))
	for number, want := range []int64{5000, 0} {
		p := topicOf(t, m, 1).Partition(int32(number))
		if !p.Head().Partition.Copied || p.SealedEnd() != want {
			t.Errorf("partition %d is %+v", number, p.Head().Partition)
		}
	}
}

func TestMirrorReusesOffsetsOnlyWithConsent(t *testing.T) {
	inv.Covers(t, "INV-W1")
	m := withDeletedOrders(t, 21)
	c := createMirror(10)
	refused(t, m, c, OutcomeConflict)
	c.ReuseOffsets = true
	must(t, m, c)
	if topic := topicOf(t, m, 1); topic.Partition(0).Start() != 10 || topic.Partitions.Floor != 0 {
		t.Errorf("it starts at %d, with the floor %d", topic.Partition(0).Start(), topic.Partitions.Floor)
	}
}

func TestCopiedOffsetsNeverReplaceThoseOfThisCluster(t *testing.T) {
	inv.Covers(t, "INV-B6")
	m := withMirror(t)
	store := func(name string, next int64, copies bool) Outcome {
		m = reload(t, m.View())
		change := group.Change{Kind: group.Store, Offsets: group.Offsets{{Next: next}}, Copies: copies}
		changes := []GroupChange{{TopicName: "orders", Topic: uid(1), Group: name, Change: change}}
		return must(t, m, &ChangeGroups{Changes: changes}).Groups[0].Outcome
	}
	if store("moved", 1, true) != OutcomeOK || store("moved", 2, true) != OutcomeOK {
		t.Fatal("offsets are not copied")
	}
	if store("moved", 3, false) != OutcomeOK || store("moved", 4, true) != OutcomeConflict {
		t.Error("a copy has replaced a commit")
	}
	must(t, m, &PromoteMirror{Name: "orders", UID: uid(1)})
	if store("other", 1, true) != OutcomeConflict {
		t.Error("offsets are copied after the promotion")
	}
	last := GroupChange{
		TopicName: "orders", Topic: uid(1), Group: "other", FollowsPromotion: true,
		Change: group.Change{Kind: group.Store, Offsets: group.Offsets{{Next: 1}}, Copies: true},
	}
	if r := must(t, m, &ChangeGroups{Changes: []GroupChange{last}}); r.Groups[0].Outcome != OutcomeOK {
		t.Errorf("the last copy gives %+v", r.Groups[0])
	}
}

func TestCopiedGroupsNeitherExpireNorListTheReports(t *testing.T) {
	inv.Covers(t, "INV-B6")
	m := withMirror(t)
	for _, name := range []string{mirror.ReportGroup, "g"} {
		change := group.Change{Kind: group.Store, Offsets: group.Offsets{{Next: 1}}, Copies: true}
		must(
			t,
			m,
			&ChangeGroups{Changes: []GroupChange{{TopicName: "orders", Topic: uid(1), Group: name, Change: change}}},
		)
	}
	var listed []string
	m.View().GroupsOf(uid(1), "", "", func(name string, _ *group.Group) bool {
		listed = append(listed, name)
		return true
	})
	marked, _ := m.View().PreviewExpiry(&ExpireGroups{TopicName: "orders", Topic: uid(1), Time: 900, MaxIdle: 1})
	if len(listed) != 1 || marked > 0 {
		t.Errorf("the groups are %v, and %d would expire", listed, marked)
	}
}

func TestUnusedOffsetsOutlastFolding(t *testing.T) {
	entry := func(base storage.Offset, end storage.End, bytes, unused uint64) *Segment {
		return Segment{Base: base, End: end, DataBytes: bytes}.With(Details{Unused: unused})
	}
	folded := shareControls([]*Segment{entry(0, 1<<35, 100, 1<<35-10), entry(1<<35, 1<<35+30, 300, 0)},
		entry(0, 1<<35+30, 400, 0))
	parts := shareControls(folded, entry(0, 1<<35, 100, 0), entry(1<<35, 1<<35+30, 300, 0))
	if folded[0].CountControls() != 1<<35-10 || parts[0].CountControls() != 1<<35-10 || parts[1].CountControls() != 0 {
		t.Errorf("%d unused offsets become %d and %d",
			folded[0].CountControls(), parts[0].CountControls(), parts[1].CountControls())
	}
}

// changeMirrorGroup applies a change to a group of the topic of withMirror.
func changeMirrorGroup(t *testing.T, m *Machine, name string, c group.Change) Outcome {
	t.Helper()
	changes := []GroupChange{{TopicName: "orders", Topic: uid(1), Group: name, Change: c}}
	return must(t, m, &ChangeGroups{Changes: changes}).Groups[0].Outcome
}

func TestCopierDeletesOnlyCopiedGroups(t *testing.T) {
	inv.Covers(t, "INV-B6")
	m := withMirror(t)
	for name, copies := range map[string]bool{"copied": true, "late": true, "moved": false} {
		commit := group.Change{Kind: group.Store, Offsets: group.Offsets{{Next: 1}}, Copies: copies}
		changeMirrorGroup(t, m, name, commit)
	}
	deletion := group.Change{Kind: group.Delete, Copies: true}
	if got := changeMirrorGroup(t, m, "copied", deletion); got != OutcomeOK {
		t.Errorf("the deletion of a copied group gives %v", got)
	}
	if got := changeMirrorGroup(t, m, "moved", deletion); got != OutcomeConflict {
		t.Errorf("the deletion of a group that has committed here gives %v", got)
	}
	must(t, m, &PromoteMirror{Name: "orders", UID: uid(1)})
	if got := changeMirrorGroup(t, m, "late", deletion); got != OutcomeConflict {
		t.Errorf("a deletion after the promotion gives %v", got)
	}
}

func TestClientsCannotChangeAMirrorsReports(t *testing.T) {
	inv.Covers(t, "INV-B5")
	m := withMirror(t)
	commit := group.Change{Kind: group.Store, Offsets: group.Offsets{{Next: 1}}}
	report, deletion := commit, group.Change{Kind: group.Delete, Force: true}
	report.Copies = true
	for i, c := range []struct {
		change group.Change
		want   Outcome
	}{{commit, OutcomeInvalid}, {report, OutcomeOK}, {commit, OutcomeInvalid}, {deletion, OutcomeInvalid}} {
		if got := changeMirrorGroup(t, m, mirror.ReportGroup, c.change); got != c.want {
			t.Errorf("change %d gives %v, want %v", i, got, c.want)
		}
	}
	must(t, m, &PromoteMirror{Name: "orders", UID: uid(1)})
	if got := changeMirrorGroup(t, m, mirror.ReportGroup, deletion); got != OutcomeOK {
		t.Errorf("after the promotion, the deletion gives %v", got)
	}
}

func TestRecoveryKeepsWhichGroupsHaveMoved(t *testing.T) {
	m := withMirror(t)
	offsets := group.Offsets{{Next: 1}}
	changeMirrorGroup(t, m, "copied", group.Change{Kind: group.Store, Offsets: offsets, Copies: true})
	changeMirrorGroup(t, m, "moved", group.Change{Kind: group.Store, Offsets: offsets})
	want := map[string]bool{"copied": true, "moved": false, "only-in-the-backup": true}
	b := m.View().Rebuild(21)
	for name := range want {
		if err := b.PutGroup(GroupID{uid(1), name}, &group.Change{Kind: group.Restore, Offsets: offsets}); err != nil {
			t.Fatal(err)
		}
	}
	v, err := b.Finish()
	if err != nil {
		t.Fatal(err)
	}
	for name, isCopied := range want {
		if got := v.Group(GroupID{uid(1), name}).Copied; got != isCopied {
			t.Errorf("group %s: Copied is %v", name, got)
		}
	}
}

func TestCheckpointIsStoredAndNeverPassesItsGroup(t *testing.T) {
	inv.Covers(t, "INV-B33")
	m := withMirror(t)
	must(t, m, &AdoptLevel{Level: 22})
	for i, c := range []struct {
		kind                 group.Kind
		offset, start, wants int64
	}{
		{group.Store, 50, 10, 10}, {group.Checkpoint, 30, 10, 30}, {group.Store, 60, 40, 40},
		{group.Store, 20, 10, 20}, {group.Store, 60, 10, 20}, // a reset in the source
		{group.Checkpoint, 70, 10, 60}, {group.Store, 80, 10, 60},
	} {
		changeMirrorGroup(t, m, "g", group.Change{Kind: c.kind, Offsets: group.Offsets{{Next: c.offset}}, Copies: true})
		m = reload(t, m.View())
		g := m.View().Group(GroupID{uid(1), "g"})
		if got := g.Offsets.With(g.PlanRewind([]int64{c.start}, false).To).Find(0).Next; got != c.wants {
			t.Errorf("after change %d, the group resumes at %d, want %d", i, got, c.wants)
		}
	}
}

func TestCountOfLateRecordsNeverExpires(t *testing.T) {
	inv.Covers(t, "INV-B32")
	m := withMirror(t)
	must(t, m, &AdoptLevel{Level: 22})
	must(t, m, &PromoteMirror{Name: "orders", UID: uid(1)})
	for _, name := range []string{mirror.ReportGroup, "g"} {
		must(t, m, &ChangeGroups{Changes: []GroupChange{{
			TopicName: "orders", Topic: uid(1), Group: name, FollowsPromotion: true,
			Change: group.Change{
				Kind:    group.Store,
				Offsets: group.Offsets{mirror.Late{}.ToOffset(0, storage.CurrentLevel)},
				Copies:  true,
			},
		}}})
	}
	if marked, _ := m.View().PreviewExpiry(&ExpireGroups{Topic: uid(1)}); marked != 1 {
		t.Errorf("%d groups would expire, want only g", marked)
	}
}
