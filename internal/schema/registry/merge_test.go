package registry

import (
	"errors"
	"reflect"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/malachilog/malachi/e2e/inv"
	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// stamp returns the table with a version.
func (s *shard) stamp(at storage.Time) *Table {
	t, err := s.ApplyEdit(s.PlanEdit(s.Table, at))
	s.expect(err, nil)
	return t
}

func (s *shard) importAs(subject string, id schema.ID, text string, references ...Reference) {
	s.configure(Change{Subject: subject, Mode: new(Import)})
	_, err := s.try(Draft{Subject: subject, ID: id, Text: text, References: references})
	s.expect(err, nil)
}

func TestEditIsRefusedIfItIsStaleOrChangesAnID(t *testing.T) {
	inv.Covers(t, "INV-Y1", "INV-Y3")
	a, b := newShard(t), newShard(t)
	a.importAs("a", 7, record("A"))
	b.importAs("b", 7, record("B"))
	stored, err := NewTable().ApplyEdit(NewTable().PlanEdit(a.Table, 5))
	a.expect(err, nil)
	other := NewTable().PlanEdit(b.Table, 6)
	if _, err := stored.ApplyEdit(&intrav1.SchemaEdit{Version: 6}); !errors.Is(err, ErrOvertaken) {
		t.Errorf("a stale edit gives %v", err)
	}
	other.ExpectVersion = 5
	for _, edit := range []*intrav1.SchemaEdit{
		other,
		{ExpectVersion: 5, Version: 5},
		{ExpectVersion: 5, Version: 6, Subjects: []*intrav1.SchemaSubject{{Versions: []*intrav1.SchemaVersion{{Id: 8}}}}},
	} {
		if _, err := stored.ApplyEdit(edit); !errors.Is(err, storage.ErrInvalid) {
			t.Errorf("%v gives %v", edit, err)
		}
	}
}

func TestMergeAddsOnlyWhatIsAbsent(t *testing.T) {
	inv.Covers(t, "INV-Y1")
	source, target := newShard(t), newShard(t)
	source.importAs("base", 1, record("Base", "a"))
	source.importAs("referrer", 2, record("Referrer", "b:Base"), Reference{Name: "Base", Subject: "base", Version: 1})
	source.importAs("purged", 3, record("Purged"))
	source.importAs("shared", 4, record("Shared", "old"))
	source.importAs("new", 5, record("New"))
	source.configure(Change{Mode: new(ReadOnly)})
	target.importAs("other", 1, record("Other"))
	target.importAs("purged", 3, record("Purged"))
	target.purge("purged")
	target.importAs("shared", 6, record("Shared", "own"))

	next, merged, err := target.Merge(source.Table)
	want := Merged{
		Subjects:  1,
		Schemas:   2,
		Conflicts: []schema.ID{1, 2},
		Retired:   []schema.ID{3},
		Kept:      []string{"shared"},
	}
	if err != nil || !reflect.DeepEqual(merged, want) {
		t.Fatalf("merged %+v, want %+v: %v", merged, want, err)
	}
	if got := next.FindSubject(
		"shared",
	).Versions; !reflect.DeepEqual(
		got,
		[]Version{{1, 6, false, 0}, {2, 4, true, 0}},
	) {
		t.Errorf("the shared subject has %v", got)
	}
	if mode := next.FindSettings("").Mode; mode != ReadWrite {
		t.Errorf("the registry has the mode %d", mode)
	}
	stored, err := target.ApplyEdit(target.PlanEdit(next, 0))
	target.expect(err, nil)
	if again, _, err := stored.Merge(source.Table); again != stored || err != nil {
		t.Errorf("a second merge changes the table: %v", err)
	}
}

func TestCombineTakesTheNewestStateAndLostSchemas(t *testing.T) {
	s := newShard(t)
	s.register("kept", record("Shared"))
	s.register("purged", record("Shared"))
	old := s.stamp(1)
	lost := shard{old, t}
	id := lost.register("lost", record("Lost")).ID
	s.purge("purged")
	newest := s.stamp(3)
	if got, _ := Combine(old, newest); !proto.Equal(got.ToProto(), newest.ToProto()) {
		t.Error("an older state has changed the newest")
	}
	got, _ := Combine(old, newest, lost.stamp(2))
	if _, err := got.FindEntry(schema.Name{ID: id}); err != nil || got.Version() != 3 {
		t.Errorf("version %d: %v", got.Version(), err)
	}
	newest.bytes = MaxBytes
	if got, m := Combine(newest, lost.stamp(2)); got != newest || m.Unmerged != 1 {
		t.Errorf("without room, the result is %+v", m)
	}
}

// A larger one could be written to a snapshot of the metadata, but not read from it.
func TestEntryFitsIntoAFrame(t *testing.T) {
	s := newShard(t)
	s.register("base", record("Base"))
	repeated := slices.Repeat([]Reference{{Name: strings.Repeat("n", 200<<10), Subject: "base", Version: 1}}, 9)
	s.refuse(Draft{Subject: "large", Text: `"int"`, References: repeated}, storage.ErrTooLarge)
	for _, edit := range []*intrav1.SchemaEdit{
		{Version: 1, Entries: []*intrav1.SchemaEntry{{Id: 1, Compressed: make([]byte, 1<<20)}}},
		{Version: 1, Subjects: []*intrav1.SchemaSubject{{Name: strings.Repeat("n", 1<<20)}}},
	} {
		_, err := NewTable().ApplyEdit(edit)
		s.expect(err, storage.ErrInvalid)
	}
}

// Clients fetch a reference by its subject and version.
func TestMergedReferenceFollowsItsRenumberedVersion(t *testing.T) {
	source, target := newShard(t), newShard(t)
	base := source.register("base", record("Base", "a"))
	id := source.register("top", record("Top", "b:Base"), Reference{Name: "Base", Subject: "base", Version: 1}).ID
	target.register("base", record("Base", "other"))
	next, _, err := target.Merge(source.Table)
	target.expect(err, nil)
	target.Table, err = target.ApplyEdit(target.PlanEdit(next, 0))
	target.expect(err, nil)

	r := target.getEntry(id).References[0]
	if v, err := target.FindReferable(r.Subject, r.Version); err != nil || v.ID != base.ID {
		t.Errorf("the reference %+v leads to %+v: %v", r, v, err)
	}
	target.register("second", record("Second", "b:Base"), Reference{Name: "Base", Subject: "base", Version: r.Version})
	target.remove("base", 2, true, ErrReferenced)
	if again, _, err := target.Merge(source.Table); again != target.Table || err != nil {
		t.Errorf("a second merge changes the table: %v", err)
	}
}
