// Package registry has the state and the rules of the built-in schema registry, which follow those
// of Confluent's.
//
//   - entry.go has a stored schema, and derives its ID from its content.
//   - table.go applies commands. Its results depend on nothing but the table and the command.
//   - prepare.go makes the command of a registration, and checks compatibility. That takes
//     libraries and time, so it happens before the command, which fails if the check is no longer
//     current.
//   - merge.go adds a backup to a table, for a restore or a recovery.
//   - edit.go has the stored form of a change, which is its effect and not the command. The rules
//     of commands can therefore change without a feature level.
//
// The package does no I/O and starts no goroutines.
package registry

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/storage"
)

// Errors. Each has its own code in Confluent's API.
var (
	ErrSubjectNotFound = errors.New("the subject does not exist")
	ErrVersionNotFound = errors.New("the subject does not have this version")
	ErrSchemaNotFound  = errors.New("the schema does not exist")
	ErrDeleted         = errors.New("it is soft-deleted already: delete it permanently, or leave it")
	ErrNotDeleted      = errors.New("a permanent deletion needs a soft deletion first")
	ErrReferenced      = fmt.Errorf("another schema refers to it: delete that one first: %w", storage.ErrConflict)
	ErrMode            = fmt.Errorf("the mode does not permit this: %w", storage.ErrConflict)
	// ErrTaken refuses an import.
	ErrTaken = fmt.Errorf("it names another schema already: %w", storage.ErrConflict)
	// ErrOvertaken means that a registration must be prepared again.
	ErrOvertaken = errors.New("the subject has changed during the registration")
)

// Compatibility says which versions a new one is checked against. The values are stored.
type Compatibility uint8

// A level is None, or Backward, Forward or both, with or without Transitive. 0 inherits.
const (
	// Backward means that the new version can read the records of the latest one.
	Backward Compatibility = 1 << iota
	// Forward means that the latest version can read the records of the new one.
	Forward
	// Transitive extends the check from the latest version to all.
	Transitive
	None
)

// Mode says which changes are permitted. The values are stored.
type Mode uint8

// The modes. 0 inherits.
const (
	ReadWrite Mode = iota + 1
	ReadOnly
	// Import takes only registrations with an ID, and does not check their compatibility.
	Import
)

// Settings are those of a subject, or of the registry.
type Settings struct {
	Compatibility Compatibility
	Mode          Mode
}

// or fills in the inherited settings.
func (s Settings) or(from Settings) Settings {
	return Settings{cmp.Or(s.Compatibility, from.Compatibility), cmp.Or(s.Mode, from.Mode)}
}

func (s Settings) check() error {
	if c := s.Compatibility; c == Transitive || c > None || s.Mode > Import {
		return fmt.Errorf("unknown compatibility level or mode: %w", storage.ErrInvalid)
	}
	return nil
}

// Latest stands for the highest version that is not deleted, and All for every version.
const (
	Latest int32 = -1
	All    int32 = 0
)

// Version is a schema in a subject.
type Version struct {
	Number int32
	ID     schema.ID
	// Deleted means soft-deleted: it is hidden and not checked against, but its ID still decodes.
	Deleted bool
	// Owner is the user who has registered it, or 0. Its schema counts against each such user.
	Owner uint64
}

// Subject is a history of schemas. It is immutable, and exists while it has versions or settings.
type Subject struct {
	Name string
	// Owner is the user that its name counts against, or 0.
	Owner uint64
	Settings
	// Versions are sorted by number.
	Versions []Version
}

// LimitSubject bounds the name of a subject, which can be those of a topic and of a record
// together.
var LimitSubject = storage.Limit{Name: "subject_bytes", Subject: "subject", Unit: "bytes", Max: 1000}

// LimitVersions bounds the work of a command, and of a transitive check.
var LimitVersions = storage.Limit{Name: "subject_versions", Subject: "subject", Unit: "versions", Max: 10_000}

// CheckSubject validates a name. Errors: storage.ErrInvalid, *storage.LimitError.
func CheckSubject(name string) error {
	switch {
	case len(name) > LimitSubject.Max:
		return LimitSubject.Exceeded(len(name))
	case name == "" || !utf8.ValidString(name) || strings.ContainsFunc(name, unicode.IsControl):
		return fmt.Errorf("a subject needs a name in UTF-8, without control characters: %w", storage.ErrInvalid)
	case strings.HasPrefix(name, ":"):
		return fmt.Errorf("schema contexts are not supported: use a name that does not start with a colon: %w",
			storage.ErrInvalid)
	}
	return nil
}

// ListLive returns the versions that are not deleted.
func (s *Subject) ListLive() []Version {
	return slices.DeleteFunc(slices.Clone(s.Versions), func(v Version) bool { return v.Deleted })
}

// Find returns a version by its number or Latest. Errors: ErrSubjectNotFound, ErrVersionNotFound.
func (s *Subject) Find(number int32, withDeleted bool) (Version, error) {
	err := ErrSubjectNotFound
	for _, v := range slices.Backward(s.Versions) {
		if v.Deleted && !withDeleted {
			continue
		}
		err = ErrVersionNotFound
		if v.Number == number || number == Latest {
			return v, nil
		}
	}
	return Version{}, err
}

func (s *Subject) isEmpty() bool { return len(s.Versions) == 0 && s.Settings == Settings{} }

// countBytes is what it takes of MaxBytes, without its versions.
func (s *Subject) countBytes() int {
	if s.isEmpty() {
		return 0
	}
	return 64 + len(s.Name)
}
