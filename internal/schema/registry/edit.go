package registry

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	intrav1 "github.com/malachilog/malachi/gen/go/malachi/intra/v1"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// maxPartBytes bounds an encoded entry or subject, which must fit into one frame of a snapshot.
const maxPartBytes = 1000 << 10

func isOversized[M proto.Message](part M) bool { return proto.Size(part) > maxPartBytes }

// Version increases with every edit, and is 0 before the first.
func (t *Table) Version() uint64 { return t.version }

// PlanEdit returns the edit that turns t into next, which must be derived from it. The new version
// is at least now, so that it exceeds those that a recovery or a restore has lost.
func (t *Table) PlanEdit(next *Table, now storage.Time) *intrav1.SchemaEdit {
	edit := &intrav1.SchemaEdit{
		ExpectVersion: t.version, Version: max(t.version+1, uint64(max(now, 0))), Settings: next.settings.toProto(),
	}
	for e := range next.Entries() {
		if old := t.getEntry(e.ID); old == nil || (old != e && !e.IsRetired()) { // ApplyEdit retires the others
			edit.Entries = append(edit.Entries, e.toProto())
		}
	}
	for s := range next.Subjects() {
		if t.FindSubject(s.Name) != s {
			edit.Subjects = append(edit.Subjects, s.toProto())
		}
	}
	for s := range t.Subjects() {
		if !next.subjects.Has(s) {
			edit.Subjects = append(edit.Subjects, &intrav1.SchemaSubject{Name: s.Name})
		}
	}
	return edit
}

// ToProto returns the edit that makes t from the empty table.
func (t *Table) ToProto() *intrav1.SchemaEdit {
	edit := NewTable().PlanEdit(t, 0)
	edit.Version = t.version
	return edit
}

// ApplyEdit is what the replicas of the registry run. It has only the rules that keep a table
// whole, and they must never change. Errors: ErrOvertaken, storage.ErrInvalid.
func (t *Table) ApplyEdit(edit *intrav1.SchemaEdit) (*Table, error) {
	if edit.GetExpectVersion() != t.version { // INV-Y3
		return nil, ErrOvertaken
	}
	c := t.clone()
	c.version, c.settings = edit.GetVersion(), settingsFromProto(edit.GetSettings())
	if c.version <= t.version {
		return nil, fmt.Errorf("the version of the registry does not increase: %w", storage.ErrInvalid)
	}
	if slices.ContainsFunc(edit.GetEntries(), isOversized) || slices.ContainsFunc(edit.GetSubjects(), isOversized) {
		return nil, fmt.Errorf("a schema or a subject exceeds %d bytes: %w", maxPartBytes, storage.ErrInvalid)
	}
	for _, p := range edit.GetEntries() {
		e := entryFromProto(p)
		if named := c.withGUIDOf(e); named != c {
			c = named
			continue
		}
		old := c.getEntry(e.ID)
		if e.ID <= 0 || (old != nil && (old.Digest != e.Digest || !old.IsRetired())) { // INV-Y1
			return nil, fmt.Errorf("the ID %d is in use: %w", e.ID, storage.ErrInvalid)
		}
		c.putEntry(e)
	}
	for _, p := range edit.GetSubjects() {
		s := subjectFromProto(p)
		for i, v := range s.Versions {
			if e := c.getEntry(v.ID); e == nil || e.IsRetired() || (i > 0 && v.Number <= s.Versions[i-1].Number) {
				return nil, fmt.Errorf("version %d of subject %.200q: %w", v.Number, s.Name, storage.ErrInvalid)
			}
		}
		c.putSubject(s)
	}
	return c, nil
}

func (s Settings) toProto() *intrav1.SchemaSettings {
	return &intrav1.SchemaSettings{Compatibility: uint32(s.Compatibility), Mode: uint32(s.Mode)}
}

func settingsFromProto(p *intrav1.SchemaSettings) Settings {
	return Settings{Compatibility(p.GetCompatibility()), Mode(p.GetMode())}
}

func (e *Entry) toProto() *intrav1.SchemaEntry {
	p := &intrav1.SchemaEntry{
		Id: int32(e.ID), Digest: slices.Clone(e.Digest[:]), Owner: e.Owner, Type: string(e.Type),
		Compressed: e.Compressed,
	}
	if e.GUID() != e.Digest.GUID() {
		p.ImportedGuid = slices.Clone(e.ImportedGUID[:])
	}
	for _, r := range e.References {
		p.References = append(p.References,
			&intrav1.SchemaReference{Name: r.Name, Subject: r.Subject, Version: r.Version, Id: int32(r.ID)})
	}
	return p
}

func entryFromProto(p *intrav1.SchemaEntry) *Entry {
	e := &Entry{
		ID: schema.ID(p.GetId()), Owner: p.GetOwner(), Type: schema.Type(p.GetType()), Compressed: p.GetCompressed(),
	}
	copy(e.Digest[:], p.GetDigest())
	copy(e.ImportedGUID[:], p.GetImportedGuid())
	for _, r := range p.GetReferences() {
		e.References = append(
			e.References,
			Reference{r.GetName(), r.GetSubject(), r.GetVersion(), schema.ID(r.GetId())},
		)
	}
	return e
}

func (s *Subject) toProto() *intrav1.SchemaSubject {
	p := &intrav1.SchemaSubject{Name: s.Name, Owner: s.Owner, Settings: s.Settings.toProto()}
	for _, v := range s.Versions {
		p.Versions = append(p.Versions,
			&intrav1.SchemaVersion{Number: v.Number, Id: int32(v.ID), Deleted: v.Deleted, Owner: v.Owner})
	}
	return p
}

func subjectFromProto(p *intrav1.SchemaSubject) *Subject {
	s := &Subject{Name: p.GetName(), Owner: p.GetOwner(), Settings: settingsFromProto(p.GetSettings())}
	for _, v := range p.GetVersions() {
		s.Versions = append(s.Versions, Version{v.GetNumber(), schema.ID(v.GetId()), v.GetDeleted(), v.GetOwner()})
	}
	return s
}
