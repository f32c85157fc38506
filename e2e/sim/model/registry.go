package model

import (
	"maps"
	"slices"
	"strings"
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

// Field is a field of an Avro record. The zero value is one that the record lacks.
type Field struct {
	Type       string // int, long or string
	HasDefault bool
}

// Shape is an Avro record, whose fields are named after their index.
type Shape [2]Field

// canRead applies the resolution rules of the Avro specification.
func (s Shape) canRead(writer Shape) bool {
	for i, wanted := range s {
		switch written := writer[i].Type; {
		case wanted.Type == "", wanted.Type == written:
		case written == "" && wanted.HasDefault:
		case written == "int" && wanted.Type == "long":
		default:
			return false
		}
	}
	return true
}

// IsCompatible reports whether a subject with a compatibility level accepts s after its versions.
func (s Shape) IsCompatible(level string, versions []Shape) bool {
	direction, transitive := strings.CutSuffix(level, "_TRANSITIVE")
	if !transitive {
		versions = versions[max(0, len(versions)-1):]
	}
	return direction == "NONE" || !slices.ContainsFunc(versions, func(old Shape) bool {
		return (direction != "FORWARD" && !s.canRead(old)) || (direction != "BACKWARD" && !old.canRead(s))
	})
}
