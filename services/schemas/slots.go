package schemas

import (
	"context"
	"fmt"

	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/shape"
	"github.com/malachilog/malachi/services/api/admission"
	"github.com/malachilog/malachi/services/internal/slots"
	"github.com/malachilog/malachi/storage"
)

var errBusy = fmt.Errorf("the broker is busy with other schemas or large records: %w", storage.ErrOverloaded)

// acquireSlot waits for a slot that counts against the caller's quota. It returns errBusy once ctx
// has ended.
func acquireSlot(ctx context.Context, pool *slots.Pool) (release func(), _ error) {
	if ctx.Err() != nil { // the pool could still grant a free slot
		return nil, errBusy
	}
	return pool.Acquire(ctx, admission.From(ctx).Owner())
}

// AwaitTurn admits a change of the built-in registry. Of concurrent changes only one is applied,
// and the others are planned again, so their work would grow with the square of their number.
// Errors: storage.ErrOverloaded.
func (s *Service) AwaitTurn(ctx context.Context) (release func(), _ error) {
	return acquireSlot(ctx, s.changes)
}

// gated is a schema whose large records need a slot (INV-Y6). It is for one goroutine.
type gated struct {
	schema.Schema
	acquire func() (release func(), _ error)

	// These are the results of acquire for the current record. Both are nil if it needed no slot.
	release func()
	waitErr error
}

// gate makes the records of a schema count against the slots of the caller.
func (s *Service) gate(ctx context.Context, c schema.Compiled) schema.Compiled {
	c.Schema = &gated{Schema: c.Schema, acquire: func() (func(), error) { return acquireSlot(ctx, s.large) }}
	return c
}

// Pass implements schema.Gate.
func (g *gated) Pass() bool {
	g.release, g.waitErr = g.acquire()
	return g.waitErr == nil
}

func (g *gated) run(input []byte, b *schema.Budget, work func() error) (err error) {
	defer func() {
		if g.release != nil {
			g.release()
		} else if g.waitErr != nil {
			err = g.waitErr
		}
		g.release, g.waitErr = nil, nil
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
