package model

import (
	"maps"
	"slices"
)

// Registry is the expected state of the schema registry. Every disaster of a script follows a
// backup, so none loses a registration.
type Registry struct {
	// Schemas has all that were ever registered, in order. Each has another text.
	Schemas []*Schema
}

// Schema is one version of a subject.
type Schema struct {
	Subject, Text string
	ID            int32
	// A deleted schema is no version any more. A purged one also cannot be looked up.
	Deleted, Purged bool
}

// Register adds a version, whose ID must be new.
func (r *Registry) Register(s Schema) error {
	if slices.ContainsFunc(r.Schemas, func(old *Schema) bool { return old.ID == s.ID }) {
		return Violate("schema", "the ID %d names two schemas", s.ID)
	}
	r.Schemas = append(r.Schemas, &s)
	return nil
}

// Delete deletes a subject.
func (r *Registry) Delete(subject string, permanently bool) {
	for _, s := range r.Schemas {
		if s.Subject == subject {
			s.Deleted, s.Purged = true, s.Purged || permanently
		}
	}
}

// ListSubjects returns the names that have ever had a version.
func (r *Registry) ListSubjects() []string {
	names := map[string]bool{}
	for _, s := range r.Schemas {
		names[s.Subject] = true
	}
	return slices.Sorted(maps.Keys(names))
}

// ListVersions returns the IDs of a subject's versions.
func (r *Registry) ListVersions(subject string) (ids []int32) {
	for _, s := range r.Schemas {
		if s.Subject == subject && !s.Deleted {
			ids = append(ids, s.ID)
		}
	}
	return ids
}
