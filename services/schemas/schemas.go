// Package schemas applies schemas to records, for the other services and for clients.
//
//   - registry.go looks schemas up in the built-in registry. Package outsideregistry does so in
//     another.
//   - compiled.go compiles and caches them.
//   - slots.go bounds how many compilations, changes and large records are in progress.
//   - decode.go decodes for readers, who see only the schemas of subjects that they may see.
//   - validate.go checks what is written to a topic that requires it.
//   - encode.go gives such a topic's schemas to JSON that arrives over plain HTTP.
//   - api.go is SchemaService.
//
// Package rest is the built-in registry's own API. Run owns the only goroutine, which is idle
// unless a lookup misses.
package schemas

import (
	"context"
	"iter"
	"runtime"
	"strings"
	"time"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/internal/slots"
	"github.com/malachilog/malachi/storage"
)

// Known is a schema that a registry has.
type Known struct {
	ID   schema.ID
	Type schema.Type
	// Digest identifies its source.
	Digest registry.Digest
	// Uses yields the versions that have it.
	Uses       iter.Seq[registry.Use]
	ReadSource func() (*schema.Source, error)
}

// Registry is where the brokers look schemas up. Its calls fail with storage.ErrUnavailable, or
// with the errors of package registry for what is not found.
type Registry interface {
	// Find answers from a state that is newer than since. With the zero time, any cached one will
	// do.
	Find(ctx context.Context, name schema.Name, since time.Time) (*Known, error)
	// FindVersion returns a version that is not deleted, from the current state.
	FindVersion(ctx context.Context, subject string, number int32) (registry.Version, error)
}

// Store holds the built-in registry. See controlplane.Schemas.
type Store interface {
	CachedSchemas() *registry.Table
	ReadSchemas(context.Context) (*registry.Table, error)
}

// Deps are the collaborators of a Service.
type Deps struct {
	Store Store
	// Outside, if not nil, replaces the built-in registry for all lookups.
	Outside Registry
	// RawBytesTime is root.State.RawBytesTime. If it is nil, no record has a length.
	RawBytesTime func() storage.Time
}

// Service is safe for concurrent use.
type Service struct {
	deps     Deps
	builtIn  *builtIn
	registry Registry
	compiled compiledCache
	large    *slots.Pool // for records
	changes  *slots.Pool
}

// New returns a service.
func New(deps Deps) *Service {
	if deps.RawBytesTime == nil {
		deps.RawBytesTime = func() storage.Time { return 0 }
	}
	s := &Service{deps: deps, builtIn: newBuiltIn(deps.Store), registry: deps.Outside}
	s.compiled.running = slots.New(maxCompilations, errBusy)
	s.large = slots.New(2*runtime.GOMAXPROCS(0), errBusy)
	s.changes = slots.New(2, errBusy)
	if s.registry == nil {
		s.registry = s.builtIn
	}
	return s
}

// Run serves the reads of the built-in registry until ctx ends.
func (s *Service) Run(ctx context.Context) { s.builtIn.refresh.Run(ctx) }

// UsesOutside reports whether records are decoded with another registry than the built-in one.
func (s *Service) UsesOutside() bool { return s.deps.Outside != nil }

// MayHaveSchemas is false if no record can be decoded, because the built-in registry is empty.
func (s *Service) MayHaveSchemas(ctx context.Context) bool {
	if s.UsesOutside() || s.deps.Store.CachedSchemas().CountBytes() > 0 {
		return true
	}
	table, err := s.builtIn.readTable(ctx, time.Now())
	return err != nil || table.CountBytes() > 0
}

// topicUses are the uses of a topic that show its schemas. An ACL can deny each separately.
var topicUses = [][]access.Action{access.ToRead, access.ToWrite, {access.View, access.Manage}}

// MaySee reports whether the caller may know a subject and its schemas. That takes a grant for the
// subject, or for the topic whose name it has with or without the suffix -key or -value.
func MaySee(ctx context.Context, subject string) bool {
	topic, isValue := strings.CutSuffix(subject, "-value")
	if !isValue {
		topic = strings.TrimSuffix(subject, "-key")
	}
	ticket := admission.From(ctx)
	for _, actions := range topicUses {
		if ticket.Permits(access.Need{Actions: actions, Name: access.EscapeGroup(topic)}) {
			return true
		}
	}
	return ticket.Permits(access.Need{Actions: []access.Action{access.Subject}, Name: access.EscapeGroup(subject)})
}

// isVisible keeps a writer from reading any schema by putting its ID into a record.
func (k *Known) isVisible(ctx context.Context) bool {
	hasSubject := false
	for use := range k.Uses {
		if MaySee(ctx, use.Subject) {
			return true
		}
		hasSubject = true
	}
	return !hasSubject && admission.From(ctx).Permits(access.Need{Actions: []access.Action{access.View}})
}

// find returns a schema that accept takes. It gives up only on a state that is newer than since.
// Errors: registry.ErrSchemaNotFound, storage.ErrUnavailable.
func (s *Service) find(
	ctx context.Context, name schema.Name, since time.Time, accept func(*Known) bool,
) (k *Known, err error) {
	for _, at := range []time.Time{{}, since} {
		if k, err = s.registry.Find(ctx, name, at); err == nil && accept(k) {
			return k, nil
		}
	}
	if err == nil {
		err = registry.ErrSchemaNotFound
	}
	return nil, err
}
