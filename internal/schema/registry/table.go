package registry

import (
	"bytes"
	"cmp"
	"fmt"
	"iter"
	"maps"
	"math"
	"slices"

	"github.com/google/btree"

	"github.com/malachilog/malachi/internal/core/fairshare"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

const (
	// MaxBytes limits all schemas and subjects, because every broker holds them.
	MaxBytes = 16 << 20
	// userQuota limits the bytes of one user's schemas and subjects.
	userQuota = fairshare.ThreeQuarters
	// An ID counts forever, and a version until its permanent deletion.
	idBytes, versionBytes = 96, 48
)

var errNoRoom = fmt.Errorf("the schemas have reached the user's share of %d MiB: delete unused ones permanently, "+
	"which frees all but %d bytes of each: %w", MaxBytes>>20, idBytes, storage.ErrTooLarge)

// Use is a version with its subject.
type Use struct {
	Subject string
	Version
}

// link says that the schema from refers to a version.
type link struct {
	subject string
	number  int32
	from    schema.ID
}

// Table holds the registry. It is immutable: a command returns a new one, or an error.
type Table struct {
	version  uint64
	settings Settings
	entries  *btree.BTreeG[*Entry]
	subjects *btree.BTreeG[*Subject]

	// The rest is derived.
	byDigest       *btree.BTreeG[*Entry]
	byImportedGUID *btree.BTreeG[*Entry]
	uses           *btree.BTreeG[Use]
	links          *btree.BTreeG[link]
	bytes          int
	owners         map[uint64]int // their bytes
}

// NewTable returns an empty table.
func NewTable() *Table {
	const degree = 16
	return &Table{
		owners:   map[uint64]int{},
		entries:  btree.NewG(degree, func(a, b *Entry) bool { return a.ID < b.ID }),
		subjects: btree.NewG(degree, func(a, b *Subject) bool { return a.Name < b.Name }),
		byDigest: btree.NewG(degree, func(a, b *Entry) bool {
			return cmp.Or(bytes.Compare(a.Digest[:], b.Digest[:]), cmp.Compare(a.ID, b.ID)) < 0
		}),
		byImportedGUID: btree.NewG(degree, lessByImportedGUID),
		uses: btree.NewG(degree, func(a, b Use) bool {
			return cmp.Or(
				cmp.Compare(a.ID, b.ID),
				cmp.Compare(a.Subject, b.Subject),
				cmp.Compare(a.Number, b.Number),
			) < 0
		}),
		links: btree.NewG(degree, func(a, b link) bool {
			return cmp.Or(
				cmp.Compare(a.subject, b.subject),
				cmp.Compare(a.number, b.number),
				cmp.Compare(a.from, b.from),
			) < 0
		}),
	}
}

func (t *Table) clone() *Table {
	c := *t
	c.entries, c.subjects, c.byDigest = cloneTree(*t.entries), cloneTree(*t.subjects), cloneTree(*t.byDigest)
	c.uses, c.links, c.owners = cloneTree(*t.uses), cloneTree(*t.links), maps.Clone(t.owners)
	c.byImportedGUID = cloneTree(*t.byImportedGUID)
	return &c
}

// cloneTree takes a copy, because Clone writes to its receiver, which other goroutines share.
func cloneTree[T any](tree btree.BTreeG[T]) *btree.BTreeG[T] { return tree.Clone() }

// putEntry edits an unpublished table.
func (t *Table) putEntry(e *Entry) {
	if old, replaced := t.entries.ReplaceOrInsert(e); replaced {
		t.account(old.Owner, -idBytes, -idBytes-old.countBytes())
		for _, r := range old.References {
			t.links.Delete(link{r.Subject, r.Version, e.ID})
		}
	}
	t.byDigest.ReplaceOrInsert(e)
	if e.ImportedGUID != (schema.GUID{}) {
		t.byImportedGUID.ReplaceOrInsert(e)
	}
	t.account(e.Owner, idBytes, idBytes+e.countBytes())
	for _, r := range e.References {
		t.links.ReplaceOrInsert(link{r.Subject, r.Version, e.ID})
	}
}

// putSubject edits an unpublished table, and retires the schemas that have lost their last use.
func (t *Table) putSubject(s *Subject) {
	old := t.FindSubject(s.Name)
	t.subjects.ReplaceOrInsert(s)
	if s.isEmpty() {
		t.subjects.Delete(s)
	}
	t.account(old.Owner, -old.countBytes(), -old.countBytes())
	t.account(s.Owner, s.countBytes(), s.countBytes())
	same := 0 // usually all, so that the cost of a new version does not grow with the history
	for same < min(len(old.Versions), len(s.Versions)) && old.Versions[same] == s.Versions[same] {
		same++
	}
	for _, v := range old.Versions[same:] {
		t.uses.Delete(Use{s.Name, v})
		t.account(v.Owner, -versionBytes-t.getEntry(v.ID).countBytes(), -versionBytes)
	}
	for _, v := range s.Versions[same:] {
		t.uses.ReplaceOrInsert(Use{s.Name, v})
		t.account(v.Owner, versionBytes+t.getEntry(v.ID).countBytes(), versionBytes)
	}
	for _, v := range old.Versions[same:] {
		if e := t.getEntry(v.ID); !t.isUsed(v.ID, true) {
			t.putEntry(&Entry{ID: e.ID, Digest: e.Digest, ImportedGUID: e.ImportedGUID, Owner: e.Owner})
		}
	}
}

// account changes a user's share, and the total. They differ because versions share their schemas.
func (t *Table) account(owner uint64, share, total int) {
	t.bytes += total
	if t.owners[owner] += share; t.owners[owner] == 0 {
		delete(t.owners, owner)
	}
}

// getEntry returns nil if an ID has never been used.
func (t *Table) getEntry(id schema.ID) *Entry {
	e, _ := t.entries.Get(&Entry{ID: id})
	return e
}

// checkRoom refuses the growth from t to next, if it leaves too little for other users.
func (t *Table) checkRoom(next *Table, owner uint64) (*Table, error) {
	free := MaxBytes - next.bytes
	if next.bytes > t.bytes && (free < 0 || (owner != 0 && !userQuota.Allows(next.owners[owner], free))) {
		return nil, errNoRoom
	}
	return next, nil
}

// FindSettings returns the settings that apply to a subject, or to the registry for "".
func (t *Table) FindSettings(subject string) Settings {
	return t.FindSubject(subject).or(t.settings).or(Settings{Backward, ReadWrite})
}

// CountBytes returns how much of MaxBytes is used.
func (t *Table) CountBytes() int { return t.bytes }

// Defaults returns the settings that were chosen for the whole registry.
func (t *Table) Defaults() Settings { return t.settings }

// FindSubject returns one without versions and settings if it does not exist.
func (t *Table) FindSubject(name string) *Subject {
	absent := &Subject{Name: name}
	s, _ := t.subjects.Get(absent)
	return cmp.Or(s, absent)
}

// FindEntry returns a schema. Errors: ErrSchemaNotFound.
func (t *Table) FindEntry(name schema.Name) (*Entry, error) {
	e := t.getEntry(name.ID)
	if name.ID == 0 {
		e = t.findByGUID(name.GUID)
	}
	if e == nil || e.IsRetired() {
		return nil, ErrSchemaNotFound
	}
	return e, nil
}

// Entries yields all schemas by ID, retired ones included.
func (t *Table) Entries() iter.Seq[*Entry] {
	return func(yield func(*Entry) bool) { t.entries.Ascend(yield) }
}

// Subjects yields all subjects by name.
func (t *Table) Subjects() iter.Seq[*Subject] {
	return func(yield func(*Subject) bool) { t.subjects.Ascend(yield) }
}

// Uses yields the versions that have a schema, deleted ones included.
func (t *Table) Uses(id schema.ID) iter.Seq[Use] {
	return func(yield func(Use) bool) {
		t.uses.AscendGreaterOrEqual(Use{Version: Version{ID: id}}, func(u Use) bool { return u.ID == id && yield(u) })
	}
}

func (t *Table) isUsed(id schema.ID, withDeleted bool) bool {
	for u := range t.Uses(id) {
		if withDeleted || !u.Deleted {
			return true
		}
	}
	return false
}

// Referrers yields the IDs of the schemas that refer to a version.
func (t *Table) Referrers(subject string, number int32) iter.Seq[schema.ID] {
	return func(yield func(schema.ID) bool) {
		t.links.AscendGreaterOrEqual(link{subject, number, 0}, func(l link) bool {
			return l.subject == subject && l.number == number && yield(l.from)
		})
	}
}

// FindReferable returns a version that is not deleted, or to which a schema refers that is not. A
// merge can add such a schema together with a soft-deleted version. Errors: those of Subject.Find.
func (t *Table) FindReferable(subject string, number int32) (Version, error) {
	for id := range t.Referrers(subject, number) {
		if t.isUsed(id, false) {
			return t.FindSubject(subject).Find(number, true)
		}
	}
	return t.FindSubject(subject).Find(number, false)
}

// Registration is the command that adds a version. Prepare makes it.
type Registration struct {
	Subject string
	// Entry has an ID only in an import, where Number can name the version too.
	Entry  Entry
	Number int32
	// Checked identifies what its compatibility was checked against.
	Checked Digest
}

// Register returns the table with a version. It returns t if the subject has the schema already.
// Errors: ErrOvertaken, ErrMode, ErrTaken, storage.ErrTooLarge.
func (t *Table) Register(r *Registration) (*Table, Version, error) {
	if err := t.checkGUID(&r.Entry); err != nil {
		return nil, Version{}, err
	}
	if t.FindSettings(r.Subject).Mode == Import { // an earlier import may have left it out
		t = t.withGUIDOf(&r.Entry)
	}
	if v, found := t.FindRegistered(r); found {
		return t, v, nil
	}
	if err := t.checkCurrent(r); err != nil {
		return nil, Version{}, err
	}
	e, s, c := r.Entry, *t.FindSubject(r.Subject), t.clone()
	e.ID = cmp.Or(e.ID, t.chooseID(e.Digest))
	switch stored := t.getEntry(e.ID); {
	case stored != nil && stored.Digest != e.Digest:
		return nil, Version{}, fmt.Errorf("the ID %d: %w", e.ID, ErrTaken)
	case stored == nil:
		c.putEntry(&e)
	case stored.IsRetired():
		e.ImportedGUID = cmp.Or(stored.ImportedGUID, e.ImportedGUID)
		c.putEntry(&e)
	}
	v, err := s.addVersion(Version{Number: r.Number, ID: e.ID, Owner: e.Owner})
	if err != nil {
		return nil, v, err
	}
	s.Owner = cmp.Or(s.Owner, e.Owner)
	c.putSubject(&s)
	c, err = t.checkRoom(c, e.Owner)
	return c, v, err
}

// FindRegistered returns the version that makes a registration unnecessary.
func (t *Table) FindRegistered(r *Registration) (Version, bool) {
	for _, v := range slices.Backward(t.FindSubject(r.Subject).Versions) {
		if !v.Deleted && t.getEntry(v.ID).Digest == r.Entry.Digest &&
			v.ID == cmp.Or(r.Entry.ID, v.ID) && v.Number == cmp.Or(r.Number, v.Number) {
			return v, true
		}
	}
	return Version{}, false
}

// checkCurrent returns nil if what Prepare has found still holds (INV-Y3).
func (t *Table) checkCurrent(r *Registration) error {
	switch mode := t.FindSettings(r.Subject).Mode; {
	case mode == ReadOnly:
		return fmt.Errorf("subject %s is read-only: %w", r.Subject, ErrMode)
	case mode == Import && r.Entry.ID == 0:
		return fmt.Errorf("subject %s is in the mode IMPORT, which needs an ID: %w", r.Subject, ErrMode)
	case mode != Import && (r.Entry.ID != 0 || r.Number != 0):
		return fmt.Errorf("an ID or a version can be chosen only in the mode IMPORT: %w", ErrMode)
	case mode != Import && r.Checked != t.planCheck(r.Subject).digest():
		return ErrOvertaken
	}
	for _, ref := range r.Entry.References {
		if v, err := t.FindReferable(ref.Subject, ref.Version); err != nil || v.ID != ref.ID {
			return ErrOvertaken
		}
	}
	return nil
}

// chooseID returns the ID that a content has had, or else the first free one from its preferred.
func (t *Table) chooseID(d Digest) (id schema.ID) {
	t.byDigest.AscendGreaterOrEqual(&Entry{Digest: d}, func(e *Entry) bool {
		if e.Digest == d {
			id = e.ID
		}
		return false
	})
	for next := d.preferredID(); id == 0; next = max((next+1)%endID, firstID) {
		if !t.entries.Has(&Entry{ID: next}) {
			id = next
		}
	}
	return id
}

func compareNumbers(a, b Version) int { return cmp.Compare(a.Number, b.Number) }

// addVersion chooses the next number if it gets 0. An import can undo a soft deletion.
func (s *Subject) addVersion(v Version) (Version, error) {
	if v.Number == 0 {
		last, _ := s.Find(Latest, true)
		if last.Number == math.MaxInt32 {
			return Version{}, fmt.Errorf("subject %s has the highest version: %w", s.Name, storage.ErrTooLarge)
		}
		v.Number = last.Number + 1
	}
	s.Versions = slices.Clone(s.Versions)
	i, taken := slices.BinarySearchFunc(s.Versions, v, compareNumbers)
	switch {
	case taken && s.Versions[i].ID != v.ID:
		return v, fmt.Errorf("version %d of subject %s: %w", v.Number, s.Name, ErrTaken)
	case taken:
		s.Versions[i] = v
	case len(s.Versions) >= LimitVersions.Max: // a merge can exceed it
		return v, LimitVersions.Exceeded(0)
	default:
		s.Versions = slices.Insert(s.Versions, i, v)
	}
	return v, nil
}

// Delete deletes one version, or All and the subject's settings. It returns the numbers. A version
// must be named by its number, so that a repeated command does not delete another. Errors:
// ErrSubjectNotFound, ErrVersionNotFound, ErrDeleted, ErrNotDeleted, ErrReferenced, ErrMode.
func (t *Table) Delete(subject string, number int32, permanently bool) (_ *Table, numbers []int32, _ error) {
	old := t.FindSubject(subject)
	if t.FindSettings(subject).Mode == ReadOnly {
		return nil, nil, fmt.Errorf("subject %s is read-only: %w", subject, ErrMode)
	}
	s, failure := Subject{Name: subject, Owner: old.Owner}, ErrVersionNotFound
	if number != All {
		s.Settings = old.Settings
	}
	var deleted []Version
	for _, v := range old.Versions {
		switch {
		case number != All && number != v.Number:
		case permanently && !v.Deleted:
			return nil, nil, ErrNotDeleted
		case !permanently && v.Deleted:
			failure = ErrDeleted
		default:
			v.Deleted, deleted, numbers = true, append(deleted, v), append(numbers, v.Number)
			if permanently {
				continue
			}
		}
		s.Versions = append(s.Versions, v)
	}
	if len(old.Versions) == 0 {
		failure = ErrSubjectNotFound
	}
	if len(deleted) == 0 {
		return nil, nil, failure
	}
	c := t.clone()
	c.putSubject(&s)
	for _, v := range deleted {
		for id := range c.Referrers(subject, v.Number) {
			if c.isUsed(id, permanently) { // a soft-deleted schema still has to decode
				return nil, nil, fmt.Errorf(
					"version %d of subject %s, for schema %d: %w",
					v.Number,
					subject,
					id,
					ErrReferenced,
				)
			}
		}
	}
	return c, numbers, nil
}

// Change is the command that changes the settings of a subject, or of the registry for "". A nil
// field stays as it is.
type Change struct {
	Subject       string
	Owner         uint64
	Compatibility *Compatibility
	Mode          *Mode
}

// Configure applies a change. Errors: storage.ErrInvalid, ErrMode, storage.ErrTooLarge.
func (t *Table) Configure(change Change) (*Table, error) {
	c, s := t.clone(), *t.FindSubject(change.Subject)
	settings := &s.Settings
	if change.Subject == "" {
		settings = &c.settings
	}
	if change.Compatibility != nil && change.Mode == nil && t.FindSettings(s.Name).Mode == ReadOnly {
		return nil, fmt.Errorf("the compatibility level is read-only: %w", ErrMode)
	}
	*settings = Settings{*cmp.Or(change.Compatibility, &settings.Compatibility), *cmp.Or(change.Mode, &settings.Mode)}
	if err := settings.check(); err != nil {
		return nil, err
	}
	s.Owner = cmp.Or(s.Owner, change.Owner)
	c.putSubject(&s)
	return t.checkRoom(c, s.Owner)
}
