package registry

import (
	"cmp"
	"slices"

	"github.com/malachilog/malachi/internal/schema"
)

// Merged says what a merge has added.
type Merged struct {
	Subjects, Schemas int
	// Conflicts are the IDs that name another schema here, or whose references do. They are left
	// out.
	Conflicts []schema.ID
	// Retired are the IDs that were permanently deleted here, or whose references were.
	Retired []schema.ID
	// Kept are the subjects that have other versions here. They keep them, and get the added
	// schemas as soft-deleted versions, which decode but constrain nothing.
	Kept []string
	// Unmerged counts the older states for which Combine has had no room.
	Unmerged int
}

// Knows reports whether t has every ID of other, even if it has retired it.
func (t *Table) Knows(other *Table) bool {
	for e := range other.Entries() {
		if own := t.getEntry(e.ID); own == nil || own.Digest != e.Digest ||
			(!own.IsRetired() && own.lacksGUIDOf(e)) {
			return false
		}
	}
	return true
}

// Merge adds the schemas and subjects of a backup that t lacks, with their IDs (INV-Y1). It returns
// t if there are none. Modes and shares do not apply. Errors: storage.ErrTooLarge.
func (t *Table) Merge(backup *Table) (*Table, Merged, error) {
	m := merger{from: backup, into: t.clone(), usable: map[schema.ID]bool{}}
	for e := range backup.Entries() {
		m.addEntry(e)
	}
	for s := range backup.Subjects() {
		m.addSubject(s)
	}
	for e := range backup.Entries() {
		if len(e.References) > 0 && m.into.getEntry(e.ID) == e && t.getEntry(e.ID) == nil {
			m.renumberReferences(*e)
		}
	}
	if t.version == 0 {
		m.into.settings.Compatibility = backup.settings.Compatibility // its mode could stop others' registrations
	}
	if m.into.bytes == t.bytes && m.into.byImportedGUID.Len() == t.byImportedGUID.Len() &&
		m.into.settings == t.settings {
		return t, m.out, nil
	}
	next, err := t.checkRoom(m.into, 0)
	return next, m.out, err
}

type merger struct {
	from, into *Table
	usable     map[schema.ID]bool // it is here, with the same content
	out        Merged
}

// addEntry adds a schema after its references, and reports whether it is usable.
func (m *merger) addEntry(e *Entry) bool {
	if usable, seen := m.usable[e.ID]; seen {
		return usable
	}
	m.usable[e.ID] = false
	own := m.into.getEntry(e.ID)
	broken := slices.IndexFunc(e.References, func(r Reference) bool {
		referred := m.from.getEntry(r.ID)
		return referred == nil || !m.addEntry(referred)
	})
	switch {
	case own != nil && own.Digest != e.Digest, broken >= 0 && slices.Contains(m.out.Conflicts, e.References[broken].ID):
		m.out.Conflicts = append(m.out.Conflicts, e.ID)
	case m.into.checkGUID(e) != nil:
		m.out.Conflicts = append(m.out.Conflicts, e.ID)
	case e.IsRetired() && own == nil:
		m.into.putEntry(e)
	case e.IsRetired():
	case broken >= 0 || (own != nil && own.IsRetired()):
		m.out.Retired = append(m.out.Retired, e.ID)
	case own == nil:
		m.into.putEntry(e)
		m.out.Schemas++
		fallthrough
	default:
		m.usable[e.ID], m.into = true, m.into.withGUIDOf(e)
	}
	return m.usable[e.ID]
}

func (m *merger) addSubject(from *Subject) {
	s := *m.into.FindSubject(from.Name)
	versions := slices.DeleteFunc(slices.Clone(from.Versions), func(v Version) bool { return !m.usable[v.ID] })
	if len(s.Versions) == 0 {
		if len(versions) > 0 || (len(from.Versions) == 0 && s.isEmpty()) {
			m.into.putSubject(&Subject{s.Name, cmp.Or(s.Owner, from.Owner), s.or(from.Settings), versions})
			m.out.Subjects++
		}
		return
	}
	had := len(s.Versions)
	s.Versions = slices.Clone(s.Versions)
	for _, v := range versions {
		if !slices.ContainsFunc(s.Versions, func(own Version) bool { return own.ID == v.ID }) {
			v.Deleted = true
			s.Versions = insertVersion(s.Versions, v)
		}
	}
	if len(s.Versions) > had {
		m.into.putSubject(&s)
		m.out.Kept = append(m.out.Kept, s.Name)
	}
}

// renumberReferences makes an added schema refer to the versions that have its references here.
// Clients fetch those by number, and only those are kept from deletion. The digest stays.
func (m *merger) renumberReferences(e Entry) {
	e.References = slices.Clone(e.References)
	for i, r := range e.References {
		for _, v := range m.into.FindSubject(r.Subject).Versions {
			if v.ID == r.ID {
				e.References[i].Version = v.Number
				if v.Number == r.Version {
					break
				}
			}
		}
	}
	m.into.putEntry(&e)
}

// insertVersion keeps the number of v, or gives it the next free one.
func insertVersion(versions []Version, v Version) []Version {
	for {
		i, taken := slices.BinarySearchFunc(versions, v, compareNumbers)
		if !taken {
			return slices.Insert(versions, i, v)
		}
		v.Number = max(v.Number+1, 1)
	}
}

// Combine returns the newest of several states of one registry, with the schemas that only older
// ones have. That happens after a recovery has lost registrations.
func Combine(states ...*Table) (*Table, Merged) {
	slices.SortStableFunc(states, func(a, b *Table) int { return cmp.Compare(b.version, a.version) })
	newest, total := NewTable(), Merged{}
	for i, state := range states {
		if i == 0 {
			newest = state
		} else if !newest.Knows(state) {
			next, m, err := newest.Merge(state)
			if err != nil {
				total.Unmerged++
				continue
			}
			newest, total.Conflicts = next, append(total.Conflicts, m.Conflicts...)
		}
	}
	return newest, total
}
