package rest

import (
	"context"
	"errors"
	"fmt"

	"github.com/malachilog/malachi/internal/core/access"
	"github.com/malachilog/malachi/internal/schema"
	"github.com/malachilog/malachi/internal/schema/registry"
	"github.com/malachilog/malachi/services/schemas"
)

// visibility is what the caller may read of a table: the subjects that schemas.MaySee permits, and
// the versions that their schemas refer to, without which those could not be used.
type visibility struct {
	table   *registry.Table
	schemas map[schema.ID]bool
}

func newVisibility(t *registry.Table) visibility { return visibility{t, map[schema.ID]bool{}} }

func (s visibility) hasVersion(ctx context.Context, subject string, number int32) bool {
	if schemas.MaySee(ctx, subject) {
		return true
	}
	for id := range s.table.Referrers(subject, number) {
		if s.hasSchema(ctx, id) {
			return true
		}
	}
	return false
}

func (s visibility) hasSchema(ctx context.Context, id schema.ID) bool {
	if visible, decided := s.schemas[id]; decided {
		return visible
	}
	s.schemas[id] = false
	for use := range s.table.Uses(id) {
		if s.hasVersion(ctx, use.Subject, use.Number) {
			s.schemas[id] = true
			break
		}
	}
	return s.schemas[id]
}

func (c *call) require(ctx context.Context, subject string, actions ...access.Action) error {
	return c.ticket.Require(ctx, access.Need{Actions: actions, Name: access.EscapeGroup(subject)})
}

// requireVisible returns nil if the caller may see a subject. Unlike schemas.MaySee, it refuses
// only after it has read the current grants, and the denial is audited.
func (c *call) requireVisible(ctx context.Context, subject string) error {
	if schemas.MaySee(ctx, subject) {
		return nil
	}
	err := c.require(ctx, subject, access.Subject)
	denial, _ := errors.AsType[*access.Denial](err)
	switch {
	case denial == nil || denial.Cause != access.NotPermitted:
		return err
	case schemas.MaySee(ctx, subject):
		return nil
	}
	return &access.Denial{Cause: denial.Cause, Text: fmt.Sprintf("the caller may not see subject %.200q: "+
		"ask an admin for `read` or `write` on its topic, or for the grant `subject`", subject)}
}

// requireVersion is requireVisible for one version. Only the subject shows which is the latest.
func (c *call) requireVersion(ctx context.Context, s visibility, subject string, number int32) error {
	if s.hasVersion(ctx, subject, number) {
		return nil
	}
	return c.requireVisible(ctx, subject)
}

// readSubject returns the current table, if the caller may see the subject of the path, if any.
func (c *call) readSubject(ctx context.Context) (*registry.Table, error) {
	if c.subject != "" {
		if err := c.requireVisible(ctx, c.subject); err != nil {
			return nil, err
		}
	}
	return c.Store.ReadSchemas(ctx)
}
