package registry

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/malachilog/malachi/e2e/inv"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/avro"
	"github.com/malachilog/malachi/storage"
	"google.golang.org/protobuf/proto"
)

// record returns a schema with required fields, which reads the records of those that have them
// all.
func record(name string, fields ...string) string {
	var all []string
	for _, f := range fields {
		field, of, typed := strings.Cut(f, ":")
		if !typed {
			of = "int"
		}
		all = append(all, fmt.Sprintf(`{"name":%q,"type":%q}`, field, of))
	}
	return fmt.Sprintf(`{"type":"record","name":%q,"fields":[%s]}`, name, strings.Join(all, ","))
}

// shard applies commands at once.
type shard struct {
	*Table
	t *testing.T
}

func newShard(t *testing.T) *shard { return &shard{NewTable(), t} }

func (s *shard) try(d Draft) (Version, error) {
	d.Type = schema.Avro
	r, err := s.Prepare(&d, avro.Compile)
	if err != nil {
		return Version{}, err
	}
	next, v, err := s.Register(r)
	if err == nil {
		s.Table = next
	}
	return v, err
}

func (s *shard) register(subject, text string, references ...Reference) Version {
	s.t.Helper()
	v, err := s.try(Draft{Subject: subject, Text: text, References: references})
	s.expect(err, nil)
	return v
}

func (s *shard) refuse(d Draft, want error) {
	s.t.Helper()
	_, err := s.try(d)
	s.expect(err, want)
}

func (s *shard) remove(subject string, number int32, permanently bool, want error) {
	s.t.Helper()
	next, _, err := s.Delete(subject, number, permanently)
	s.expect(err, want)
	if err == nil {
		s.Table = next
	}
}

func (s *shard) purge(subject string) {
	s.t.Helper()
	s.remove(subject, All, false, nil)
	s.remove(subject, All, true, nil)
}

func (s *shard) configure(c Change) {
	s.t.Helper()
	next, err := s.Configure(c)
	s.expect(err, nil)
	s.Table = next
}

func (s *shard) expect(got, want error) {
	s.t.Helper()
	if !errors.Is(got, want) {
		s.t.Fatalf("got %v, want %v", got, want)
	}
}

// A change of these values would give the schemas of existing clusters other IDs.
func TestIDsAreFrozen(t *testing.T) {
	for _, c := range []struct {
		of         schema.Type
		texts      []string
		references []Reference
		want       schema.ID
	}{
		{schema.Avro, []string{`{"type":"long","n":1.0}`, "{\r\n \"n\": 1.0, \"type\": \"l\\u006fng\"\n}\n"}, nil, 938038361},
		{schema.Avro, []string{`{"type":"long","n":1.00000000000000000001}`}, nil, 295375405},
		{schema.JSON, []string{`{"type":"long","n":1.0}`}, []Reference{{"a", "b", 1, 2}}, 285519817},
		{schema.Protobuf, []string{"message A {\n}", "\nmessage A {\r\n}\r\n"}, nil, 632326722},
	} {
		for _, text := range c.texts {
			if got := computeDigest(c.of, text, c.references).preferredID(); got != c.want {
				t.Errorf("%q has the ID %d, want %d", text, got, c.want)
			}
		}
	}
}

func TestLevelsChooseTheVersionsAndTheDirection(t *testing.T) {
	drafts := map[string]string{
		"a": record("R", "a"), "b": record("R", "b"), "abc": record("R", "a", "b", "c"), "ac": record("R", "a", "c"),
		"ca": record("R", "c", "a"), "c": record("R", "c"),
	}
	for level, want := range map[Compatibility]string{
		None: "a abc ac b c ca", Backward: "a ac c ca", Backward | Transitive: "a ac", Forward: "abc ac ca",
		Forward | Transitive: "abc ac", Backward | Forward: "ac ca", Backward | Forward | Transitive: "ac",
	} {
		s := newShard(t)
		s.configure(Change{Compatibility: new(None)})
		s.register("s", record("R", "a", "b"))
		s.register("s", drafts["ac"])
		s.configure(Change{Subject: "s", Compatibility: &level})
		var accepted []string
		for name, text := range drafts {
			if _, err := s.Prepare(&Draft{Subject: "s", Type: schema.Avro, Text: text}, avro.Compile); err == nil {
				accepted = append(accepted, name)
			} else if _, ok := errors.AsType[*Incompatible](err); !ok {
				t.Fatal(err)
			}
		}
		slices.Sort(accepted)
		if strings.Join(accepted, " ") != want {
			t.Errorf("level %04b accepts %v, want %s", level, accepted, want)
		}
	}
}

func TestDeletionIsSoftFirstAndKeepsTheID(t *testing.T) {
	s := newShard(t)
	v := s.register("s", "\ufeff"+record("R", "a"))
	s.remove("other", All, false, ErrSubjectNotFound)
	s.remove("s", 2, false, ErrVersionNotFound)
	s.remove("s", 1, true, ErrNotDeleted)
	s.remove("s", 1, false, nil)
	s.remove("s", All, false, ErrDeleted)
	e, err := s.FindEntry(schema.Name{ID: v.ID})
	s.expect(err, nil)
	if again := s.register("s", record("R", "a")); again != (Version{Number: 2, ID: v.ID}) {
		t.Errorf("after a soft deletion: %+v", again)
	}
	_, err = s.FindEntry(schema.Name{GUID: e.Digest.GUID()})
	s.expect(err, nil)
	s.purge("s")
	for _, name := range []schema.Name{{ID: v.ID}, {GUID: e.Digest.GUID()}, {}} {
		_, err = s.FindEntry(name)
		s.expect(err, ErrSchemaNotFound)
	}
	s.configure(Change{Subject: "imported", Mode: new(Import)})
	s.refuse(Draft{Subject: "imported", Text: `"int"`, ID: v.ID}, ErrTaken)
	if again := s.register("s", record("R", "a")); again != v {
		t.Errorf("after a permanent deletion: %+v", again)
	}
}

func TestImportKeepsIDsAndACollisionTakesTheNext(t *testing.T) {
	s := newShard(t)
	wanted := computeDigest(schema.Avro, `"long"`, nil).preferredID()
	s.refuse(Draft{Subject: "s", Text: `"int"`, ID: wanted}, ErrMode)
	s.configure(Change{Mode: new(Import)})
	s.refuse(Draft{Subject: "s", Text: `"int"`}, ErrMode)
	s.refuse(Draft{Subject: "s", Text: `"int"`, ID: wanted, Number: 7}, nil)
	s.refuse(Draft{Subject: "s", Text: `"string"`, ID: 3, Number: 7}, ErrTaken)
	s.refuse(Draft{Subject: "s", Text: `"string"`, ID: 3, Number: 2}, nil)
	s.configure(Change{Mode: new(Mode(0))})
	if v := s.register("s", `"long"`); v != (Version{Number: 8, ID: wanted + 1}) {
		t.Errorf("got %+v after a collision at %d", v, wanted)
	}
	if v := s.register("other", `"string"`); v.ID != 3 {
		t.Errorf("an imported schema got the ID %d", v.ID)
	}
	s.configure(Change{Subject: "s", Mode: new(ReadOnly)})
	s.register("s", `"long"`) // a serializer still starts
	s.refuse(Draft{Subject: "s", Text: `"double"`}, ErrMode)
	s.remove("s", All, false, ErrMode)
}

func TestReferencedVersionOutlivesItsReferrers(t *testing.T) {
	s := newShard(t)
	id := Reference{Name: "ID", Subject: "id", Version: Latest}
	order := Draft{
		Subject: "order", Text: record("Order", "id:ID", "to:Customer"),
		References: []Reference{{Name: "Customer", Subject: "customer", Version: 1}, id},
	}
	s.refuse(order, storage.ErrInvalid)
	s.register("id", record("ID", "a", "b"))
	s.register("customer", record("Customer", "id:ID"), id)
	s.refuse(order, nil)
	s.register("id", record("ID", "a"))
	s.refuse(order, nil) // with two versions of ID
	s.remove("id", 1, false, ErrReferenced)
	s.purge("order")
	s.remove("customer", All, false, nil)
	s.remove("id", All, false, nil)
	s.remove("id", All, true, ErrReferenced)
	s.remove("customer", All, true, nil)
	s.remove("id", All, true, nil)
}

func TestOneUserCannotFillTheRegistry(t *testing.T) {
	s := newShard(t)
	add := func(owner uint64, i int) error {
		r := &Registration{Subject: fmt.Sprint(owner, "-", i), Checked: s.planCheck("").digest()}
		r.Entry = Entry{Digest: Digest{byte(owner), byte(i)}, Owner: owner, Compressed: make([]byte, 200<<10)}
		next, _, err := s.Register(r)
		if err == nil {
			s.Table = next
		}
		return err
	}
	for i := range 100 {
		_ = add(1, i)
	}
	s.expect(add(1, 100), storage.ErrTooLarge)
	s.expect(add(2, 0), nil)
	s.purge("1-0")
	s.purge("1-1")
	s.expect(add(1, 100), nil)
}

func TestSharedSchemaKeepsNothingOfItsFirstUser(t *testing.T) {
	s := newShard(t)
	s.refuse(
		Draft{Subject: "first", Owner: 1, Text: record("Part") + strings.Repeat(" ", schema.LimitBytes.Max-100)},
		nil,
	)
	s.refuse(Draft{Subject: "part", Owner: 2, Text: record("Part")}, nil)
	s.register("whole", record("R", "p:Part", "a", "b", "c"), Reference{Name: "Part", Subject: "part", Version: 1})
	s.purge("first")
	if s.owners[1] != idBytes {
		t.Errorf("the first user still holds %d bytes", s.owners[1])
	}
}

// simulation prepares registrations from stale tables, and applies them late and repeatedly.
type simulation struct {
	*shard
	rng     *rand.Rand
	past    []*Table
	pending []*Registration
	// meanings has every schema that an ID has named.
	meanings map[schema.ID]string
	added    int
}

func pick[T any](rng *rand.Rand, from ...T) T { return from[rng.IntN(len(from))] }

func (s *simulation) step() {
	subject := pick(s.rng, "a", "b", "part")
	var next *Table
	switch n := s.rng.IntN(20); {
	case n < 8:
		s.prepare(subject)
	case n < 16 && len(s.pending) > 0:
		next = s.apply(pick(s.rng, s.pending[max(len(s.pending)-4, 0):]...))
	case n < 19:
		next, _, _ = s.Delete(subject, s.rng.Int32N(4), s.rng.IntN(2) == 0)
	default:
		next, _ = s.Configure(Change{
			Subject: pick(s.rng, "", subject), Compatibility: new(Compatibility(s.rng.IntN(9))),
			Mode: new(pick(s.rng, 0, 0, 0, ReadWrite, ReadOnly, Import)),
		})
	}
	if next == nil || next == s.Table {
		return
	}
	stored, err := s.ApplyEdit(s.PlanEdit(next, 0)) // as every replica does
	s.expect(err, nil)
	if !proto.Equal(NewTable().PlanEdit(stored, 0), NewTable().PlanEdit(next, 0)) {
		s.t.Fatal("an edit gives another table than its command")
	}
	s.Table, s.past = stored, append(s.past, stored)
}

func (s *simulation) prepare(subject string) {
	fields := slices.DeleteFunc([]string{"a", "b", "c"}, func(string) bool { return s.rng.IntN(2) == 0 })
	d := Draft{Subject: subject, Owner: s.rng.Uint64N(3), Type: schema.Avro, Text: record("Part", fields...)}
	if subject != "part" {
		if s.rng.IntN(3) == 0 {
			fields, d.References = append(
				fields,
				"p:Part",
			), []Reference{
				{Name: "Part", Subject: "part", Version: Latest},
			}
		}
		d.Text = record("R", fields...)
	}
	stale := pick(s.rng, s.past[max(len(s.past)-3, 0):]...)
	if stale.FindSettings(subject).Mode == Import {
		d.ID, d.Number = 1+schema.ID(s.rng.IntN(6)), s.rng.Int32N(4)
	}
	if r, err := stale.Prepare(&d, avro.Compile); err == nil {
		s.pending = append(s.pending, r)
	}
}

// apply checks a new version against the versions that it has found, not those of its preparation.
func (s *simulation) apply(r *Registration) *Table {
	next, v, err := s.Register(r)
	if err != nil || next == s.Table || r.Entry.ID != 0 {
		return next
	}
	s.added++
	level, added := s.FindSettings(r.Subject).Compatibility, s.compile(next, v.ID)
	for _, old := range slices.Backward(s.FindSubject(r.Subject).ListLive()) {
		earlier := s.compile(next, old.ID)
		if (level&Backward != 0 && added.CheckReads(earlier, new(schema.Budget)) != nil) ||
			(level&Forward != 0 && earlier.CheckReads(added, new(schema.Budget)) != nil) {
			s.t.Fatalf("at level %04b, %+v of %s is incompatible with %+v", level, v, r.Subject, old)
		}
		if level&Transitive == 0 {
			break
		}
	}
	return next
}

func (s *simulation) readSource(t *Table, id schema.ID) *schema.Source {
	e, err := t.FindEntry(schema.Name{ID: id})
	s.expect(err, nil)
	source, err := t.ReadSource(e)
	s.expect(err, nil)
	if was, known := s.meanings[id]; known && was != fmt.Sprint(source) {
		s.t.Fatalf("the ID %d has named %s, and now %v", id, was, source)
	}
	s.meanings[id] = fmt.Sprint(source)
	return source
}

func (s *simulation) compile(t *Table, id schema.ID) schema.Schema {
	compiled, err := avro.Compile(s.readSource(t, id))
	s.expect(err, nil)
	return compiled
}

// checkTable requires that every version decodes, and that a snapshot gives the same table.
func (s *simulation) checkTable() {
	for e := range s.Entries() {
		if e.IsRetired() == s.isUsed(e.ID, true) {
			s.t.Fatalf("schema %d is retired: %t", e.ID, e.IsRetired())
		}
	}
	for subject := range s.Subjects() {
		for _, v := range subject.Versions {
			s.readSource(s.Table, v.ID)
		}
	}
	c, err := NewTable().ApplyEdit(NewTable().PlanEdit(s.Table, 0))
	if err != nil {
		s.t.Fatal(err)
	}
	if c.bytes != s.bytes || !maps.Equal(c.owners, s.owners) || c.uses.Len() != s.uses.Len() ||
		c.links.Len() != s.links.Len() {
		s.t.Fatalf("a snapshot has %d bytes, %d uses and %d links", c.bytes, c.uses.Len(), c.links.Len())
	}
}

func TestSimulation(t *testing.T) {
	inv.Covers(t, "INV-Y1", "INV-Y3")
	added := 0
	for seed := range uint64(20) {
		t.Run(fmt.Sprint("seed=", seed), func(t *testing.T) {
			s := simulation{shard: newShard(t), rng: rand.New(rand.NewPCG(seed, 0)), meanings: map[schema.ID]string{}}
			s.past = []*Table{s.Table}
			for i := range 300 {
				s.step()
				if i%5 == 0 {
					s.checkTable()
				}
			}
			added += s.added
		})
	}
	if added < 100 {
		t.Errorf("only %d versions were checked", added)
	}
}

// Sorting the members for the digest copies the text once for each level.
func TestDeepDraftIsRefusedBeforeItIsNormalized(t *testing.T) {
	const depth = 9000
	text := strings.Repeat(`{"b":`, depth) + "0" + strings.Repeat(`,"a":0}`, depth)
	if _, err := NewTable().Resolve(&Draft{Type: schema.JSON, Text: text}); !errors.Is(err, storage.ErrTooLarge) {
		t.Errorf("got %v", err)
	}
}
