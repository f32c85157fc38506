package schemas

import (
	"context"
	"crypto/sha256"
	"fmt"

	"github.com/malachilog/malachi/services/admission"
	"github.com/malachilog/malachi/storage"
	"github.com/malachilog/malachi/storage/schema"
	"github.com/malachilog/malachi/storage/schema/shape"
)

var errBusy = fmt.Errorf("the broker is busy with other schemas or large records: %w", storage.ErrOverloaded)

// UserGroups is how many shares of a limited resource there are. Users rarely have the same.
const UserGroups = 64

// GroupUser returns the caller's share.
func GroupUser(ctx context.Context) int {
	return int(sha256.Sum256([]byte(admission.From(ctx).Owner()))[0]) % UserGroups
}

// slots bounds the work that runs at a time, and so its memory. A user gets at most half of them.
type slots struct {
	all    chan struct{}
	byUser [UserGroups]chan struct{}
}

func newSlots(count int) *slots {
	s := &slots{all: make(chan struct{}, max(count, 2))}
	for i := range s.byUser {
		s.byUser[i] = make(chan struct{}, cap(s.all)/2)
	}
	return s
}

// acquire waits for a slot of the caller. It returns nil once ctx has ended.
func (s *slots) acquire(ctx context.Context) (release func()) {
	if ctx.Err() != nil { // a select would choose at random
		return nil
	}
	own := s.byUser[GroupUser(ctx)]
	select {
	case own <- struct{}{}:
	case <-ctx.Done():
		return nil
	}
	select {
	case s.all <- struct{}{}:
		return func() { <-s.all; <-own }
	case <-ctx.Done():
		<-own
		return nil
	}
}

// AwaitTurn admits a change of the built-in registry. Of concurrent changes only one is applied,
// and the others are planned again, so their work would grow with the square of their number.
// Errors: storage.ErrOverloaded.
func (s *Service) AwaitTurn(ctx context.Context) (release func(), _ error) {
	if release = s.changes.acquire(ctx); release == nil {
		return nil, errBusy
	}
	return release, nil
}

// gated is a schema whose large records need a slot (INV-Y6). It is for one goroutine.
type gated struct {
	schema.Schema
	acquire func() (release func())

	release  func()
	hasEnded bool // the call that waited
}

// gate makes the records of a schema count against the slots of the caller.
func (s *Service) gate(ctx context.Context, c schema.Compiled) schema.Compiled {
	c.Schema = &gated{Schema: c.Schema, acquire: func() func() { return s.large.acquire(ctx) }}
	return c
}

// Pass implements schema.Gate.
func (g *gated) Pass() bool {
	g.release = g.acquire()
	g.hasEnded = g.release == nil
	return !g.hasEnded
}

func (g *gated) run(input []byte, b *schema.Budget, work func() error) (err error) {
	defer func() {
		if g.release != nil {
			g.release()
		} else if g.hasEnded {
			err = errBusy
		}
		g.release, g.hasEnded = nil, false
	}()
	b.Gate = g
	if len(input) > schema.SmallBytes {
		if err := b.Grow(); err != nil {
			return err
		}
	}
	return work()
}

// NameType implements schema.TypeNamer.
func (g *gated) NameType(payload []byte) string {
	if namer, ok := g.Schema.(schema.TypeNamer); ok {
		return namer.NameType(payload)
	}
	return ""
}

// NameOnlyType implements schema.TypeNamer.
func (g *gated) NameOnlyType() string { return schema.NameType(g.Schema, nil) }

// NameMessage implements shape.Describer, as all formats do.
func (g *gated) NameMessage(payload []byte) string {
	return g.Schema.(shape.Describer).NameMessage(payload)
}

// Describe implements shape.Describer.
func (g *gated) Describe(message string) *shape.Type {
	return g.Schema.(shape.Describer).Describe(message)
}

// Validate implements schema.Schema.
func (g *gated) Validate(payload []byte, b *schema.Budget) error {
	return g.run(payload, b, func() error { return g.Schema.Validate(payload, b) })
}

// AppendJSON implements schema.Schema.
func (g *gated) AppendJSON(dst, payload []byte, b *schema.Budget) ([]byte, error) {
	err := g.run(payload, b, func() (err error) {
		dst, err = g.Schema.AppendJSON(dst, payload, b)
		return err
	})
	return dst, err
}

// AppendPayload implements schema.Schema.
func (g *gated) AppendPayload(dst, json []byte, message string, b *schema.Budget) ([]byte, error) {
	err := g.run(json, b, func() (err error) {
		dst, err = g.Schema.AppendPayload(dst, json, message, b)
		return err
	})
	return dst, err
}
