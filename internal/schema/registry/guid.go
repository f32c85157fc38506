package registry

import (
	"bytes"
	"cmp"
	"fmt"

	"github.com/malachilog/malachi/internal/schema"
)

// GUID returns the one that clients are given. That of the digest always finds the schema too.
func (e *Entry) GUID() schema.GUID { return cmp.Or(e.ImportedGUID, e.Digest.GUID()) }

// lacksGUIDOf reports whether other is the same schema, and adds an imported GUID to e.
func (e *Entry) lacksGUIDOf(other *Entry) bool {
	return e != nil && e.Digest == other.Digest && e.ImportedGUID == schema.GUID{} && other.GUID() != e.GUID()
}

func lessByImportedGUID(a, b *Entry) bool {
	return cmp.Or(bytes.Compare(a.ImportedGUID[:], b.ImportedGUID[:]), cmp.Compare(a.ID, b.ID)) < 0
}

// findByGUID prefers a schema that is not retired, and returns nil if none has had the GUID.
func (t *Table) findByGUID(guid schema.GUID) (e *Entry) {
	visit := func(next *Entry) bool {
		matches := next.GUID() == guid || next.Digest.GUID() == guid
		if matches && (e == nil || e.IsRetired()) {
			e = next
		}
		return matches && e.IsRetired()
	}
	first := &Entry{ImportedGUID: guid}
	copy(first.Digest[:], guid[:])
	t.byImportedGUID.AscendGreaterOrEqual(first, visit)
	t.byDigest.AscendGreaterOrEqual(first, visit)
	return e
}

// checkGUID fails if the GUID of e has named another schema (INV-Y1).
func (t *Table) checkGUID(e *Entry) error {
	if e.ImportedGUID == (schema.GUID{}) {
		return nil
	}
	if other := t.findByGUID(e.ImportedGUID); other != nil && other.Digest != e.Digest {
		return fmt.Errorf("the GUID %s: %w", e.ImportedGUID, ErrTaken)
	}
	return nil
}

// withGUIDOf returns t, or a table in which the stored schema has gained the GUID of e.
func (t *Table) withGUIDOf(e *Entry) *Table {
	stored := t.getEntry(e.ID)
	if !stored.lacksGUIDOf(e) || stored.IsRetired() {
		return t
	}
	c, named := t.clone(), *stored
	named.ImportedGUID = e.ImportedGUID
	c.putEntry(&named)
	return c
}
